//! Digests of what a state machine holds, computed row by row.

use std::sync::atomic::{AtomicBool, Ordering};

use super::StateDigests;
use crate::format::digest::{Digester, RowBatch};
use crate::format::expiry::{self, Expiries};
use crate::format::idempotency;
use crate::format::raft_metadata::LogId;
use crate::statefile::reader::StopScan;

/// The number of rows between two checks of the stop flags. This many small rows take about a
/// millisecond.
const ROWS_PER_STOP_CHECK: u64 = 1000;

/// Digests the rows of one consistent view of a state machine: all pairs in key order, and all
/// idempotent writes in the order of the log.
pub(super) struct Digesting<'a> {
    /// The stop flags of the caller and of the engine. Either one ends the scan.
    stops: [&'a AtomicBool; 2],
    rows: u64,
    batch: RowBatch,
    pairs: Digester,
    idempotency: Digester,
}

impl<'a> Digesting<'a> {
    pub(super) fn new(stops: [&'a AtomicBool; 2]) -> Self {
        Self {
            stops,
            rows: 0,
            batch: RowBatch::default(),
            pairs: Digester::default(),
            idempotency: Digester::default(),
        }
    }

    /// Adds the next pair. An error means that a stop flag is set.
    pub(super) fn pair(&mut self, key: &str, value: &str) -> Result<(), StopScan> {
        self.batch.push(key.as_bytes(), value.as_bytes());
        self.pairs.drain_if_full(&mut self.batch);
        self.count_row_and_check_stop()
    }

    /// Adds the next idempotent write. An error means that a stop flag is set.
    pub(super) fn idempotent(
        &mut self,
        index: u64,
        key: &str,
        record: &[u8],
    ) -> Result<(), StopScan> {
        idempotency::digest(&mut self.idempotency, index, key, record);
        self.count_row_and_check_stop()
    }

    fn count_row_and_check_stop(&mut self) -> Result<(), StopScan> {
        self.rows += 1;
        StopScan::when(self.rows.is_multiple_of(ROWS_PER_STOP_CHECK) && self.stopped())
    }

    /// Whether a stop flag is set. If so, the scan may have ended early, and the digests are
    /// invalid.
    pub(super) fn stopped(&self) -> bool {
        self.stops.iter().any(|stop| stop.load(Ordering::Relaxed))
    }

    pub(super) fn finish(
        mut self,
        last_applied: Option<LogId>,
        expiries: &Expiries,
    ) -> StateDigests {
        self.pairs.batch(&self.batch);
        StateDigests {
            last_applied,
            pairs: self.pairs.finish(),
            idempotency: self.idempotency.finish(),
            expiry: expiry::digest(expiries),
        }
    }
}
