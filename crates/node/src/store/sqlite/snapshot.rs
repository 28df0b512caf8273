//! Exchanges the database for a snapshot or a compacted copy, in this order:
//!
//! 1. Copy this node's migration records into the new file, and sync that file. The database in use is
//!    not changed yet.
//! 2. Wait for running snapshots of the old database; stop checkpoints, writer and readers.
//! 3. Empty the write-ahead log into the old database: **SQLite would replay a write-ahead log
//!    that is left beside the new database**. Close the database, and remove its other files.
//! 4. Rename, sync the directory. **The commit point.** Only the file that was open is replaced. If
//!    another program has put a different file at the path, that file stays, and the node exits.
//! 5. Open the file that now has the name, and resume checkpoints, writer and readers.
//!
//! A crash is safe at any point: the write-ahead log is empty before it is removed, and the new
//! database is complete without one. Only a corrupt database can lose its write-ahead log in step 3;
//! the Raft log has those entries.
//!
//! Nothing is exchanged while another process has the database open. That process would stay on the old
//! file, and miss all later writes without an error.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::checkpoint::{Checkpointer, TRUNCATE};
use super::write::SqliteWriter;
use super::{SharedDatabase, lock_holders};
use crate::store::{Applied, StorageError, snapshot_file};
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::fs::{durable, names, open_elsewhere};
use aspen_migration::sqlite;

/// How long an exchange is retried while another program has the database open. Many programs have it
/// open only for a moment, such as a child process between `fork` and `exec`.
const EXCHANGE_TIME: Duration = Duration::from_secs(1);
/// The pause between two attempts. Reads go on during the pause, and wait during an attempt. An
/// attempt is long only if the other program is in a transaction.
const EXCHANGE_PAUSE: Duration = Duration::from_millis(50);

impl SharedDatabase {
    /// Replaces the database with the verified copy at `from`.
    pub(super) fn install(&self, from: &Path) -> Result<Applied, StorageError> {
        let applied = snapshot_file::inspect_snapshot(from)?;
        self.wait_until_unused()?;
        self.copy_migration_records(from)?;
        self.replace_with(from, || Ok(applied.clone()))?;
        // `from` is a temporary name, which may hold the old database. If the removal fails, the next
        // start removes that file.
        let _ = durable::remove(from);
        Ok(applied)
    }

    /// Fails if another process keeps the database open.
    pub(super) fn wait_until_unused(&self) -> Result<(), StorageError> {
        retry_while_used(|| self.require_no_other_user())
    }

    fn require_no_other_user(&self) -> Result<(), StorageError> {
        // The descriptor must not outlive an exchange: closing it would drop SQLite's new locks.
        let _blocks_install = self.snapshots.read();
        let file = self
            .writer
            .lock()
            .as_ref()
            .map(|it| Arc::clone(&it.database));
        lock_holders::require_no_other_user(&self.path, &*file.ok_or(StorageError::Closed)?)
    }

    /// Steps 2 to 5. `finish` runs while the writer is locked, and again on each retry. It must leave the
    /// file at `from` durable and closed, and return what that file has applied. Afterwards, `from` names
    /// the old database, if the file system can swap two names.
    pub(super) fn replace_with(
        &self,
        from: &Path,
        mut finish: impl FnMut() -> Result<Applied, StorageError>,
    ) -> Result<(), StorageError> {
        retry_while_used(|| {
            self.require_no_other_user()?;
            self.exchange_and_reopen(from, &mut finish)
        })
    }

    fn exchange_and_reopen(
        &self,
        from: &Path,
        finish: &mut dyn FnMut() -> Result<Applied, StorageError>,
    ) -> Result<(), StorageError> {
        // Dropped after the locks: closing the old file frees its blocks, which takes a while.
        let mut _retired = None;
        let _snapshots = self.snapshots.write();
        let mut checkpointer = self.checkpointer.lock();
        let mut writer = self.writer.lock();
        if writer.is_none() {
            return Err(StorageError::Closed);
        }
        let applied = finish()?;
        self.pool.pause();
        let exchanged = self.exchange(from, &mut checkpointer, &mut writer);
        if matches!(exchanged, Err(StorageError::Replaced(_))) {
            // Another program has put a file at the path. It must not be read as the state machine.
            self.pool.close();
            return exchanged.map(drop);
        }
        // After the rename, the file has the new content even if the sync fails.
        let exchanged = exchanged.and_then(|old| {
            _retired = Some(old);
            self.applied_file
                .record_complete_database(applied.last_applied);
            self.trust_rows();
            *self.applied.write() = applied;
            Ok(durable::fsync_parent(&self.path)?)
        });
        let mut reopened = if writer.is_some() {
            Ok(())
        } else {
            self.reopen(&mut checkpointer, &mut writer)
        };
        // No caller could retry the reopening, so on a full disk this loop frees the old file and waits
        // for space.
        while reopened.as_ref().is_err_and(StorageError::is_full)
            && !self.stop.load(Ordering::Relaxed)
        {
            _retired = None;
            let _ = durable::remove(from);
            std::thread::sleep(EXCHANGE_PAUSE);
            reopened = self.reopen(&mut checkpointer, &mut writer);
        }
        self.pool.resume();
        // A failed reopen is the graver error: the backend has no writer then.
        reopened.and(exchanged)
    }

    /// Replaces the migration records in the copy at `from` with this node's, and syncs the copy.
    fn copy_migration_records(&self, from: &Path) -> Result<(), StorageError> {
        let failed = |source| StorageError::sqlite("prepare the snapshot", from, source);
        let records = match self.read(migration_records) {
            // The snapshot may be the remedy for this corruption, so the installation must go on. The
            // migration records themselves may be intact, so try to read them anyway.
            Err(error) if error.corruption().is_some() => {
                self.pool.read(migration_records).unwrap_or_default()
            }
            records => records?,
        };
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

    /// Steps 3 and 4, without the last sync of the directory. Returns the old file.
    fn exchange(
        &self,
        from: &Path,
        checkpointer: &mut Option<Checkpointer>,
        writer: &mut Option<SqliteWriter>,
    ) -> Result<ExaminedFile, StorageError> {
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
        match blocked.map_err(|source| self.checkpoint_failed(source)) {
            Ok(false) => {}
            Ok(true) => return Err(self.pinned_error()),
            // A truncated database cannot be checkpointed. Go on, because the new file replaces the
            // corrupt one.
            Err(error) if error.corruption().is_some() => {}
            Err(error) => return Err(error),
        }
        *checkpointer = None;
        *writer = None;
        let old = database.try_clone().and_then(ExaminedFile::new);
        let old = old.map_err(file_error)?;
        let require_unused = || {
            if open_elsewhere::is_open_elsewhere(old.file()) {
                Err(lock_holders::in_use(&self.path, BTreeSet::new()))
            } else {
                Ok(())
            }
        };
        require_unused()?;
        for companion in names::sqlite_companions(&self.path) {
            durable::remove(&companion)?;
        }
        durable::fsync_parent(&self.path)?;
        // Another program may have opened the database during the sync.
        require_unused()?;
        if !old.replace(&self.path, from)? {
            return Err(StorageError::Replaced(self.path.clone()));
        }
        Ok(old)
    }

    fn reopen(
        &self,
        checkpointer: &mut Option<Checkpointer>,
        writer: &mut Option<SqliteWriter>,
    ) -> Result<(), StorageError> {
        let opened = SqliteWriter::open(&self.path, &self.wal_monitor)?;
        *checkpointer = Some(Checkpointer::open(&self.path, &opened)?);
        self.has_page_checksums
            .store(opened.has_page_checksums, Ordering::Relaxed);
        *writer = Some(opened);
        Ok(())
    }
}

/// Retries `work` for up to [`EXCHANGE_TIME`] while it fails because the database is locked or in use.
fn retry_while_used(
    mut work: impl FnMut() -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut deadline = None;
    loop {
        let result = work();
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + EXCHANGE_TIME);
        match result {
            Err(error) if error.locked().is_some() && Instant::now() < deadline => {
                std::thread::sleep(EXCHANGE_PAUSE);
            }
            result => return result,
        }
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
