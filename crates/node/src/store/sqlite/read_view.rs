//! Reads the whole database in one read transaction, on a separate connection.
//!
//! While that transaction is open, the write-ahead log cannot be reset, and grows.
//!
//! A view also reads pages whose checksum is wrong, because every user of a view checks the rows against
//! the row checksum. While the view is open, no checkpoint overwrites a page that the view has read from
//! the database, and no commit overwrites a page that it has read from the write-ahead log. So the view
//! can renew the checksums of those pages without a race.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::SharedDatabase;
use super::copy::Copying;
use crate::store::backend::ReadView;
use crate::store::digest::Digesting;
use crate::store::{Fault, StorageError};
use aspen_base::fs::{durable, page_cache};
use aspen_base::model::checksum::{Coverage, RowSum};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::throttle;
use aspen_base::telemetry::Chain;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::read::SqliteReader;
use aspen_migration::sqlite::vfs::checked_pages::{self, OnMismatch};
use aspen_migration::sqlite::{self, Access, schema, vfs};

impl SharedDatabase {
    /// Runs `work` on a view, and records any corruption that it finds. If the view has met a failed
    /// page, only failed pages become unusable. Otherwise all pages do: see `failed_pages`.
    pub(super) fn with_view<T>(
        &self,
        work: impl FnOnce(&SqliteView<'_>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let passes = self.row_check.passes();
        vfs::take_failed_read();
        self.with_plain_view(|view| {
            work(view).map_err(|error| match error.fault() {
                // A stop request cuts the read short, so its error must not be taken for corruption.
                _ if self.stop.load(Ordering::Relaxed) => StorageError::Closed,
                Some(Fault::Corruption(defect)) if view.has_met_failed_page() => {
                    self.row_check.blame_failed_pages(defect);
                    error
                }
                Some(Fault::Corruption(defect)) => self.distrust_rows(&defect, passes),
                _ => error,
            })
        })
    }

    /// Runs `work` on a view, and leaves it to the caller to record corruption.
    pub(super) fn with_plain_view<T>(
        &self,
        work: impl FnOnce(&SqliteView<'_>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        // While the connection is open, no other thread may exchange the file or close a descriptor of
        // the file, which would drop SQLite's locks. The lock is taken recursively, because a write
        // within a view may need a second view to check the rows.
        let _blocks_install = self.snapshots.read();
        if self.wal_monitor.stopped() {
            return Err(StorageError::Closed);
        }
        let _copying = Copying::begin(&self.copying);
        let connection = self.connect_and_check_schema()?;
        let failed = |source| self.failed("read", source);
        let (stop, wal) = (Arc::clone(&self.stop), Arc::clone(&self.wal_monitor));
        let long = self.threshold.saturating_mul(super::THROTTLE_FACTOR);
        let on_progress = move || {
            if wal.bytes() < long {
                throttle::rest();
            }
            stop.load(Ordering::Relaxed)
        };
        checked_pages::verify_reads(&connection, c"main", OnMismatch::Record).map_err(failed)?;
        let applied_before = self.applied.read().last_applied;
        connection.execute_batch("BEGIN").map_err(failed)?;
        // The first read fixes the view: from here on, all reads see the same commit.
        sqlite::metadata(&connection).map_err(failed)?;
        self.require_same_page_layout(&connection)?;
        let reader = SqliteReader::from_transaction(connection, &self.path, on_progress);
        let reader = reader.map_err(failed)?;
        work(&SqliteView {
            reader,
            database: self,
            applied_before,
        })
    }

    /// Opens a new read connection, and fails if the schema is corrupt. The node's other connections
    /// cached the schema when they were opened, and do not notice later corruption of it.
    pub(super) fn connect_and_check_schema(&self) -> Result<Connection, StorageError> {
        let connection = sqlite::open(&self.path, Access::Read)?;
        match schema::corrupt_object(&connection) {
            Ok(None) => Ok(connection),
            Ok(Some(defect)) => Err(SourceError::wrong_rows(&self.path, defect).into()),
            Err(source) => Err(self.failed("read", source)),
        }
    }
}

pub(super) struct SqliteView<'a> {
    reader: SqliteReader,
    database: &'a SharedDatabase,
    /// The node's last applied entry just before the view was taken.
    applied_before: Option<LogId>,
}

impl ReadView for SqliteView<'_> {
    fn metadata(&self) -> Result<Metadata, StorageError> {
        let mut metadata = Metadata::new(self.reader.meta().map_err(SourceError::from)?)?;
        metadata.expiries = self.reader.expiries().map_err(SourceError::from)?;
        Ok(metadata)
    }

    fn drop_stale_cache(&self, stopped: &dyn Fn() -> bool) -> bool {
        let writer = self.database.writer.lock();
        let Some(open) = writer.as_ref() else {
            return false;
        };
        let cached = Arc::clone(&open.database);
        let direct = open.direct.clone();
        drop(writer);
        direct.is_some_and(|direct| page_cache::drop_stale(&cached, &direct, stopped))
    }

    /// A scrub visits each pair three times: twice to compare the table with its index, and once to scan.
    fn steps(&self) -> Result<u64, StorageError> {
        Ok(3 * self.reader.rows().map_err(SourceError::from)?)
    }

    fn check_structure(&self, step: &dyn Fn() -> bool) -> Result<(), StorageError> {
        match self.reader.check_in_use(step).map_err(SourceError::from)? {
            Ok(_) => Ok(()),
            Err(defect) => Err(SourceError::wrong_rows(&self.database.path, defect).into()),
        }
    }

    fn renew_page_checksums(&self, metadata: &Metadata) -> Result<(), StorageError> {
        let database = self.database;
        let mismatches = checked_pages::take_mismatches(self.reader.connection());
        if !mismatches.is_empty() {
            self.require_own_position(metadata)?;
            for (place, bytes) in &mismatches {
                let writer = database.writer.lock();
                let writer = writer.as_ref().ok_or(StorageError::Closed)?;
                checked_pages::renew(&writer.connection, *place, bytes)
                    .map_err(|source| database.failed("write", source))?;
            }
            tracing::info!(
                target: "aspen::store::sqlite",
                "Renewed the checksums of {} pages in {}, which another program may have written",
                mismatches.len(),
                database.path.display()
            );
        }
        database.trust_rows();
        Ok(())
    }

    fn scan(&self, digesting: &mut Digesting<'_>) -> Result<(), StorageError> {
        if !self.scan_sorted(digesting) {
            let scanned = self
                .reader
                .scan(&mut |key, value| digesting.pair(key, value));
            scanned.map_err(SourceError::from)?;
        }
        let mut add = |index, key: &str, record: &[u8]| digesting.idempotent(index, key, record);
        Ok(self
            .reader
            .scan_idempotency(&mut add)
            .map_err(SourceError::from)?)
    }
}

impl SqliteView<'_> {
    /// Checks the structure and the row checksum, and then renews wrong page checksums. This is a scrub
    /// without the digests, which would need the rows in key order.
    pub(super) fn check_rows_and_renew(&self) -> Result<(), StorageError> {
        let path = &self.database.path;
        durable::test_pause_point("check rows", path);
        let metadata = self.metadata()?;
        let checked = self
            .reader
            .check_in_use(&|| false)
            .map_err(SourceError::from)?;
        let mut rows = checked.map_err(|defect| SourceError::wrong_rows(path, defect))?;
        let scanned = self.reader.scan_idempotency(&mut |index, key, record| {
            rows += RowSum::idempotent(index, key, record);
            Ok(())
        });
        scanned.map_err(SourceError::from)?;
        metadata.require_checksum(path, rows)?;
        self.renew_page_checksums(&metadata)
    }

    /// Whether a page had a wrong checksum, or the disk could not read one.
    fn has_met_failed_page(&self) -> bool {
        vfs::take_failed_read()
            || !checked_pages::take_mismatches(self.reader.connection()).is_empty()
    }

    /// Fails unless the row checksum or the node's memory confirms the file's last applied entry. With a
    /// corrupt position, the file looks like one without a row checksum, and any rows would pass the
    /// check.
    fn require_own_position(&self, metadata: &Metadata) -> Result<(), StorageError> {
        // A commit and its update of `applied` happen under this lock.
        let _writer = self.database.writer.lock();
        let possible = self.applied_before..=self.database.applied.read().last_applied;
        if metadata.checksum().coverage == Coverage::Whole
            || possible.contains(&metadata.last_applied)
        {
            return Ok(());
        }
        Err(SourceError::wrong_rows(&self.database.path, "its last applied entry is wrong").into())
    }

    /// Digests the pairs by reading them in file order and sorting them. Returns false if reading in
    /// key order is faster, or if the sort fails. After a stop request, the result is incomplete.
    fn scan_sorted(&self, digesting: &mut Digesting<'_>) -> bool {
        if !self.reader.is_worth_sorting() {
            return false;
        }
        let stopped = digesting.step;
        let mut add_pair = |key: &str, value: &str| digesting.pair(key, value);
        match self.reader.scan_sorted(stopped, &mut add_pair) {
            Err(reason) if !stopped() => {
                tracing::info!(
                    target: "aspen::store::sqlite",
                    "The state machine is larger than memory, and its digest reads it in key order, \
                     which takes longer: {}",
                    Chain(&reason)
                );
                *digesting = Digesting::new(stopped);
                false
            }
            _ => true,
        }
    }
}
