//! How many records of idempotent writes (`model::idempotency`) the state machine keeps, and whether a
//! record will outlast further writes. The limits decide the replicated state, so all members need the same.

use aspen_base::model::idempotency::{self, IdempotencyRecord, MAX_RECORD_BYTES};

/// Maximum number of records. At 10,000 idempotent writes a second, the records cover the last
/// 26 seconds. That is more than twice as long as a node tries to confirm a write, so a client's
/// retry usually finds its record. With usual keys, the records take about 40 MB in a file and 60 MB
/// in memory. Unit tests have limits that they can reach.
pub(crate) const MAX_RECORDS: u64 = if cfg!(test) { 24 } else { 1 << 18 };

/// See [`idempotency::MAX_BYTES`].
pub(crate) const MAX_BYTES: u64 = if cfg!(test) {
    40 << 10
} else {
    idempotency::MAX_BYTES
};

/// Whether `oldest` must be removed once `newest` is the newest record.
pub fn evicts(newest: &IdempotencyRecord, oldest: &IdempotencyRecord) -> bool {
    newest.total_count.saturating_sub(oldest.total_count) >= max_records()
        || newest.total_bytes.saturating_sub(oldest.total_bytes) > MAX_BYTES
}

/// [`MAX_RECORDS`], unless a test gives all nodes a lower `ASPEN_TEST_MAX_RECORDS`.
fn max_records() -> u64 {
    #[cfg(debug_assertions)]
    {
        static LOWERED: std::sync::LazyLock<Option<u64>> =
            std::sync::LazyLock::new(|| std::env::var("ASPEN_TEST_MAX_RECORDS").ok()?.parse().ok());
        if let Some(lowered) = *LOWERED {
            return lowered;
        }
    }
    MAX_RECORDS
}

/// How many records fit even if all have the largest size: nearly 8,000.
fn fewest_records() -> u64 {
    max_records().min(MAX_BYTES / MAX_RECORD_BYTES)
}

/// Whether a new record is certain to still exist after `entries` further log entries.
pub(crate) fn outlasts(entries: u64) -> bool {
    entries < fewest_records()
}

/// An allowance for the writes that can enter the log between the leader's check of a write and that
/// write's own entry. It is about twice as many as a node accepts at a time.
pub(crate) fn concurrent_writes() -> u64 {
    fewest_records() / 4
}

/// The records that the leader needs to decide whether an idempotent write may enter the log. The write
/// comes with its key and with an index, `after`, which was committed before the write was first sent.
/// If an earlier attempt was applied, its entry is later than `after`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Recollection {
    /// The index of the last applied entry.
    pub(crate) applied: u64,
    /// The record of the write's own idempotency key, with the index of the entry that made it.
    pub(crate) own: Option<(u64, IdempotencyRecord)>,
    /// The oldest record whose entry is later than `after`.
    pub(crate) first_after: Option<IdempotencyRecord>,
    /// The newest of all records.
    pub(crate) newest: Option<IdempotencyRecord>,
}

impl Recollection {
    /// Whether all records later than `after` are certain to still exist after `entries` further log
    /// entries. `entries` must be at least 1, so that the answer is also false if some of these records
    /// are evicted already: `first_after` is then the oldest record of a full table, and the next to be
    /// evicted.
    pub(crate) fn outlasts(&self, entries: u64) -> bool {
        let (Some(first), Some(newest)) = (&self.first_after, &self.newest) else {
            return outlasts(entries);
        };
        let bytes = entries.saturating_mul(MAX_RECORD_BYTES);
        let last = IdempotencyRecord {
            total_count: newest.total_count.saturating_add(entries),
            total_bytes: newest.total_bytes.saturating_add(bytes),
            ..newest.clone()
        };
        !evicts(&last, first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aspen_base::model::idempotency::RecordedOutcome;

    #[test]
    fn the_oldest_record_is_evicted_when_count_or_size_exceeds_its_limit() {
        let first = IdempotencyRecord::after(None, "k", 0, RecordedOutcome::Applied { deleted: 0 });
        assert_eq!((first.total_count, first.total_bytes), (1, 65));
        let nth = |total_count, total_bytes| IdempotencyRecord {
            total_count,
            total_bytes,
            ..first.clone()
        };
        assert!(!evicts(&nth(MAX_RECORDS, 65), &first));
        assert!(evicts(&nth(MAX_RECORDS + 1, 65), &first));
        assert!(!evicts(&nth(2, 65 + MAX_BYTES), &first));
        assert!(evicts(&nth(2, 66 + MAX_BYTES), &first));
    }
}
