//! Computes the digests of the database in one read transaction, on a separate connection.
//!
//! While that transaction is open, the write-ahead log cannot be reset, and grows. So the
//! transaction only reads the rows once, and ends after the last row.

use std::sync::atomic::{AtomicBool, Ordering};

use super::copy::Copying;
use super::{SharedDatabase, read_applied};
use crate::format::sqlite::{self, Access};
use crate::statefile::reader::SourceError;
use crate::statefile::reader::sqlite::SqliteReader;
use crate::storage::digest::Digesting;
use crate::storage::{StateDigests, StorageError};
use crate::telemetry::Chain;

impl SharedDatabase {
    pub(super) fn digest(
        &self,
        stop: &AtomicBool,
        on_view_taken: &mut dyn FnMut(),
    ) -> Result<StateDigests, StorageError> {
        // While the connection is open, no other thread may exchange the file, or close a
        // descriptor of it: that would drop SQLite's locks.
        let _blocks_install = self.snapshots.read();
        if self.wal_monitor.stopped() {
            return Err(StorageError::Closed);
        }
        let _copying = Copying::begin(&self.copying);
        let connection = sqlite::open(&self.path, Access::Read)?;
        let failed = |source| self.failed("read", source);
        connection.execute_batch("BEGIN").map_err(failed)?;
        // The first read fixes the view: from here on, all reads see the same commit.
        let applied = read_applied(&connection).map_err(failed)??;
        on_view_taken();
        let reader = SqliteReader::from_transaction(connection, &self.path);
        let digesting = digest_rows(&reader, [stop, &self.stop])?;
        match digesting.stopped() {
            true => Err(StorageError::Closed),
            false => Ok(digesting.finish(
                applied.last_applied,
                &reader.expiries().map_err(SourceError::from)?,
            )),
        }
    }
}

fn digest_rows<'a>(
    reader: &SqliteReader,
    stops: [&'a AtomicBool; 2],
) -> Result<Digesting<'a>, SourceError> {
    let mut digesting = Digesting::new(stops);
    match digest_sorted_pairs(reader, stops) {
        Some(sorted) => digesting = sorted,
        None => reader.scan(&mut |key, value| digesting.pair(key, value))?,
    }
    reader.scan_idempotency(&mut |index, key, record| digesting.idempotent(index, key, record))?;
    Ok(digesting)
}

/// Digests the pairs by reading them in file order and sorting them. Returns `None` if reading in
/// key order is faster, or if the sort fails. After a stop request, the result is incomplete.
fn digest_sorted_pairs<'a>(
    reader: &SqliteReader,
    stops: [&'a AtomicBool; 2],
) -> Option<Digesting<'a>> {
    if !reader.is_worth_sorting() {
        return None;
    }
    let mut digesting = Digesting::new(stops);
    let stopped = || stops.iter().any(|stop| stop.load(Ordering::Relaxed));
    let mut add_pair = |key: &str, value: &str| digesting.pair(key, value);
    match reader.scan_sorted(&stopped, &mut add_pair) {
        Err(why) if !stopped() => {
            tracing::info!(
                target: "aspen::storage::sqlite::digest",
                "The state machine is larger than memory, and its digest reads it in key order, \
                 which takes longer: {}",
                Chain(&why)
            );
            None
        }
        _ => Some(digesting),
    }
}
