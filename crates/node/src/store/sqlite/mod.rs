//! The SQLite backend.
//!
//! The database is in WAL mode, so reads and writes do not block each other. One connection writes, a
//! pool of connections reads, a thread checkpoints with its own connection, and each snapshot or digest
//! opens one more. A commit does not wait for the disk, because the Raft log already has its entries.
//! Other programs, such as the `sqlite3` shell, may use the database while the node runs, and several
//! submodules deal with what those programs can do.
//!
//! - `buffer`: holds the changes of the latest entries until they are flushed to the database.
//! - `write`, `statements`: the connection that applies entries, and its SQL.
//! - `pool`, `read`: the read connections, and their queries.
//! - `read_view`: reads all data in one transaction, for a digest or a scrub.
//! - `checkpoint`: keeps the write-ahead log short.
//! - `wal_monitor`: tracks the length of the write-ahead log, and wakes the checkpointing thread.
//! - `copy`: copies the live data, for a snapshot or a compaction.
//! - `snapshot`: replaces the database with a snapshot or a compacted copy.
//! - `failed_pages`: handles pages whose checksum is wrong.
//! - `applied_file`: detects at a start that the write-ahead log has lost commits.
//! - `detect_overwrite`: detects that another program has overwritten the database.
//! - `lock_holders`: names the other processes that use the database.
//!
//! Invariants:
//!
//! - Rows and metadata change in one transaction; `applied` in memory is updated after the commit,
//!   so it is never ahead of what a read finds.
//! - The file's locks are POSIX locks: closing *any* descriptor of the file in this process drops
//!   them. While a connection is open, only SQLite and [`SqliteWriter`] open
//!   the database, and the writer's descriptor outlives the connections.
//! - A thread that takes several locks takes them in this order: the buffer's `turn`, `snapshots`,
//!   `checkpointer`, `writer`, the pool's.
//! - No read, write or copy uses a page whose checksum is wrong: see `failed_pages`.
//! - If the write-ahead log may have lost commits, all rows are checked before any is used: see
//!   `applied_file`.
//! - The entry that [`persist`](super::StateMachine::persist) returns is durable: it is in the write-ahead
//!   log, which is then synced, or a checkpoint has moved it into the database, which SQLite syncs
//!   before it resets the write-ahead log.

mod applied_file;
mod buffer;
mod checkpoint;
mod copy;
mod detect_overwrite;
pub(super) mod failed_pages;
pub(super) mod lock_holders;
pub(super) mod pool;
pub(super) mod read;
mod read_view;
mod snapshot;
pub(super) mod statements;
mod wal_monitor;
mod write;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{FairMutex, Mutex, RecursiveRwLock, RwLock};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ffi};

use self::applied_file::{AppliedFile, AppliedMark};
use self::buffer::{Changes, WriteBuffer};
use self::checkpoint::Checkpointer;
use self::failed_pages::RowCheck;
use self::pool::Pool;
use self::statements::Statements;
use self::wal_monitor::WalMonitor;
use self::write::SqliteWriter;
use super::backend::FullScan;
use super::compaction::ReadLog;
use super::disk_reserve::{self, PageGauge, Pages};
use super::running_checksum::Correction;
use super::{
    Applied, Checkpoint, Effect, Query, QueryResult, Range, Sizes, StateDigests, StorageError,
    backend, running_checksum,
};
use crate::store::eviction::Recollection;
use aspen_base::config::values::Backend;
use aspen_base::fs::{durable, names};
use aspen_base::model::entry::Entry;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::{assert_may_wait, in_background};
use aspen_base::os::exit::Exit;
use aspen_base::os::panics::assert_invariant;
use aspen_base::os::threads;
use aspen_base::telemetry::storage_failure::{self, Operation};
use aspen_base::telemetry::{self, Chain};
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::sqlite::vfs::checked_pages;
use aspen_migration::sqlite::{self, Access};

/// While a snapshot or a digest is made, applying slows down once the write-ahead log reaches this
/// multiple of the checkpoint threshold: 192 MiB at most. The pause grows to [`LONGEST_PAUSE`]
/// at twice that length. The aim is to keep the write-ahead log below 500 MB: above that,
/// `/health` reports the node as unhealthy.
const THROTTLE_FACTOR: u64 = 6;
/// The longest pause before a batch. The write-ahead log then grows by about 10 MB a second.
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// How long `require_own_content` waits for the writer's lock before it skips its check.
const WRITER_WAIT: Duration = Duration::from_millis(100);

/// An open database. Dropping it closes the database and ends the thread that checkpoints, but does not
/// flush the buffer.
pub(super) struct SqliteBackend {
    database: Arc<SharedDatabase>,
    checkpoint_thread: Mutex<Option<JoinHandle<()>>>,
}

/// The state that [`SqliteBackend`] shares with the thread that checkpoints.
struct SharedDatabase {
    path: PathBuf,
    /// `None` once closed. The mutex is fair, so that a checkpoint gets it on a busy node too.
    writer: FairMutex<Option<SqliteWriter>>,
    checkpointer: FairMutex<Option<Checkpointer>>,
    pool: Pool,
    buffer: Arc<WriteBuffer>,
    /// What the database has applied, without the buffer.
    applied: RwLock<Applied>,
    applied_file: AppliedFile,
    /// A copy of the writer's field of the same name, for callers that must not wait for the writer's
    /// lock.
    has_page_checksums: AtomicBool,
    row_check: RowCheck,
    /// Locked for reading while a snapshot or a digest is made. Locked for writing while the file
    /// is exchanged or closed, and during the last step of a checkpoint.
    snapshots: RecursiveRwLock<()>,
    /// The number of snapshots and digests that are being made. While it is not 0, the write-ahead
    /// log cannot be reset.
    copying: AtomicU64,
    wal_monitor: Arc<WalMonitor>,
    /// The length of the write-ahead log, in bytes, at which a checkpoint begins.
    threshold: u64,
    /// Cancels long operations when the node stops.
    stop: Arc<AtomicBool>,
}

impl SqliteBackend {
    pub(super) fn open(path: &Path, pool_size: u32) -> Result<Self, StorageError> {
        let threshold = disk_reserve::checkpoint_threshold(durable::parent(path));
        Self::with_threshold(path, pool_size, threshold)
    }

    fn with_threshold(path: &Path, pool_size: u32, threshold: u64) -> Result<Self, StorageError> {
        let wal_monitor = Arc::new(WalMonitor::new(threshold));
        let record = AppliedMark::read(path);
        let writer = SqliteWriter::open(path, &wal_monitor)?;
        let checkpointer = Checkpointer::open(path, &writer)?;
        let pool = Pool::new(path, pool_size)?;
        let applied = Applied::from(&unverified_metadata(path)?);
        let record = record.after_recovery(applied.last_applied, checkpointer.log_has_commits());
        let applied_file = AppliedFile::create(path, record)?;
        let database = Arc::new(SharedDatabase {
            path: path.to_owned(),
            has_page_checksums: AtomicBool::new(writer.has_page_checksums),
            row_check: RowCheck::default(),
            writer: FairMutex::new(Some(writer)),
            checkpointer: FairMutex::new(Some(checkpointer)),
            pool,
            buffer: Arc::default(),
            applied: RwLock::new(applied),
            applied_file,
            snapshots: RecursiveRwLock::new(()),
            copying: AtomicU64::new(0),
            wal_monitor,
            threshold,
            stop: Arc::default(),
        });
        if record.needs_check {
            database.check_rows_before_use()?;
        }
        let for_thread = Arc::clone(&database);
        let thread = threads::start("checkpoint", move || for_thread.checkpoint_loop());
        let thread = thread.map_err(|error| StorageError::file(path, error.into()))?;
        Ok(Self {
            database,
            checkpoint_thread: Mutex::new(Some(thread)),
        })
    }
}

impl SharedDatabase {
    fn failed(&self, operation: &'static str, source: rusqlite::Error) -> StorageError {
        StorageError::sqlite(operation, &self.path, source)
    }

    /// Does `work` in one transaction. `then` updates `applied` after the commit, before another
    /// transaction can begin.
    fn write<T>(
        &self,
        work: impl Fn(&Connection) -> rusqlite::Result<T>,
        then: impl FnOnce(&mut Applied),
    ) -> Result<T, StorageError> {
        assert_may_wait();
        let (result, writer) = self.on_intact_pages(|| {
            let writer = self.writer.lock();
            let open_writer = writer.as_ref().ok_or(StorageError::Closed)?;
            let last_applied = self.applied.read().last_applied;
            let committed = open_writer.transaction(last_applied, &work);
            let result = committed.map_err(|source| self.write_failed(source))??;
            assert_invariant(
                open_writer.connection.is_autocommit(),
                "`applied` changes only after the commit",
            );
            Ok((result, writer))
        })?;
        then(&mut self.applied.write());
        let applied = self.applied.read().last_applied;
        self.applied_file.record_commit(applied);
        writer.iter().for_each(SqliteWriter::prime_read_mark);
        Ok(result)
    }

    fn write_failed(&self, source: rusqlite::Error) -> StorageError {
        if !is_busy(&source) {
            return self.failed("write", source);
        }
        StorageError::Locked {
            path: self.path.clone(),
            holder: lock_holders::writer(&self.path),
        }
    }

    /// The error for a write-ahead log that cannot be reset because a reader pins it. The reader is
    /// a snapshot or a digest of this node, or another process.
    fn pinned_error(&self) -> StorageError {
        StorageError::Pinned {
            path: self.path.clone(),
            holder: match self.copying.load(Ordering::Relaxed) {
                0 => lock_holders::readers(&self.path),
                _ => "a backup, a digest or a snapshot of this node".to_owned(),
            },
        }
    }

    /// Reads the sizes by path, without opening the files: opening and closing the files would drop
    /// SQLite's locks on them.
    fn sizes(&self) -> Sizes {
        let bytes = |path: &Path| durable::metadata(path).map_or(0, |metadata| metadata.len());
        let [log, ..] = names::sqlite_companions(&self.path);
        Sizes {
            database: bytes(&self.path),
            wal: Some(bytes(&log)),
        }
    }

    /// The error for a failed checkpoint. If a sync has failed, ends the process instead.
    fn checkpoint_failed(&self, error: rusqlite::Error) -> StorageError {
        if error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_FSYNC) {
            Self::end_after_failed_sync(&self.path, &error);
        }
        self.failed("checkpoint", error)
    }

    /// Syncs one of SQLite's files. If that fails, the process ends.
    fn sync(file: &File, path: &Path) {
        let synced = durable::fsync(file, path);
        synced.unwrap_or_else(|error| Self::end_after_failed_sync(path, &error));
    }

    /// Ends the process after a failed sync of the write-ahead log, or of the pages that a
    /// checkpoint has copied from it into the database.
    ///
    /// The kernel may have dropped these pages, and the next sync would report no error. SQLite
    /// considers them copied and would not copy them again, not even when it closes the database.
    /// Later SQLite would overwrite the write-ahead log, which has the only good copy. If the
    /// process ends now, that file stays, and the first checkpoint after the next start copies all
    /// of it.
    fn end_after_failed_sync(path: &Path, error: &(dyn std::error::Error + 'static)) -> ! {
        storage_failure::report(Operation::Sync, path, &Chain(error));
        telemetry::flush();
        threads::end_process(Exit::Io)
    }

    /// Closes everything, and waits for the thread that checkpoints.
    fn close_and_join(&self, thread: Option<JoinHandle<()>>) -> Result<(), StorageError> {
        let closed = self.close();
        if let Some(thread) = thread {
            // A panic of that thread was already reported when it happened.
            let _ = thread.join();
        }
        closed
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop.store(true, Ordering::Relaxed);
        self.wal_monitor.stop();
        let _snapshots = self.snapshots.write();
        *self.checkpointer.lock() = None;
        let mut writer = self.writer.lock();
        self.pool.close();
        let Some(SqliteWriter {
            connection,
            database,
            direct,
            expected,
            ..
        }) = writer.take()
        else {
            return Ok(());
        };
        // When the last connection closes, SQLite checkpoints and removes the write-ahead log. It
        // must not do that if another program has overwritten the file.
        durable::wait_for_disk(&database);
        let file_check = expected.check_file();
        connection
            .set_db_config(
                DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
                file_check.is_err(),
            )
            .map_err(|source| self.failed("close", source))?;
        let [wal, ..] = names::sqlite_companions(&self.path);
        let had_wal = durable::exists(&wal);
        let closed = connection
            .close()
            .map_err(|(_, source)| self.failed("close", source));
        drop((database, direct, expected));
        if had_wal && !durable::exists(&wal) {
            let applied = self.applied.read().last_applied;
            self.applied_file.record_complete_database(applied);
            // The file also tells other programs that the database may lack acknowledged writes.
            if self.buffer.last().is_none() {
                self.applied_file.remove_unless_check_is_needed();
            }
        }
        file_check.and(closed)
    }
}

impl backend::StorageBackend for SqliteBackend {
    fn kind(&self) -> Backend {
        Backend::Sqlite
    }

    fn read(&self, query: Query<'_>) -> Result<QueryResult, StorageError> {
        let buffered = self.database.buffer.copy(|it| it.for_query(query));
        self.database
            .read(|connection| read::run(connection, query, &buffered))
    }

    fn read_keys(&self, range: &Range) -> Result<QueryResult, StorageError> {
        let query = Query::Page(range);
        let buffered = self.database.buffer.copy(|it| it.for_query(query));
        self.database
            .read(|connection| read::keys(connection, range, &buffered))
    }

    fn recall(&self, key: &str, after: u64) -> Result<Recollection, StorageError> {
        let database = &self.database;
        let buffered = database.buffer.copy(|it| it.for_recall(key, after));
        let stored = database.read(|connection| read::recall(connection, key, after))?;
        Ok(buffered.update_recollection(stored, key, after))
    }

    fn expiries(&self) -> Result<Expiries, StorageError> {
        let buffered = self.database.buffer.copy(Changes::of_keys);
        self.database
            .read(|connection| read::expiries(connection, &buffered))
    }

    fn applied(&self) -> Applied {
        // The buffer comes first, or a flush in between would hide its entries.
        let buffered = self.database.buffer.last();
        let mut applied = self.database.applied.read().clone();
        applied.last_applied = applied.last_applied.max(buffered);
        applied
    }

    fn apply_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        self.database.apply_directly(entries)
    }

    fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        self.database.write_snapshot(to)
    }

    fn with_view(&self, work: FullScan<'_>) -> Result<StateDigests, StorageError> {
        self.database.with_view(|view| work(view))
    }

    fn install_verified_snapshot(&self, from: &Path) -> Result<Applied, StorageError> {
        self.database.install_and_discard_buffer(from)
    }

    fn file(&self) -> Option<&dyn backend::BackendFile> {
        Some(self)
    }

    fn wal(&self) -> Option<&dyn backend::BackendWal> {
        Some(self)
    }

    fn buffer(&self) -> Option<&dyn backend::BackendBuffer> {
        Some(self)
    }

    fn closing(&self) -> &Arc<AtomicBool> {
        &self.database.stop
    }

    fn close(&self) -> Result<(), StorageError> {
        // Set first, so that the flush does not wait for a check of all rows.
        self.database.stop.store(true, Ordering::Relaxed);
        if let Err(error) = self.database.flush() {
            storage_failure::report(Operation::Flush, &self.database.path, &Chain(&error));
        }
        let thread = self.checkpoint_thread.lock().take();
        self.database.close_and_join(thread)
    }
}

impl backend::BackendFile for SqliteBackend {
    fn path(&self) -> &Path {
        &self.database.path
    }

    fn persist(&self) -> Result<Option<LogId>, StorageError> {
        let database = &self.database;
        let last = database.applied.read().last_applied;
        let [log, ..] = names::sqlite_companions(&database.path);
        match durable::open(&log) {
            Ok(file) => SharedDatabase::sync(&file, &log),
            // Without a write-ahead log, all data is in the database, which was closed or just replaced.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(source) => return Err(StorageError::File { path: log, source }),
        }
        Ok(last)
    }

    fn metadata(&self) -> Result<Metadata, StorageError> {
        match self.database.read(sqlite::metadata) {
            Err(error) if error.has_wrong_content() => {
                let _blocks_install = self.database.snapshots.read();
                unverified_metadata(&self.database.path)
            }
            records => Ok(Metadata::new(records?)?),
        }
    }

    fn has_page_checksums(&self) -> Option<bool> {
        Some(self.database.has_page_checksums.load(Ordering::Relaxed))
    }

    fn correct_checksum(&self, correction: Correction) -> Result<(), StorageError> {
        let correct =
            |it: &Connection| running_checksum::correct(&mut Statements::prepare(it)?, correction);
        self.database.write(correct, |_| ())
    }

    fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError> {
        self.database.compact(to, log)
    }

    fn sizes(&self) -> Sizes {
        self.database.sizes()
    }

    fn reclaimable(&self) -> Option<u64> {
        Some(self.database.wal_monitor.pages().unused)
    }

    fn page_gauge(&self) -> PageGauge {
        let wal_monitor = Arc::clone(&self.database.wal_monitor);
        let buffer = Arc::clone(&self.database.buffer);
        Box::new(move || Pages {
            // This comes first, or a flush in between would be missed.
            buffered: buffer.space(),
            ..wal_monitor.pages()
        })
    }
}

impl backend::BackendBuffer for SqliteBackend {
    fn buffer_at_once(&self, entries: &[Entry]) -> Option<Vec<Effect>> {
        self.database.buffer_at_once(entries)
    }

    fn buffer_entries(&self, entries: &[Entry]) -> Result<Vec<Effect>, StorageError> {
        self.database.buffer_entries(entries)
    }

    fn has_buffered(&self) -> bool {
        self.database.buffer.last().is_some()
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.database.flush()
    }
}

impl backend::BackendWal for SqliteBackend {
    fn require_own_content(&self) -> Result<(), StorageError> {
        assert_may_wait();
        // If the writer stays locked, skip the check: the writer repeats it in every transaction.
        let writer = self.database.writer.try_lock_for(WRITER_WAIT);
        let Some(writer) = writer.as_deref().and_then(Option::as_ref) else {
            return Ok(());
        };
        let applied = self.database.applied.read().last_applied;
        checked_pages::take_failed_page();
        match writer.expected.check(&writer.connection, applied) {
            Ok(()) if checked_pages::take_failed_page().is_some() => {
                self.database.require_no_restore(applied)
            }
            Ok(()) => self.database.require_same_page_layout(&writer.connection),
            // Corruption does not end the node. The next write reports it.
            Err(error) if error.has_wrong_content() => Ok(()),
            checked => checked,
        }
    }

    /// Pauses only while this node makes a snapshot or a digest, because these end soon. Another
    /// process may pin the write-ahead log for days, and must not slow down the node for so long.
    fn pause(&self) -> Duration {
        let database = &self.database;
        if database.copying.load(Ordering::Relaxed) == 0 {
            return Duration::ZERO;
        }
        let throttle_from = database.threshold.saturating_mul(THROTTLE_FACTOR);
        let bytes = database.wal_monitor.bytes();
        let over = bytes.saturating_sub(throttle_from).min(throttle_from);
        LONGEST_PAUSE.mul_f64(over as f64 / throttle_from.max(1) as f64)
    }

    fn checkpoint(&self) -> Result<Checkpoint, StorageError> {
        self.database.checkpoint()
    }

    fn checkpoint_if_due(&self) -> Result<(), StorageError> {
        self.database.checkpoint_if_due()
    }
}

impl Drop for SqliteBackend {
    fn drop(&mut self) {
        let database = Arc::clone(&self.database);
        let thread = self.checkpoint_thread.get_mut().take();
        // An error is reported only by `close`.
        in_background(move || drop(database.close_and_join(thread)));
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    use rusqlite::ErrorCode::{DatabaseBusy, DatabaseLocked};
    matches!(
        error.sqlite_error_code(),
        Some(DatabaseBusy | DatabaseLocked)
    )
}

/// Reads the metadata without verifying page checksums. A node must be able to start and scrub even if
/// the metadata's pages have wrong checksums, or it could neither repair itself nor accept an operator's
/// edit. The result is checked in other ways: a start compares it with the Raft log, and a scrub with the
/// row checksum.
fn unverified_metadata(path: &Path) -> Result<Metadata, StorageError> {
    let records = sqlite::metadata(&sqlite::open(path, Access::Read)?);
    Ok(Metadata::new(records.map_err(|source| {
        StorageError::sqlite("read", path, source)
    })?)?)
}

#[cfg(test)]
mod tests;
