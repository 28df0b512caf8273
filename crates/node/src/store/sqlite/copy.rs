//! Copies the live data of the database while it is in use: for a backup, a peer or a compaction.
//!
//! The rows go into new tables, so the copy has no free pages and no remnants of deleted values. One read
//! transaction covers all tables, and does not block the writer. But the write-ahead log cannot be reset
//! meanwhile, and grows with every write. Above a certain length, applying slows down until the copy is
//! done.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, ffi};

use super::SharedDatabase;
use super::write::apply_rows;
use crate::store::compaction::{ReadLog, Replayer};
use crate::store::{Applied, StorageError, disk_reserve, snapshot_file};
use aspen_base::fs::durable::{self, WriteBehind};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::system_resources::memory;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::vfs::checked_pages::{self, OnMismatch};
use aspen_migration::sqlite::vfs::{with_large_reads, with_large_writes};
use aspen_migration::sqlite::{self, IDEMPOTENCY, KV, META, MIGRATIONS, build, expiry, schema};

/// SQLite instructions between two checks for a stop request: about 50 rows, whatever their size.
const INSTRUCTIONS_PER_CHECK: std::ffi::c_int = 256;

impl SharedDatabase {
    /// Copies the database into the empty file `to`. Returns what was applied to the copy.
    pub(super) fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        let mut is_empty = true;
        self.on_intact_pages(|| {
            if !std::mem::take(&mut is_empty) {
                let emptied = durable::open_to_write(to).and_then(|file| file.set_len(0));
                emptied.map_err(|source| StorageError::file(to, source))?;
            }
            self.copy_once(to)
        })
    }

    fn copy_once(&self, to: &Path) -> Result<Applied, StorageError> {
        let _blocks_install = self.snapshots.read();
        if self.wal_monitor.stopped() {
            return Err(StorageError::Closed);
        }
        self.connect_and_check_schema()?;
        let pages = self.wal_monitor.pages();
        disk_reserve::require_room(to, pages.all.saturating_sub(pages.unused))?;
        let copied = (|| {
            let _copying = Copying::begin(&self.copying);
            let mut copy = sqlite::connect(to, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            build::prepare(&copy)?;
            self.watch_copy(&mut copy, to)?;
            copy_tables(&copy, &self.path)?;
            copy.close().map_err(|(_, error)| error)
        })();
        let copied = copied.map_err(|source| self.failed("copy", source));
        // SQLite copies rows and index without decoding them, so corruption in the source reaches the
        // copy. That is why a defect in the copy is reported against the source.
        let checked = copied.and_then(|()| snapshot_file::check(to, &self.stop));
        match checked {
            Ok(applied) => Ok(applied),
            Err(_) if self.stop.load(Ordering::Relaxed) => Err(StorageError::Closed),
            Err(error) => Err(match error.corruption() {
                Some(defect) => SourceError::wrong_rows(&self.path, defect).into(),
                None => error,
            }),
        }
    }

    /// Installs a progress handler on `copy`. The handler starts the writeback of the file `to` as the
    /// file grows, and interrupts the copy if the node stops.
    fn watch_copy(&self, copy: &mut Connection, to: &Path) -> rusqlite::Result<()> {
        let cached_bytes = memory::total() / 4;
        let write_behind = durable::open(to).and_then(|file| {
            let write_behind = WriteBehind::new(file.try_clone()?, cached_bytes);
            Ok((file, Mutex::new(write_behind)))
        });
        let (write_behind, stop) = (write_behind.ok(), Arc::clone(&self.stop));
        let on_progress = move || {
            if let Some((file, write_behind)) = &write_behind {
                let length = file.metadata().map_or(0, |metadata| metadata.len());
                let written = length.saturating_sub(build::DIRTY_TAIL_BYTES);
                write_behind.lock().reach(written);
            }
            stop.load(Ordering::Relaxed)
        };
        copy.progress_handler(INSTRUCTIONS_PER_CHECK, Some(on_progress))
    }

    /// Replaces the database with a copy of its live data, made in the empty file `to`: see
    /// [`compaction`](crate::store::compaction).
    pub(super) fn compact(&self, to: &Path, log: ReadLog<'_>) -> Result<(), StorageError> {
        // Refuse a database with a table that an operator has added, because the copy would lose that
        // table.
        self.on_intact_pages(|| Ok(self.pool.read(|it| Ok(schema::check(it, &self.path)))??))?;
        self.wait_until_unused()?;
        // Open the descriptor before the copy is written, or its fsync would not report an earlier
        // writeback error. Close it before the exchange, because closing it later would drop SQLite's
        // locks.
        let file = durable::open(to).map_err(|source| StorageError::file(to, source))?;
        let applied = self.write_snapshot(to)?;
        durable::fsync(&file, to)?;
        drop(file);
        let mut replayer = Replayer {
            applied,
            log,
            stop: &self.stop,
        };
        let last_applied = || self.applied.read().last_applied;
        replayer.approach(|replayer| catch_up(to, replayer, last_applied()))?;
        // Writes wait while the exchange empties the write-ahead log, so shorten that log first.
        self.checkpoint()?;
        catch_up(to, &mut replayer, last_applied())?;
        self.replace_with(to, || {
            catch_up(to, &mut replayer, last_applied())?;
            Ok(replayer.applied.clone())
        })
    }
}

/// Fills the empty tables of `copy` from the database at `source`. Into an empty table of the same
/// definition, SQLite copies rows and index without decoding or sorting them. Tables and indexes
/// that an operator has added are left out, because other nodes would refuse them. So are the
/// snapshots of a legacy node, which hold old values.
fn copy_tables(copy: &Connection, source: &Path) -> rusqlite::Result<()> {
    // An attached database would inherit the exclusive lock.
    copy.pragma_update(None, "locking_mode", "NORMAL")?;
    let source = sqlite::file_name(source);
    let source = ValueRef::Text(source.as_os_str().as_bytes());
    copy.execute("ATTACH ?1 AS source", [source])?;
    let has_page_checksums = checked_pages::verify_reads(copy, c"source", OnMismatch::Fail)?;
    copy.execute_batch("BEGIN")?;
    // The first read fixes the view: from here on, all reads see the same commit.
    let tables: Vec<String> = copy
        .prepare("SELECT name FROM source.sqlite_schema WHERE type = 'table'")?
        .query_map([], |row| row.get(0))?
        .collect::<rusqlite::Result<_>>()?;
    if tables.iter().any(|name| name == expiry::TABLE) {
        copy.execute_batch(expiry::SCHEMA)?;
    }
    for table in [KV, META, MIGRATIONS, IDEMPOTENCY, expiry::TABLE] {
        // A legacy node's file lacks the last three of these tables.
        if [KV, META].contains(&table) || tables.iter().any(|name| name == table) {
            let insert = format!("INSERT INTO main.{table} SELECT * FROM source.{table}");
            with_large_reads(|| with_large_writes(|| copy.execute_batch(&insert)))?;
        }
    }
    if !has_page_checksums {
        with_large_reads(|| require_ordered_index(copy))?;
    }
    copy.execute_batch("COMMIT; DETACH source")
}

/// Fails if the source's index of keys is out of order, which makes lookups miss keys. Checking the copy
/// cannot show this defect, because SQLite puts misplaced index entries back in order as it copies them.
fn require_ordered_index(copy: &Connection) -> rusqlite::Result<()> {
    let mut select = copy.prepare("SELECT key FROM source.state_machine_kv ORDER BY key")?;
    let mut rows = select.query([])?;
    let mut previous = String::new();
    while let Some(row) = rows.next()? {
        let key = row.get_ref(0)?.as_str()?;
        if key < previous.as_str() {
            let cause = "the index of its keys is out of order".to_owned();
            return Err(rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_CORRUPT),
                Some(cause),
            ));
        }
        key.clone_into(&mut previous);
    }
    Ok(())
}

/// Applies the entries up to `last` to the copy at `path`, and syncs the copy. Returns the bytes of the
/// entries' keys and values.
fn catch_up(
    path: &Path,
    replayer: &mut Replayer<'_>,
    last: Option<LogId>,
) -> Result<usize, StorageError> {
    let failed = |source| StorageError::sqlite("write", path, source);
    let mut copy = snapshot_file::open_exclusive(path).map_err(failed)?;
    sqlite::without_journal(&copy).map_err(failed)?;
    let bytes = replayer.catch_up(last, |entries, records| {
        let transaction = copy.transaction().map_err(failed)?;
        apply_rows(&transaction, entries, records).map_err(failed)?;
        transaction.commit().map_err(failed)
    })?;
    let wal_mode = copy.pragma_update(None, "journal_mode", "WAL");
    wal_mode.map_err(failed)?;
    copy.close().map_err(|(_, error)| failed(error))?;
    let file = durable::open(path).map_err(|source| StorageError::file(path, source))?;
    durable::fsync(&file, path)?;
    Ok(bytes)
}

/// Counts a running copy or digest in `SharedDatabase::copying`, until this guard is dropped.
pub(super) struct Copying<'a>(&'a AtomicU64);

impl<'a> Copying<'a> {
    pub(super) fn begin(copies: &'a AtomicU64) -> Self {
        copies.fetch_add(1, Ordering::Relaxed);
        Self(copies)
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
