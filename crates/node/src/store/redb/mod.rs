//! The legacy backend: the state machine in a redb file, format v3.
//!
//! Every batch is one transaction, which is durable when `apply_entries` returns. So
//! [`persist`](super::StateMachine::persist) has nothing left to do. redb could commit without making a
//! batch durable. But then an error such as a full disk would undo *earlier* batches too, and redb would
//! reuse no page before the next durable commit.
//!
//! - `write`: applies entries to the tables of a write transaction.
//! - `recall`: reads the records of idempotent writes.
//! - `scan`: iterates over all rows.
//! - `read_view`: a view of all data with verified pages, for digests and copies.
//! - `replace`: installs a snapshot, and compacts the file.
//!
//! Invariants:
//!
//! - After one failed read or write, redb refuses everything else (`PreviousIo`). The next operation then
//!   reopens the database and finds what was committed, unless a sync has failed (`sync_failed`). A full
//!   disk should not cause such a failure: free space is checked before a transaction begins.
//! - Before the backend replaces or reopens its file, it checks that the path still names that file
//!   ([`ExaminedFile`]). It does not touch a file that another program has put there.
//!
//! A start reads a file of up to 256 MiB from the disk, and trusts the page cache for a larger one, because
//! reading it all would slow every start after a kill. So a node with a larger file that is killed while a
//! sync fails may later trust pages that never reached the disk.

mod read_view;
mod recall;
mod replace;
mod scan;
mod write;

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{FairMutex, Mutex, RwLock};
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction,
};

use self::replace::PageCount;
use self::scan::metadata_records;
use self::write::{apply_rows, correct_checksum, corrupt};
use super::apply::MetadataChange;
use super::backend::FullScan;
use super::compaction::ReadLog;
use super::disk_reserve::{self, PageGauge, Pages, SpaceRequest};
use super::pagination::{self, Collector};
use super::running_checksum::Correction;
use super::{
    Applied, Effect, Query, QueryResult, Range, Sizes, StateDigests, StorageError, backend,
    snapshot_file,
};
use crate::store::eviction::Recollection;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::model::entry::{Entry, Payload};
use aspen_base::model::expiry::Expiries;
use aspen_base::model::raft_metadata::{self, LogId};
use aspen_base::os::blocking_pool::assert_may_wait;
use aspen_migration::redb::locked_file::LockedFile;
use aspen_migration::redb::open::{Opened, commit_empty, contained, missing_table};
use aspen_migration::redb::{expiry, open, tables};
use aspen_migration::rows::metadata::Metadata;

const KV: TableDefinition<'_, &str, &str> = TableDefinition::new(tables::KV);
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new(tables::META);
/// The client's key and the encoded record of an idempotent write.
type IdempotencyRow = (&'static str, &'static [u8]);
const IDEMPOTENCY: TableDefinition<'_, u64, IdempotencyRow> =
    TableDefinition::new(tables::IDEMPOTENCY);
const IDEMPOTENCY_KEYS: TableDefinition<'_, &str, u64> =
    TableDefinition::new(tables::IDEMPOTENCY_KEYS);

/// Memory for cached pages; redb's default is 1 GiB. The cache costs several times its size, because many
/// threads allocate its pages, and each page that stays keeps its freed neighbours resident. The kernel caches
/// the file too, so this only has to hold the inner pages of the trees.
const CACHE_BYTES: usize = 16 << 20;
/// The disk space that a write needs, as a multiple of the row's length. redb writes the row's whole page
/// to a new place.
const GROWTH: u64 = 2;
/// At a start, a file up to this size is dropped from the page cache and read again from the disk.
/// At this size, that takes a second or two.
const READ_AGAIN_BYTES: u64 = 256 << 20;

/// An open database.
pub(super) struct RedbBackend {
    path: PathBuf,
    /// The file that is open, or was open last.
    file: Mutex<ExaminedFile>,
    state: RwLock<DatabaseState>,
    applied: RwLock<Applied>,
    /// Locked for reading while a snapshot or a digest is made, and for writing while
    /// the file is replaced.
    snapshots: RwLock<()>,
    /// Held during a write transaction. Lock `state` before this mutex.
    writing: FairMutex<()>,
    stop: Arc<AtomicBool>,
    /// Set when a commit did not reach the disk. This process must then not reopen the file: it
    /// could find the commit in the page cache and take it for durable, and no later sync would
    /// report the loss.
    sync_failed: AtomicBool,
    /// Set when the file was reopened. The next write then calls [`commit_empty`] first. A read does not,
    /// because reads must work on a full disk.
    needs_empty_commit: AtomicBool,
    /// The outcomes of a batch whose commit has failed, until the backend knows whether the file
    /// holds that commit.
    in_doubt: Mutex<Option<Vec<Effect>>>,
    page_count: Mutex<Option<PageCount>>,
    /// See [`Pages::spare`].
    spare: Arc<AtomicU64>,
}

enum DatabaseState {
    Open(Opened),
    /// An I/O error occurred, so the database has to be opened again.
    Failed,
    Closed,
}

impl RedbBackend {
    /// Opens an existing file. Repairs it in place if it was not closed.
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        if durable::metadata(path).is_ok_and(|metadata| metadata.len() <= READ_AGAIN_BYTES) {
            // The previous process may have died in a failed sync. The page cache would still hold
            // data that never reached the disk.
            durable::reload_page_cache(path);
        }
        let (database, file) = open(path, open::open)?;
        let applied = read_applied(&database, path)?;
        durable::watch(path)?;
        Ok(Self {
            path: path.to_owned(),
            file: Mutex::new(file),
            state: RwLock::new(DatabaseState::Open(database)),
            applied: RwLock::new(applied),
            snapshots: RwLock::new(()),
            writing: FairMutex::default(),
            stop: Arc::default(),
            sync_failed: AtomicBool::new(false),
            needs_empty_commit: AtomicBool::new(false),
            in_doubt: Mutex::new(None),
            page_count: Mutex::new(None),
            spare: Arc::default(),
        })
    }

    /// Runs `work` on the database, which is opened again if it failed before.
    fn with<T>(
        &self,
        operation: &'static str,
        work: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, StorageError> {
        assert_may_wait();
        let mut state = self.state.read();
        // A loop, because another thread may mark the database as failed again between `open_again`
        // and the next `read`.
        while matches!(*state, DatabaseState::Failed) {
            drop(state);
            self.open_again()?;
            state = self.state.read();
        }
        let DatabaseState::Open(database) = &*state else {
            return Err(StorageError::Closed);
        };
        let result = contained(|| work(database));
        drop(state);
        result.map_err(|source| {
            if matches!(source, redb::Error::Io(_) | redb::Error::PreviousIo) {
                self.mark_failed();
            }
            self.failed(operation, source)
        })
    }

    /// Does `work` in one transaction, durable when this returns.
    fn write(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), StorageError> {
        self.with("write", |database| {
            let _writing = self.writing.lock();
            if self.needs_empty_commit.swap(false, Ordering::AcqRel) {
                self.record_commit(commit_empty(database))?;
            }
            let write = database.begin_write()?;
            work(&write)?;
            self.record_commit(write.commit().map_err(redb::Error::from))
        })
    }

    fn failed(&self, operation: &'static str, source: redb::Error) -> StorageError {
        StorageError::redb(operation, &self.path, source)
    }

    fn mark_failed(&self) {
        let mut state = self.state.write();
        if matches!(*state, DatabaseState::Open(_)) {
            *state = DatabaseState::Failed;
        }
    }

    fn open_again(&self) -> Result<(), StorageError> {
        let mut state = self.state.write();
        if self.sync_failed.load(Ordering::Acquire) {
            return Err(StorageError::Closed);
        }
        if matches!(*state, DatabaseState::Failed) {
            let is_in_place = self.file.lock().is_at(&self.path);
            if !is_in_place.map_err(|source| StorageError::file(&self.path, source))? {
                return Err(StorageError::Replaced(self.path.clone()));
            }
            // The page cache may still hold a commit whose sync has failed.
            durable::drop_page_cache(&self.path);
            let (database, file) = open(&self.path, open::open_for_reading)?;
            self.needs_empty_commit.store(true, Ordering::Release);
            self.set_applied(read_applied(&database, &self.path)?);
            *self.file.lock() = file;
            *state = DatabaseState::Open(database);
        }
        Ok(())
    }

    /// If the commit of the batch that ends at `last` reported an error but reached the file anyway,
    /// returns the batch's outcomes. This can happen on a full disk. Such a batch must not be applied
    /// twice.
    fn resolve_in_doubt(&self, last: LogId) -> Result<Option<Vec<Effect>>, StorageError> {
        let mut in_doubt = self.in_doubt.lock();
        if in_doubt.is_some() {
            self.open_again()?;
        }
        Ok(in_doubt
            .take()
            .filter(|_| self.last_applied() == Some(last)))
    }

    /// Notes whether a commit has failed in a sync. Call it while the lock on `state` is held, so
    /// that no other thread can reopen the file first.
    fn record_commit(&self, committed: Result<(), redb::Error>) -> Result<(), redb::Error> {
        let sync_failed =
            matches!(&committed, Err(redb::Error::Io(error)) if !durable::is_full(error));
        self.sync_failed.store(sync_failed, Ordering::Release);
        committed
    }

    fn set_applied(&self, applied: Applied) {
        *self.applied.write() = applied;
    }

    fn last_applied(&self) -> Option<LogId> {
        self.applied.read().last_applied
    }

    /// Fails if the disk is nearly full. This is checked first, because after a failed write redb
    /// would have to be opened again.
    fn require_space(&self, entries: &[Entry]) -> Result<(), StorageError> {
        let bytes = |entry: &Entry| match &entry.payload {
            Payload::Normal(request) => request.bytes() as u64,
            Payload::Blank | Payload::Membership(_) => 0,
        };
        let row_bytes = GROWTH * entries.iter().map(bytes).sum::<u64>();
        // Entries without data are covered by the space that is kept for a start.
        match row_bytes {
            0 => Ok(()),
            bytes => disk_reserve::require_room(&self.path, bytes),
        }
    }
}

/// Opens the database at `path`, and a second handle that identifies its file by inode.
fn open(
    path: &Path,
    open_database: fn(LockedFile, usize) -> Result<Opened, redb::Error>,
) -> Result<(Opened, ExaminedFile), StorageError> {
    let failed = |source: redb::Error| match &source {
        // Opening writes to the file. A full disk is no sign of corruption.
        redb::Error::Io(reason) if durable::is_full(reason) => {
            StorageError::redb("write", path, source)
        }
        _ => StorageError::OpenRedb {
            path: path.to_owned(),
            source: Box::new(source),
        },
    };
    let open = || -> Result<_, redb::Error> {
        let examined = ExaminedFile::new(durable::open(path)?)?;
        let file = durable::open_to_write(path)?;
        // Refuse an empty file: redb would silently create a new database in it.
        if file.metadata()?.len() == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is empty").into());
        }
        let database = open_database(LockedFile::new(file)?, CACHE_BYTES)?;
        let is_same = examined.is_at(path)?;
        Ok((database, examined, is_same))
    };
    let (database, file, is_same) = open().map_err(failed)?;
    if !is_same {
        return Err(StorageError::Replaced(path.to_owned()));
    }
    // A repair can lose all tables of a corrupt file. That must not count as an empty state
    // machine.
    let missing = contained(|| missing_table(&database.begin_read()?, [tables::KV, tables::META]));
    match missing.map_err(failed)? {
        Some(table) => Err(StorageError::NoTable {
            path: path.to_owned(),
            table,
        }),
        None => Ok((database, file)),
    }
}

fn read_applied(database: &Database, path: &Path) -> Result<Applied, StorageError> {
    let records = contained(|| metadata_records(&database.begin_read()?));
    let records = records.map_err(|source| StorageError::redb("read", path, source))?;
    Ok(Applied::from(&Metadata::new(records)?))
}

impl backend::StorageBackend for RedbBackend {
    fn kind(&self) -> Backend {
        Backend::Redb
    }

    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        self.with("read", |database| {
            let read = database.begin_read()?;
            let last = match read.open_table(META)?.get(raft_metadata::LAST_APPLIED)? {
                Some(record) => raft_metadata::last_applied(record.value()).map_err(corrupt)?,
                None => None,
            };
            let (table, expiries) = (read.open_table(KV)?, expiry::open(&read)?);
            let value = |key: &str| Ok(table.get(key)?.map(|value| value.value().to_owned()));
            let scan = |range: &Range| {
                let mut page = Collector::new(range);
                let rows = (Collector::start(range), Bound::Unbounded);
                for row in table.range(rows)? {
                    let (key, value) = row?;
                    if !page.offer(key.value(), value.value()) {
                        break;
                    }
                }
                Ok(page.finish())
            };
            let expiry = |key: &str| match &expiries {
                Some(table) => Ok(table.get(key)?.map(|expiry| expiry.value())),
                None => Ok(None),
            };
            query.run(last, |keys| pagination::values(keys, value), scan, expiry)
        })
    }

    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        self.with("read", |database| {
            recall::recall(&database.begin_read()?, key, after)
        })
    }

    fn expiries(&self) -> Result<Expiries, StorageError> {
        self.with("read", |database| expiry::read_all(&database.begin_read()?))
    }

    fn applied(&self) -> Applied {
        self.applied.read().clone()
    }

    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        let Some(metadata_change) = MetadataChange::of(entries, &self.applied.read()) else {
            return Ok(Vec::new());
        };
        if let Some(outcomes) = self.resolve_in_doubt(metadata_change.last())? {
            return Ok(outcomes);
        }
        let records = metadata_change.records()?;
        self.require_space(entries)?;
        let adds = |entry: &Entry| matches!(&entry.payload, Payload::Normal(it) if SpaceRequest::of(it).adds);
        let size_before_deletes = (!entries.iter().any(adds)).then(|| self.file_bytes());
        let mut outcomes = Vec::new();
        let written = self.write(|write| {
            outcomes = apply_rows(write, entries, &records)?;
            Ok(())
        });
        if let Err(error) = written {
            if self.sync_failed.load(Ordering::Acquire) {
                // The next start must read from the disk, not from the page cache.
                durable::drop_page_cache(&self.path);
                return Err(error);
            }
            // The commit may have reached the file despite the error, and only reopening the file tells.
            // If the file cannot be reopened yet, the next attempt to apply this batch finds out.
            *self.in_doubt.lock() = Some(outcomes);
            let resolved = self.resolve_in_doubt(metadata_change.last());
            return resolved.ok().flatten().ok_or(error);
        }
        let spare = size_before_deletes.map_or(0, |before| {
            (self.spare.load(Ordering::Relaxed) + self.file_bytes()).saturating_sub(before)
        });
        self.spare.store(spare, Ordering::Relaxed);
        let mut applied = self.applied.write();
        metadata_change.update(&mut applied);
        Ok(outcomes)
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        let _blocks_install = self.snapshots.read();
        let (view, metadata) = self.view_for_copy(to)?;
        let metadata = &metadata;
        // The closure owns the view, so the view ends before the snapshot is verified. The redb file
        // grows for as long as a view pins a commit.
        snapshot_file::write(to, metadata, &self.stop, move |sender| {
            view.send_rows(metadata, sender)
        })?;
        Ok(Applied::from(metadata))
    }

    fn with_view(&self, work: FullScan<'_>) -> Result<StateDigests, StorageError> {
        let _blocks_install = self.snapshots.read();
        work(&self.view()?)
    }

    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.install(from)
    }

    fn file(&self) -> Option<&dyn backend::BackendFile> {
        Some(self)
    }

    fn closing(&self) -> &Arc<AtomicBool> {
        &self.stop
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop.store(true, Ordering::Relaxed);
        // Dropping the database closes it, which writes to the file. An error is ignored: the next
        // open then repairs the file.
        *self.state.write() = DatabaseState::Closed;
        Ok(())
    }
}

impl backend::BackendFile for RedbBackend {
    fn path(&self) -> &Path {
        &self.path
    }

    fn persist(&self) -> Result<Option<LogId>, StorageError> {
        Ok(self.last_applied())
    }

    fn metadata(&self) -> Result<Metadata, StorageError> {
        let records = self.with("read", |it| metadata_records(&it.begin_read()?))?;
        Ok(Metadata::new(records)?)
    }

    fn has_page_checksums(&self) -> Option<bool> {
        None
    }

    fn correct_checksum(&self, correction: Correction) -> Result<(), StorageError> {
        // Check for space first, as `require_space` does: this transaction rewrites a few pages.
        disk_reserve::require_room(&self.path, 64 << 10)?;
        self.write(|write| correct_checksum(write, correction))
    }

    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError> {
        self.compact_into(to, log)
    }

    fn reclaimable(&self) -> Option<u64> {
        self.unused_bytes()
    }

    fn page_gauge(&self) -> PageGauge {
        let spare = Arc::clone(&self.spare);
        Box::new(move || Pages {
            buffered: 0,
            spare: Some(spare.load(Ordering::Relaxed)),
            ..Pages::default()
        })
    }

    fn sizes(&self) -> Sizes {
        Sizes {
            database: durable::metadata(&self.path).map_or(0, |metadata| metadata.len()),
            wal: None,
        }
    }
}

#[cfg(test)]
mod tests;
