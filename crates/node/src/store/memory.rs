//! The memory backend: a state machine that lives only as long as its process.
//!
//! Applied entries are never durable, and [`persist`](super::StateMachine::persist) reports that. So the
//! node never shortens the log, and applies the whole log again at each start. The exception is a
//! snapshot from another node: once it is installed, the log no longer has the entries that it
//! covers. So the file of that snapshot is kept, and is loaded first at each start.
//!
//! Writing a snapshot does not copy the map of pairs, but shares it through an `Arc`. If an entry
//! is applied meanwhile, the map is copied then. That copies two pointers for each pair, not the
//! strings. For a million pairs that is about 50 MB and a tenth of a second.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, RwLock};

use super::apply::{MetadataChange, Rows, apply};
use super::backend::{BackendFile, FullScan, ReadView, StorageBackend};
use super::digest::Digesting;
use super::pagination::{self, Collector};
use super::{
    Applied, Effect, Query, QueryResult, Range, StateDigests, StorageError, snapshot_file,
};
use crate::store::eviction::Recollection;
use crate::store::eviction::evicts;
use aspen_base::config::values::Backend;
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::fs::{durable, names};
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::{Expiries, Expiry};
use aspen_base::model::idempotency::IdempotencyRecord;
use aspen_base::model::raft_metadata;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::sink::StopScan;

type Pairs = BTreeMap<Arc<str>, Arc<str>>;

/// The data that entries change.
#[derive(Clone, Default)]
struct Data {
    pairs: Pairs,
    expiries: Expiries,
    /// Idempotent writes, by the index of their entries.
    idempotency: BTreeMap<u64, (Arc<str>, IdempotencyRecord)>,
    /// The index of each idempotent write, by the client's key.
    index_by_key: BTreeMap<Arc<str>, u64>,
}

/// The state machine in memory. It starts from the last installed snapshot, or empty if there is
/// none.
pub(super) struct Memory {
    /// The path of the snapshot that was installed last.
    snapshot: PathBuf,
    /// The file at `snapshot`; `None` if no snapshot was ever installed.
    file: Mutex<Option<ExaminedFile>>,
    state: RwLock<MemoryState>,
    /// A duplicate of `state.applied`, so that its readers do not wait for an apply. The duplicate is
    /// updated a moment after `state`.
    applied: RwLock<Applied>,
    stop: Arc<AtomicBool>,
}

#[derive(Clone, Default)]
struct MemoryState {
    data: Arc<Data>,
    applied: Applied,
}

impl Memory {
    /// Loads the file at `snapshot`, or starts empty if that file does not exist.
    pub(super) fn open(snapshot: &Path) -> Result<Self, StorageError> {
        let stop = Arc::default();
        let file = match open_examined(snapshot) {
            Err(StorageError::File { source, .. }) if source.kind() == ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let state = match &file {
            Some(_) => {
                snapshot_file::check(snapshot, &stop)?;
                load(snapshot, &stop)?
            }
            None => MemoryState::default(),
        };
        Ok(Self {
            snapshot: snapshot.to_owned(),
            applied: RwLock::new(state.applied.clone()),
            file: Mutex::new(file),
            state: RwLock::new(state),
            stop,
        })
    }
}

impl Rows for Data {
    type Error = !;
    type Removed = ();

    fn get(&mut self, key: &str) -> Result<Option<String>, Self::Error> {
        Ok(self.pairs.get(key).map(|value| (**value).to_owned()))
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Self::Error> {
        self.pairs.insert(key.into(), value.into());
        Ok(())
    }

    fn delete(&mut self, key: &str) -> Result<Option<()>, Self::Error> {
        Ok(self.pairs.remove(key).map(drop))
    }

    fn expiry(&mut self, key: &str) -> Result<Option<Expiry>, Self::Error> {
        Ok(self.expiries.get(key).copied())
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<Expiry>) -> Result<(), Self::Error> {
        match expiry {
            Some(expiry) => self.expiries.insert(key.to_owned(), expiry),
            None => self.expiries.remove(key),
        };
        Ok(())
    }

    fn find_record(&mut self, key: &str) -> Result<Option<(u64, IdempotencyRecord)>, Self::Error> {
        let index = self.index_by_key.get(key);
        let row = index.and_then(|index| self.idempotency.get_key_value(index));
        Ok(row.map(index_and_record))
    }

    fn newest(&mut self) -> Result<Option<IdempotencyRecord>, Self::Error> {
        let newest = self.idempotency.last_key_value();
        Ok(newest.map(|(_, (_, record))| record.clone()))
    }

    fn insert_record(
        &mut self,
        index: u64,
        key: &str,
        record: &IdempotencyRecord,
    ) -> Result<(), Self::Error> {
        let key: Arc<str> = key.into();
        self.index_by_key.insert(Arc::clone(&key), index);
        self.idempotency.insert(index, (key, record.clone()));
        Ok(())
    }

    fn evict_records(&mut self, newest: &IdempotencyRecord) -> Result<(), Self::Error> {
        while let Some(oldest) = self.idempotency.first_entry()
            && evicts(newest, &oldest.get().1)
        {
            self.index_by_key.remove(&oldest.remove().0);
        }
        Ok(())
    }
}

fn index_and_record(
    (index, (_, record)): (&u64, &(Arc<str>, IdempotencyRecord)),
) -> (u64, IdempotencyRecord) {
    (*index, record.clone())
}

/// Opens the file at `path` and records its inode, to detect later if another file took its name.
fn open_examined(path: &Path) -> Result<ExaminedFile, StorageError> {
    let file = durable::open(path).and_then(ExaminedFile::new);
    file.map_err(|source| StorageError::file(path, source))
}

/// Loads the whole verified snapshot at `from`.
fn load(from: &Path, stop: &Arc<AtomicBool>) -> Result<MemoryState, StorageError> {
    let source = snapshot_file::open(from, stop)?;
    let metadata = source.metadata()?;
    let mut data = Data::default();
    source.scan(&mut |key, value| {
        data.pairs.insert(key.into(), value.into());
        Ok(())
    })?;
    source.scan_idempotency(&mut |index, key, record| {
        let record = IdempotencyRecord::decode(record).map_err(|_| StopScan)?;
        let Ok(()) = data.insert_record(index, key, &record);
        Ok(())
    })?;
    let applied = Applied::from(&metadata);
    data.expiries = metadata.expiries;
    Ok(MemoryState {
        data: Arc::new(data),
        applied,
    })
}

impl ReadView for MemoryState {
    fn renew_page_checksums(&self, _: &Metadata) -> Result<(), StorageError> {
        Ok(())
    }

    fn metadata(&self) -> Result<Metadata, StorageError> {
        let (applied, mut records) = (&self.applied, BTreeMap::new());
        let mut add = |name: &str, record| records.insert(name.to_owned(), record);
        if *applied != Applied::default() {
            add(
                raft_metadata::LAST_APPLIED,
                raft_metadata::encode_last_applied(applied.last_applied)?,
            );
            add(
                raft_metadata::LAST_MEMBERSHIP,
                raft_metadata::encode_membership(&applied.membership)?,
            );
        }
        if let Some(id) = &applied.cluster {
            add(raft_metadata::CLUSTER, id.clone().into_bytes());
        }
        if applied.feature_level > 0 {
            add(
                raft_metadata::FEATURE_LEVEL,
                raft_metadata::encode_feature_level(applied.feature_level)?,
            );
        }
        Ok(Metadata {
            records,
            last_applied: applied.last_applied,
            expiries: self.data.expiries.clone(),
            ..Metadata::default()
        })
    }

    fn drop_stale_cache(&self, _: &dyn Fn() -> bool) -> bool {
        false
    }

    fn steps(&self) -> Result<u64, StorageError> {
        Ok(self.data.pairs.len() as u64)
    }

    fn check_structure(&self, _: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    fn scan(&self, digesting: &mut Digesting<'_>) -> Result<(), StorageError> {
        for (key, value) in &self.data.pairs {
            digesting
                .pair(key, value)
                .map_err(|_| StorageError::Closed)?;
        }
        for (index, (key, record)) in &self.data.idempotency {
            let added = digesting.idempotent(*index, key, &record.encode()?);
            added.map_err(|_| StorageError::Closed)?;
        }
        Ok(())
    }
}

impl StorageBackend for Memory {
    fn kind(&self) -> Backend {
        Backend::Memory
    }

    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        let MemoryState { data, applied } = &*self.state.read();
        let value = |key: &str| Ok(data.pairs.get(key).map(|value| (**value).to_owned()));
        let scan = |range: &Range| {
            let mut page = Collector::new(range);
            let rows = (Collector::start(range), Bound::Unbounded);
            for (key, value) in data.pairs.range::<str, _>(rows) {
                if !page.offer(key, value) {
                    break;
                }
            }
            Ok(page.finish())
        };
        let expiry = |key: &str| Ok(data.expiries.get(key).copied());
        query.run(
            applied.last_applied,
            |keys| pagination::values(keys, value),
            scan,
            expiry,
        )
    }

    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        let MemoryState { data, applied } = &*self.state.read();
        let records = &data.idempotency;
        let own = data.index_by_key.get(key);
        let own = own.and_then(|index| records.get_key_value(index));
        let mut later = records.range((Bound::Excluded(after), Bound::Unbounded));
        Ok(Recollection {
            applied: applied.last_applied.map_or(0, |last| last.index),
            own: own.map(index_and_record),
            first_after: later.next().map(|row| index_and_record(row).1),
            newest: records.last_key_value().map(|row| index_and_record(row).1),
        })
    }

    fn expiries(&self) -> Result<Expiries, StorageError> {
        Ok(self.state.read().data.expiries.clone())
    }

    fn applied(&self) -> Applied {
        self.applied.read().clone()
    }

    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        let mut state = self.state.write();
        let Some(metadata_change) = MetadataChange::of(entries, &state.applied) else {
            return Ok(Vec::new());
        };
        let Ok(outcomes) = apply(Arc::make_mut(&mut state.data), entries);
        metadata_change.update(&mut state.applied);
        self.applied.write().clone_from(&state.applied);
        Ok(outcomes)
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        let state = self.state.read().clone();
        let (metadata, MemoryState { data, applied }) = (state.metadata()?, state);
        snapshot_file::write(to, &metadata, &self.stop, |sender| {
            for (key, value) in &data.pairs {
                if sender.row(key, value).is_err() {
                    return Ok(());
                }
            }
            for (index, (key, record)) in &data.idempotency {
                if sender.idempotent(*index, key, &record.encode()?).is_err() {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(applied)
    }

    fn with_view(&self, work: FullScan<'_>) -> Result<StateDigests, StorageError> {
        let state = self.state.read().clone();
        work(&state)
    }

    /// The rename is the commit point: the state in memory is replaced after it.
    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        let state = load(from, &self.stop)?;
        let new = open_examined(from)?;
        durable::fsync(new.file(), from)?;
        // SQLite would apply an old `-wal` or `-journal` file to the new snapshot.
        for companion in names::sqlite_companions(&self.snapshot) {
            durable::remove(&companion)?;
        }
        let mut file = self.file.lock();
        match &*file {
            Some(old) if durable::exists(&self.snapshot) => {
                if !old.replace_and_unlink(&self.snapshot, from)? {
                    return Err(StorageError::Replaced(self.snapshot.clone()));
                }
            }
            _ => durable::rename_new(from, &self.snapshot)?,
        }
        *file = Some(new);
        durable::fsync_parent(&self.snapshot)?;
        let applied = state.applied.clone();
        let old = std::mem::replace(&mut *self.state.write(), state);
        self.applied.write().clone_from(&applied);
        // Dropped outside the lock: the old state may hold millions of pairs.
        drop(old);
        Ok(applied)
    }

    fn file(&self) -> Option<&dyn BackendFile> {
        None
    }

    fn closing(&self) -> &Arc<AtomicBool> {
        &self.stop
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}
