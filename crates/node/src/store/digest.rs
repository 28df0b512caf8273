//! Computes the digests and the row checksum of a state machine, in one pass over its rows.

use std::sync::atomic::{AtomicBool, AtomicU64};

use super::StateDigests;
use aspen_base::model::checksum::RowSum;
use aspen_base::model::digest::{Digester, RowBatch};
use aspen_base::model::{expiry, idempotency};
use aspen_migration::datafile::reader::Source;
use aspen_migration::rows::metadata::Metadata;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::rows::sink::StopScan;

/// The options of a [scrub](super::StateMachine::scrub).
#[non_exhaustive]
pub struct Scrub<'a> {
    pub(crate) stop: &'a AtomicBool,
    /// Called once the view is taken. Entries that are applied later do not change the digests.
    pub(crate) on_view_taken: &'a mut dyn FnMut(),
    /// The scrub's progress: it stores the completed steps in the first element, and the total in the
    /// second.
    pub(crate) steps: &'a [AtomicU64; 2],
    /// Whether to accept rows that do not match the row checksum, and store a new row checksum for them.
    /// The file's structure must still be intact.
    pub(crate) accept: bool,
}

/// Digests the rows of one consistent view of a state machine: all pairs in key order, and all
/// idempotent writes in the order of the log.
pub(super) struct Digesting<'a> {
    /// Called for each row. The scan ends if this function returns true.
    pub(super) step: &'a dyn Fn() -> bool,
    batch: RowBatch,
    pairs: Digester,
    idempotency: Digester,
    sum: RowSum,
}

impl<'a> Digesting<'a> {
    pub(super) fn new(step: &'a dyn Fn() -> bool) -> Self {
        Self {
            step,
            batch: RowBatch::default(),
            pairs: Digester::default(),
            idempotency: Digester::default(),
            sum: RowSum::default(),
        }
    }

    pub(super) fn pair(&mut self, key: &str, value: &str) -> Result<(), StopScan> {
        self.batch.push(key.as_bytes(), value.as_bytes());
        self.pairs.drain_if_full(&mut self.batch);
        self.sum += RowSum::pair(key, value);
        StopScan::when((self.step)())
    }

    pub(super) fn idempotent(
        &mut self,
        index: u64,
        key: &str,
        record: &[u8],
    ) -> Result<(), StopScan> {
        idempotency::digest(&mut self.idempotency, index, key, record);
        self.sum += RowSum::idempotent(index, key, record);
        StopScan::when((self.step)())
    }

    /// The digests, and the pairs' and idempotent writes' share of the row checksum.
    pub(super) fn finish(mut self, metadata: &Metadata) -> (StateDigests, RowSum) {
        self.pairs.batch(&self.batch);
        let digests = StateDigests {
            last_applied: metadata.last_applied,
            pairs: self.pairs.finish(),
            idempotency: self.idempotency.finish(),
            expiry: expiry::digest(&metadata.expiries),
        };
        (digests, self.sum)
    }
}

/// Computes the digests of a file that no node has open. Also returns whether the file has a row
/// checksum, and fails if the rows do not match that checksum. Calls `on_pair` for each pair that it reads.
pub fn digest_file(
    source: &Source,
    metadata: &Metadata,
    on_pair: &dyn Fn(),
) -> Result<(StateDigests, bool), SourceError> {
    let mut digesting = Digesting::new(&|| false);
    let checked = source.checked_pairs();
    if checked.is_none() {
        source.scan(&mut |key, value| {
            on_pair();
            digesting.pair(key, value)
        })?;
    }
    let pairs = checked.map_or(digesting.sum, |(_, sum)| sum);
    source.scan_idempotency(&mut |index, key, record| digesting.idempotent(index, key, record))?;
    let has_checksum = source.require_checksum(pairs)?;
    let (mut digests, _) = digesting.finish(metadata);
    digests.pairs = checked.map_or(digests.pairs, |(digest, _)| digest);
    Ok((digests, has_checksum))
}
