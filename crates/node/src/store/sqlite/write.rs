//! The one connection that writes.
//!
//! `synchronous = NORMAL`: a commit does not wait for the disk. The Raft log is durable before an
//! entry is applied, so commits that a power cut removes from the end of the write-ahead log are
//! applied again. SQLite verifies the checksums in the write-ahead log and uses only complete
//! commits, so no transaction is recovered in part.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::libc::F_WRLCK;
use rusqlite::Connection;

use super::detect_overwrite::ExpectedContents;
use super::statements::Statements;
use super::wal_monitor::WalMonitor;
use crate::store::StorageError;
use crate::store::apply::Effect;
use crate::store::compaction::ChangedRecords;
use crate::store::running_checksum;
use aspen_base::fs::{durable, lock, names, page_cache};
use aspen_base::model::entry::Entry;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::panics::assert_invariant;
use aspen_migration::sqlite::vfs::checked_pages::{self, OnMismatch};
use aspen_migration::sqlite::{self, Access, OpenError, wal_matches_database};

/// Page cache of the writer. It holds the inner pages of the B-trees and many leaves, so that
/// writes to random keys seldom read the file. It is the largest part of a node's memory budget of
/// 256 MiB.
const CACHE_KIB: i64 = 48 * 1024;

/// How long a statement waits for the lock of another process before it fails: longer than most
/// processes hold it. The caller of `apply` then retries, unless the node stops.
const LOCK_WAIT: Duration = Duration::from_millis(250);

/// The connection that writes, and a separate descriptor of the database file for syncing it.
pub(super) struct SqliteWriter {
    pub(super) connection: Connection,
    /// Closed after every connection of this process: closing any descriptor of
    /// the file drops the locks that they hold on it.
    pub(super) database: Arc<File>,
    /// A descriptor that bypasses the page cache; `None` if the file system does not support that. Like
    /// `database`, it must be closed after every connection.
    pub(super) direct: Option<Arc<File>>,
    /// Holds a reference to `database`, so this field too must be dropped after the connections.
    pub(super) expected: Arc<ExpectedContents>,
    pub(super) has_page_checksums: bool,
    wal_monitor: Arc<WalMonitor>,
}

impl SqliteWriter {
    pub(super) fn open(path: &Path, wal_monitor: &Arc<WalMonitor>) -> Result<Self, OpenError> {
        let file_error = |source| OpenError::File {
            path: path.to_owned(),
            source,
        };
        let sqlite_error = |source| OpenError::Sqlite {
            path: path.to_owned(),
            source,
        };
        discard_cached_wal(path);
        let connection = sqlite::open(path, Access::Write)?;
        let opened = (|| {
            connection.busy_timeout(LOCK_WAIT)?;
            connection.pragma_update(None, "synchronous", "NORMAL")?;
            connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
            // The size to which the write-ahead log's file is truncated after it had to grow.
            let wal_kept = wal_monitor.threshold().saturating_mul(2);
            let wal_kept = i64::try_from(wal_kept).unwrap_or(i64::MAX);
            connection.pragma_update(None, "journal_size_limit", wal_kept)?;
            wal_monitor.record_database(count_pages(&connection)?);
            connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_CAPACITY);
            connection.query_row("PRAGMA page_size", [], |row| row.get::<_, u32>(0))
        })();
        let page_bytes = opened.map_err(sqlite_error)?;
        let database = Arc::new(durable::open(path).map_err(file_error)?);
        let [log, index, _] = names::sqlite_companions(path);
        for file in [path, &log, &index] {
            durable::watch(file).map_err(|error| OpenError::File {
                path: file.to_owned(),
                source: error.into_io(),
            })?;
        }
        let expected = Arc::new(ExpectedContents::new(path, &database, &connection));
        // Verify page checksums only from here on. A database that another program has written has wrong
        // page checksums, and must still open so that its rows can be checked.
        let verified = checked_pages::verify_reads(&connection, c"main", OnMismatch::Fail);
        let mut writer = Self {
            has_page_checksums: verified.map_err(sqlite_error)?,
            expected,
            connection,
            database,
            direct: page_cache::open_direct(path).map(Arc::new),
            wal_monitor: Arc::clone(wal_monitor),
        };
        let listener = Arc::clone(wal_monitor);
        wal_monitor.record_open(page_bytes.into());
        // Replaces SQLite's automatic checkpoint, which would run in the writer.
        writer
            .connection
            .wal_hook(Some(move |_: &mut _, pages: std::ffi::c_int| {
                listener.record_commit(u64::try_from(pages).unwrap_or(0));
                Ok(())
            }))
            .map_err(sqlite_error)?;
        Ok(writer)
    }

    /// Does `work` in one transaction, after checking that the database still has `last_applied` as its
    /// last applied entry. The inner error comes from that check: another program has overwritten the
    /// file, or corruption hides that entry. After any error, the transaction has changed nothing, and
    /// the connection can be used again.
    pub(super) fn transaction<T>(
        &self,
        last_applied: Option<LogId>,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<Result<T, StorageError>> {
        let run = |sql| self.connection.prepare_cached(sql)?.execute([]);
        run("BEGIN IMMEDIATE")?;
        let applied = (|| {
            if let Err(overwritten) = self.expected.check(&self.connection, last_applied) {
                return Ok(Err(overwritten));
            }
            // The check ignores a failed read, but SQLite may have rolled back the transaction because of
            // it. Without a new transaction, each row would be committed on its own.
            if self.connection.is_autocommit() {
                run("BEGIN IMMEDIATE")?;
            }
            let count = wal_matches_database::record_count_in_transaction(&self.connection)?;
            self.expected.allow(count);
            let result = work(&self.connection)?;
            let pages = count_pages(&self.connection)?;
            run("COMMIT")?;
            self.wal_monitor.record_database(pages);
            Ok(Ok(result))
        })();
        if !self.connection.is_autocommit() {
            // SQLite rolls back by itself after some errors, but not after all of them. A rollback
            // needs no disk space.
            run("ROLLBACK")?;
        }
        applied
    }

    /// Does one read right after a commit. The first reader after a commit must write a read mark
    /// into the shared index of the write-ahead log. Later, a full quota could block that write,
    /// and readers would wait. Right after a successful commit there is space, so the mark is
    /// written now.
    pub(super) fn prime_read_mark(&self) {
        let read = self
            .connection
            .prepare_cached("SELECT 1 FROM state_machine_meta LIMIT 1");
        // The commit is valid even if this read fails.
        let _ = read.and_then(|mut read| read.exists([]));
    }
}

/// Applies entries and sets metadata records, in the open transaction.
pub(super) fn apply_rows(
    connection: &Connection,
    entries: &[Entry],
    records: &ChangedRecords,
) -> rusqlite::Result<Vec<Effect>> {
    assert_invariant(
        !connection.is_autocommit(),
        "rows and metadata change in one transaction",
    );
    running_checksum::commit(&mut Statements::prepare(connection)?, entries, records)
}

/// The database's total number of pages, and its number of free pages.
fn count_pages(connection: &Connection) -> rusqlite::Result<(u32, u32)> {
    let count = |sql| {
        connection
            .prepare_cached(sql)?
            .query_row([], |row| row.get(0))
    };
    Ok((count("PRAGMA page_count")?, count("PRAGMA freelist_count")?))
}

/// Makes SQLite read the write-ahead log from the disk, and copy all of it at the next checkpoint.
/// The previous process may have died of a failed sync: the page cache then still holds data that
/// never reached the disk. Also, if another program has kept the database open, the log's index has
/// survived, and wrongly says that this data is already in the database.
///
/// Call this before this process opens the database. This function opens and closes files, which
/// would drop the process's locks on them.
fn discard_cached_wal(path: &Path) {
    let [log, index, _] = names::sqlite_companions(path);
    match durable::open_to_write(&index) {
        // The index could not be cleared. Another program may be writing now and may rely on the
        // index and the write-ahead log, so do not touch either.
        Ok(index) if !invalidate_index(&index).unwrap_or(false) => {}
        _ => durable::reload_page_cache(&log),
    }
}

/// Clears the header of the write-ahead log's index, so that SQLite rebuilds the index. Returns
/// `false` if another program holds a lock for writing, for checkpoints or for the rebuild.
fn invalidate_index(index: &File) -> std::io::Result<bool> {
    /// The offset and length of these three locks: <https://sqlite.org/walformat.html>.
    const LOCKS: (i64, i64) = (120, 3);
    /// Zeros for both copies of the header, which are at the start of the index.
    const NO_HEADER: [u8; 96] = [0; 96];
    if !lock::lock_range(index, F_WRLCK, LOCKS)? {
        return Ok(false);
    }
    if index.metadata()?.len() >= NO_HEADER.len() as u64 {
        index.write_all_at(&NO_HEADER, 0)?;
    }
    Ok(true)
}

/// The capacity of the writer's statement cache: its own statements and those of idempotent writes.
const STATEMENT_CACHE_CAPACITY: usize = 32;
