//! Reads the whole database in one read transaction, on a separate connection.
//!
//! While that transaction is open, the write-ahead log cannot be reset, and grows.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rusqlite::Connection;

use super::SharedDatabase;
use super::copy::Copying;
use crate::format::sqlite::{self, Access, schema};
use crate::fs::page_cache;
use crate::os::throttle;
use crate::statefile::reader::sqlite::SqliteReader;
use crate::statefile::reader::{Metadata, SourceError};
use crate::storage::StorageError;
use crate::storage::digest::Digesting;
use crate::storage::engine::WholeView;
use crate::telemetry::Chain;

impl SharedDatabase {
    pub(super) fn with_view<T>(
        &self,
        work: impl FnOnce(&dyn WholeView) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        // While the connection is open, no other thread may exchange the file, or close a
        // descriptor of it: that would drop SQLite's locks.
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
        connection.execute_batch("BEGIN").map_err(failed)?;
        // The first read fixes the view: from here on, all reads see the same commit.
        sqlite::metadata(&connection).map_err(failed)?;
        let reader = SqliteReader::from_transaction(connection, &self.path, on_progress);
        let reader = reader.map_err(failed)?;
        work(&SqliteView {
            reader,
            database: self,
        })
    }

    /// The node's other connections have read the schema long ago, and do not notice its damage.
    pub(super) fn connect_and_check_schema(&self) -> Result<Connection, StorageError> {
        let connection = sqlite::open(&self.path, Access::Read)?;
        match schema::damaged_object(&connection) {
            Ok(None) => Ok(connection),
            Ok(Some(complaint)) => Err(SourceError::wrong_rows(&self.path, complaint).into()),
            Err(source) => Err(self.failed("read", source)),
        }
    }
}

struct SqliteView<'a> {
    reader: SqliteReader,
    database: &'a SharedDatabase,
}

impl WholeView for SqliteView<'_> {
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

    /// The table, the index, and both together.
    fn steps(&self) -> Result<u64, StorageError> {
        Ok(3 * self.reader.rows().map_err(SourceError::from)?)
    }

    fn check_structure(&self, step: &dyn Fn() -> bool) -> Result<(), StorageError> {
        match self.reader.check_in_use(step).map_err(SourceError::from)? {
            Ok(_) => Ok(()),
            Err(complaint) => Err(SourceError::wrong_rows(&self.database.path, complaint).into()),
        }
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
    /// Digests the pairs by reading them in file order and sorting them. Returns false if reading in
    /// key order is faster, or if the sort fails. After a stop request, the result is incomplete.
    fn scan_sorted(&self, digesting: &mut Digesting<'_>) -> bool {
        if !self.reader.is_worth_sorting() {
            return false;
        }
        let stopped = digesting.step;
        let mut add_pair = |key: &str, value: &str| digesting.pair(key, value);
        match self.reader.scan_sorted(stopped, &mut add_pair) {
            Err(why) if !stopped() => {
                tracing::info!(
                    target: "aspen::storage::sqlite::digest",
                    "The state machine is larger than memory, and its digest reads it in key order, \
                     which takes longer: {}",
                    Chain(&why)
                );
                *digesting = Digesting::new(stopped);
                false
            }
            _ => true,
        }
    }
}
