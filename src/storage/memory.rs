//! A state machine that lives as long as its process.
//!
//! Applied entries are never durable, and [`persist`](StateMachine::persist) reports that: the node
//! never shortens the log, and a start applies all of it again. But after a snapshot from another
//! node the log begins anew. So the file of that snapshot is kept, and a start loads it first.
//!
//! A snapshot shares the map by reference. The first apply while the snapshot is still being
//! written copies the map: two pointers for each pair, not the pairs. For a million pairs that is
//! about 50 MB and a tenth of a second.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::apply::{Advance, Remembered, Rows, apply};
use super::digest::Digesting;
use super::page::{self, Collector};
use super::{
    Applied, Checkpoint, Page, Range, Sizes, StateDigests, StateMachine, StorageError,
    snapshot_file,
};
use crate::format::entry::{Entry, Outcome};
use crate::format::idempotency::IdempotencyRecord;
use crate::format::record::{self, LogId};
use crate::fs::same_file::ExaminedFile;
use crate::fs::{durable, names};
use crate::statefile::reader::{Metadata, StopScan};

type Pairs = BTreeMap<Arc<str>, Arc<str>>;

/// The data that entries change.
#[derive(Clone, Default)]
struct Data {
    pairs: Pairs,
    /// Idempotent writes, by the index of their entries.
    remembered: BTreeMap<u64, (Arc<str>, IdempotencyRecord)>,
    /// The index of each idempotent write, by the client's key.
    by_key: BTreeMap<Arc<str>, u64>,
}

/// Starts with the content of the last snapshot, or empty, until entries are applied.
pub(super) struct Memory {
    /// The path of the snapshot that was installed last.
    snapshot: PathBuf,
    /// That file, if there is one.
    file: Mutex<Option<ExaminedFile>>,
    state: RwLock<State>,
    /// A copy of `state.applied`, updated a moment later, so that its readers do not wait for an apply.
    applied: RwLock<Applied>,
    stop: Arc<AtomicBool>,
}

#[derive(Clone, Default)]
struct State {
    data: Arc<Data>,
    applied: Applied,
}

impl Memory {
    /// Begins with the snapshot at `snapshot`, if it is there.
    pub(super) fn open(snapshot: &Path) -> Result<Self, StorageError> {
        let stop = Arc::default();
        let file = match examined(snapshot) {
            Err(StorageError::File { source, .. }) if source.kind() == ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let state = match &file {
            Some(_) => load(snapshot, &stop)?,
            None => State::default(),
        };
        Ok(Self {
            snapshot: snapshot.to_owned(),
            applied: RwLock::new(state.applied.clone()),
            file: Mutex::new(file),
            state: RwLock::new(state),
            stop,
        })
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }
}

impl Rows for Data {
    type Error = std::convert::Infallible;

    fn get(&mut self, key: &str) -> Result<Option<String>, Self::Error> {
        Ok(self.pairs.get(key).map(|value| (**value).to_owned()))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Self::Error> {
        self.pairs.insert(key.into(), value.into());
        Ok(())
    }

    fn delete(&mut self, key: &str) -> Result<bool, Self::Error> {
        Ok(self.pairs.remove(key).is_some())
    }
}

impl Remembered for Data {
    fn recall(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error> {
        let index = self.by_key.get(key);
        let found = index.and_then(|index| self.remembered.get_key_value(index));
        Ok(found.map(of_entry))
    }

    fn oldest(&mut self) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error> {
        Ok(self.remembered.first_key_value().map(of_entry))
    }

    fn newest(&mut self) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error> {
        Ok(self.remembered.last_key_value().map(of_entry))
    }

    fn remember(
        &mut self,
        index: u64,
        key: &str,
        record: IdempotencyRecord,
    ) -> Result<(), Self::Error> {
        let key: Arc<str> = key.into();
        self.by_key.insert(Arc::clone(&key), index);
        self.remembered.insert(index, (key, record));
        Ok(())
    }

    fn forget(&mut self, index: u64) -> Result<(), Self::Error> {
        if let Some((key, _)) = self.remembered.remove(&index) {
            self.by_key.remove(&key);
        }
        Ok(())
    }
}

fn of_entry(
    (index, (_, record)): (&u64, &(Arc<str>, IdempotencyRecord)),
) -> (u64, IdempotencyRecord) {
    (*index, record.clone())
}

/// Opens the file at `path`, so that it can be recognized later.
fn examined(path: &Path) -> Result<ExaminedFile, StorageError> {
    let file = durable::open(path).and_then(ExaminedFile::new);
    file.map_err(|source| StorageError::File {
        path: path.to_owned(),
        source,
    })
}

/// Loads the whole snapshot at `from`.
fn load(from: &Path, stop: &Arc<AtomicBool>) -> Result<State, StorageError> {
    let (source, metadata) = snapshot_file::check(from, stop)?;
    let mut data = Data::default();
    source.scan(&mut |key, value| {
        data.pairs.insert(key.into(), value.into());
        Ok(())
    })?;
    source.scan_idempotency(&mut |index, key, record| {
        let record = IdempotencyRecord::decode(record).map_err(|_| StopScan)?;
        let Ok(()) = data.remember(index, key, record);
        Ok(())
    })?;
    Ok(State {
        data: Arc::new(data),
        applied: Applied::from(&metadata),
    })
}

impl StateMachine for Memory {
    fn backend(&self) -> &'static str {
        "memory"
    }

    fn get(&self, keys: &[String]) -> Result<Vec<Option<String>>, StorageError> {
        let state = self.read();
        page::values(keys, |key| {
            let value = state.data.pairs.get(key);
            Ok(value.map(|value| (**value).to_owned()))
        })
    }

    fn scan(&self, range: &Range) -> Result<Page, StorageError> {
        let state = self.read();
        let mut page = Collector::new(range);
        let rows = (Collector::start(range), Bound::Unbounded);
        for (key, value) in state.data.pairs.range::<str, _>(rows) {
            if !page.offer(key, value) {
                break;
            }
        }
        Ok(page.finish())
    }

    fn applied(&self) -> Result<Applied, StorageError> {
        Ok(self.applied.read().clone())
    }

    fn apply(&self, entries: &[Entry]) -> Result<Vec<Outcome>, StorageError> {
        let mut state = self.write();
        let Some(advance) = Advance::by(entries, &state.applied) else {
            return Ok(Vec::new());
        };
        let Ok(outcomes) = apply(Arc::make_mut(&mut state.data), entries);
        advance.note(&mut state.applied);
        self.applied.write().clone_from(&state.applied);
        Ok(outcomes)
    }

    fn persist(&self) -> Result<Option<LogId>, StorageError> {
        Ok(None)
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        let State { data, applied } = self.read().clone();
        let mut metadata = Metadata::default();
        if applied != Applied::default() {
            let last_applied = record::encode_last_applied(applied.last_applied)?;
            let membership = record::encode_membership(&applied.membership)?;
            metadata.records = BTreeMap::from([
                (record::LAST_APPLIED.to_owned(), last_applied),
                (record::LAST_MEMBERSHIP.to_owned(), membership),
            ]);
            let cluster = applied.cluster.clone().map(String::into_bytes);
            let cluster = cluster.map(|id| (record::CLUSTER.to_owned(), id));
            metadata.records.extend(cluster);
            if applied.feature_level > 0 {
                let level = record::encode_feature_level(applied.feature_level)?;
                let name = record::FEATURE_LEVEL.to_owned();
                metadata.records.insert(name, level);
            }
        }
        snapshot_file::write(to, &metadata, &self.stop, |sender| {
            for (key, value) in &data.pairs {
                if sender.row(key, value).is_err() {
                    return Ok(());
                }
            }
            for (index, (key, record)) in &data.remembered {
                if sender.idempotent(*index, key, &record.encode()?).is_err() {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(applied)
    }

    fn digest(
        &self,
        stop: &AtomicBool,
        viewed: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        let State { data, applied } = self.read().clone();
        viewed();
        let mut digesting = Digesting::new([stop, &self.stop]);
        for (key, value) in &data.pairs {
            if digesting.pair(key, value).is_err() {
                return Err(StorageError::Closed);
            }
        }
        for (index, (key, record)) in &data.remembered {
            let record = record.encode()?;
            if digesting.idempotent(*index, key, &record).is_err() {
                return Err(StorageError::Closed);
            }
        }
        Ok(digesting.finish(applied.last_applied))
    }

    /// The rename is the commit point: the state in memory is replaced after it.
    fn install_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        let state = load(from, &self.stop)?;
        let new = examined(from)?;
        durable::fsync(new.file(), from)?;
        // SQLite would replay leftover companions into the new file.
        for companion in names::sqlite_companions(&self.snapshot) {
            durable::remove(&companion)?;
        }
        let mut file = self.file.lock();
        match &*file {
            Some(old) if durable::exists(&self.snapshot) => {
                if !old.give_way(&self.snapshot, from)? {
                    return Err(StorageError::Replaced(self.snapshot.clone()));
                }
            }
            _ => durable::rename_new(from, &self.snapshot)?,
        }
        *file = Some(new);
        durable::fsync_parent(&self.snapshot)?;
        let applied = state.applied.clone();
        let old = std::mem::replace(&mut *self.write(), state);
        self.applied.write().clone_from(&applied);
        // Dropped outside the lock: the old state may hold millions of pairs.
        drop(old);
        Ok(applied)
    }

    fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        Ok(None)
    }

    fn sizes(&self) -> Sizes {
        Sizes::default()
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}
