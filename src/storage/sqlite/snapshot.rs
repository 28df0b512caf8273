//! Copying the database while it is in use, and exchanging it for a copy.
//!
//! SQLite's backup interface makes the copy, from a connection that holds a read transaction from
//! the first page to the last. So all pages belong to one commit, and the copy never has to
//! restart. Writers are not blocked. But the write-ahead log cannot be reset meanwhile, and grows
//! with every write. Above a certain length, applying slows down until the copy is done.
//!
//! Exchanging, in this order:
//!
//! 1. Check the new file, carry over the record of the migration, sync it. The database in use is
//!    not changed yet.
//! 2. Wait for running snapshots of the old database; stop checkpoints, writer and readers.
//! 3. Empty the write-ahead log into the old database: **SQLite would replay a write-ahead log
//!    that is left beside the new database**. Close the database. Remove the write-ahead log and
//!    its index, which still exist if another process (a `sqlite3` shell) has the database open.
//! 4. Rename, sync the directory. **The commit point.** Only the file that was open is replaced: if
//!    another program has put one in its place, that one stays, and the node ends.
//! 5. Open the file that now has the name, and resume checkpoints, writer and readers.
//!
//! A crash is safe at any point: the write-ahead log is empty before it is removed, and the new
//! database is complete without one. A process that has the old database open continues with the
//! old file only: SQLite notices that its file has moved, and deletes no write-ahead log.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rusqlite::Connection;
use rusqlite::backup::{Backup, StepResult};

use super::checkpoint::{Checkpointer, TRUNCATE};
use super::write::SqliteWriter;
use super::{SharedDatabase, read_applied};
use crate::format::sqlite::{self, Access, schema};
use crate::fs::durable::{self, WriteBehind};
use crate::fs::same_file::ExaminedFile;
use crate::fs::sqlite_vfs::{with_large_reads, with_large_writes};
use crate::fs::{names, other_writers};
use crate::storage::{Applied, StorageError, snapshot_file};
use crate::system_resources::memory;

/// How long an exchange is tried while another program has the database open. Many have it only for
/// a moment, such as a child process between `fork` and `exec`.
const EXCHANGE_TIME: Duration = Duration::from_secs(1);
/// The pause between two attempts. Reads go on during the pause, and wait during an attempt. An
/// attempt is long only if the other program is in a transaction.
const EXCHANGE_PAUSE: Duration = Duration::from_millis(50);

/// The bytes that are copied between two checks for a stop request.
const STEP_BYTES: u64 = 2 << 20;

impl SharedDatabase {
    /// Copies the database into the empty file `to`. Returns what was applied to the copy.
    pub(super) fn write_snapshot(&self, to: &Path) -> Result<Applied, StorageError> {
        let _blocks_install = self.snapshots.read();
        if self.wal_monitor.stopped() {
            return Err(StorageError::Closed);
        }
        let _copying = Copying::begin(&self.copying);
        let source = sqlite::open(&self.path, Access::Read)?;
        let failed = |source| self.failed("copy", source);
        source.execute_batch("BEGIN").map_err(failed)?;
        // The first read fixes the view: from here on, all reads see the same commit.
        let applied = read_applied(&source).map_err(failed)??;
        let cached_bytes = memory::total() / 4;
        let mut write_behind = durable::open(to)
            .ok()
            .map(|to| WriteBehind::new(to, cached_bytes));
        let mut target = snapshot_file::open_exclusive(to).map_err(failed)?;
        sqlite::without_journal(&target).map_err(failed)?;
        with_large_reads(|| self.copy_pages(&source, &mut target, write_behind.as_mut()))?;
        // Other nodes would refuse a copy with an index that an operator has created on this node.
        schema::strip(&target).map_err(failed)?;
        target.close().map_err(|(_, error)| failed(error))?;
        snapshot_file::disable_wal(to)?;
        Ok(applied)
    }

    fn copy_pages(
        &self,
        source: &Connection,
        target: &mut Connection,
        mut write_behind: Option<&mut WriteBehind>,
    ) -> Result<(), StorageError> {
        let failed = |source| self.failed("copy", source);
        let page_bytes = self.wal_monitor.page_bytes().max(512);
        let pages = i32::try_from(STEP_BYTES / page_bytes).unwrap_or(1).max(1);
        let backup = Backup::new(source, target).map_err(failed)?;
        loop {
            let step = match backup.progress().remaining > pages {
                true => with_large_writes(|| backup.step(pages)),
                // This step may be the last, which commits.
                false => backup.step(pages),
            };
            // A step can also report `Busy` or `Locked`. That is not expected here: the source
            // already holds its read transaction, and no other connection uses the target.
            if matches!(step.map_err(failed)?, StepResult::Done) {
                return Ok(());
            }
            if self.wal_monitor.stopped() {
                return Err(StorageError::Closed);
            }
            if let Some(write_behind) = &mut write_behind {
                let progress = backup.progress();
                let copied = u64::try_from(progress.pagecount - progress.remaining).unwrap_or(0);
                // The last step's pages may still be in SQLite's cache.
                write_behind.reach((copied * page_bytes).saturating_sub(STEP_BYTES));
            }
        }
    }

    /// Replaces the database with the copy at `from`.
    pub(super) fn install(&self, from: &Path) -> Result<Applied, StorageError> {
        let (source, metadata) = snapshot_file::check(from, &self.stop)?;
        drop(source);
        let applied = Applied::from(&metadata);
        self.copy_migration_records(from)?;
        let deadline = Instant::now() + EXCHANGE_TIME;
        loop {
            match self.exchange_and_reopen(from, &applied) {
                Err(StorageError::Pinned { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(EXCHANGE_PAUSE);
                }
                result => return result.map(|()| applied),
            }
        }
    }

    /// Steps 2 to 5. `applied` describes the copy at `from`.
    fn exchange_and_reopen(&self, from: &Path, applied: &Applied) -> Result<(), StorageError> {
        let _snapshots = self.snapshots.write();
        let mut checkpointer = self.checkpointer.lock();
        let mut writer = self.writer.lock();
        if writer.is_none() {
            return Err(StorageError::Closed);
        }
        self.pool.pause();
        let exchanged = self.exchange(from, &mut checkpointer, &mut writer);
        if matches!(exchanged, Err(StorageError::Replaced(_))) {
            // Another program has put a file at the path. It must not be read as the state machine.
            self.pool.close();
            return exchanged;
        }
        // After the rename, the file has the new content even if the sync fails.
        let exchanged = exchanged.and_then(|()| {
            *self.applied.write() = applied.clone();
            Ok(durable::fsync_parent(&self.path)?)
        });
        let reopened = match writer.is_some() {
            true => Ok(()),
            false => self.reopen(&mut checkpointer, &mut writer),
        };
        self.pool.resume();
        // A failed reopen is the graver error: the engine has no writer then.
        reopened.and(exchanged)
    }

    /// Replaces the migration records in the copy at `from` with this node's, and syncs the copy.
    fn copy_migration_records(&self, from: &Path) -> Result<(), StorageError> {
        let failed = |source| StorageError::sqlite("prepare the snapshot", from, source);
        let records = self.pool.read(migration_records)?;
        let written = (|| {
            let mut connection = snapshot_file::open_exclusive(from)?;
            // No rollback journal on disk is needed: after a crash, this file is never read again.
            connection.pragma_update(None, "journal_mode", "MEMORY")?;
            let transaction = connection.transaction()?;
            transaction.execute_batch(sqlite::MIGRATIONS_SCHEMA)?;
            transaction.execute("DELETE FROM aspen_migrations", [])?;
            for record in &records {
                let [id, completed_at, fingerprint, text] = record;
                transaction.execute(
                    "INSERT INTO aspen_migrations VALUES (?1, ?2, ?3, ?4)",
                    (id, completed_at, fingerprint, text),
                )?;
            }
            transaction.commit()?;
            connection.pragma_update(None, "journal_mode", "WAL")?;
            connection.close().map_err(|(_, error)| error)
        })();
        written.map_err(failed)?;
        let file = durable::open(from).map_err(|source| StorageError::file(from, source))?;
        Ok(durable::fsync(&file, from)?)
    }

    /// Steps 3 and 4, without the last sync of the directory.
    fn exchange(
        &self,
        from: &Path,
        checkpointer: &mut Option<Checkpointer>,
        writer: &mut Option<SqliteWriter>,
    ) -> Result<(), StorageError> {
        let Some(old) = writer.as_ref() else {
            return Err(StorageError::Closed);
        };
        let file_error = |source| StorageError::file(&self.path, source);
        let database = Arc::clone(&old.database);
        if !durable::is_name_of(&self.path, &database).map_err(file_error)? {
            return Err(StorageError::Replaced(self.path.clone()));
        }
        let blocked = old
            .connection
            .query_row(TRUNCATE, [], |row| row.get::<_, bool>(0));
        if blocked.map_err(|source| self.checkpoint_failed(source))? {
            return Err(self.pinned_error());
        }
        *checkpointer = None;
        *writer = None;
        // This opens another descriptor, but no connection is left that could lose its locks.
        let old = database.try_clone().and_then(ExaminedFile::new);
        let old = old.map_err(file_error)?;
        // Another program may have the old database open. After its first read, that program also
        // has the old write-ahead log and index open, and keeps using these: that is harmless. If
        // it has not read yet, it would later open the new write-ahead log and index by name, and
        // checkpoint their content into the old file. So refuse the exchange in that case.
        let [_, index, _] = names::sqlite_companions(&self.path);
        let is_open_elsewhere =
            |path| durable::open(path).is_ok_and(|file| other_writers::is_written_elsewhere(&file));
        if is_open_elsewhere(&self.path) && !is_open_elsewhere(&index) {
            return Err(self.pinned_error());
        }
        for companion in names::sqlite_companions(&self.path) {
            durable::remove(&companion)?;
        }
        durable::fsync_parent(&self.path)?;
        if !old.replace_and_unlink(&self.path, from)? {
            return Err(StorageError::Replaced(self.path.clone()));
        }
        Ok(())
    }

    fn reopen(
        &self,
        checkpointer: &mut Option<Checkpointer>,
        writer: &mut Option<SqliteWriter>,
    ) -> Result<(), StorageError> {
        let opened = SqliteWriter::open(&self.path, &self.wal_monitor)?;
        *checkpointer = Some(Checkpointer::open(&self.path, &opened)?);
        *writer = Some(opened);
        Ok(())
    }
}

/// Counts a running snapshot or digest in `SharedDatabase::copying`, until this guard is dropped.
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

/// All rows of `aspen_migrations`; none if the table is missing, as in a file of a legacy node.
fn migration_records(connection: &Connection) -> rusqlite::Result<Vec<[String; 4]>> {
    if !sqlite::has_table(connection, sqlite::MIGRATIONS)? {
        return Ok(Vec::new());
    }
    let mut select = connection
        .prepare("SELECT id, completed_at, source_fingerprint, record FROM aspen_migrations")?;
    let rows = select.query_map([], |row| {
        Ok([row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?])
    })?;
    rows.collect()
}
