//! The records of idempotent writes. For each idempotency key, a record identifies the request, the
//! log entry that applied it, and its outcome.
//!
//! The records are part of the replicated state. Only log entries change them, never a clock, so
//! that every node answers a retry in the same way. Their number and their total size are limited.
//! When a new idempotent write exceeds a limit, the oldest records are removed; nothing else
//! removes any. Each record stores the number and the bytes of all records that were ever made, up
//! to itself. So the current number and size follow from the newest and the oldest record alone.
//!
//! The encoding is [`raft_metadata`]'s; variants are only ever appended. The node looks keys up and
//! remembers them in `store::apply`, and `store::eviction` has the limits.

use serde::{Deserialize, Serialize};

use super::digest::Digester;
use super::entry::{MAX_CONFLICT_VALUE_BYTES, Outcome, UnmetCondition};
use super::limits::{MAX_IDEMPOTENCY_KEY_BYTES, MAX_KEY_BYTES};
use super::raft_metadata::{self, RecordError};

/// Maximum total bytes of all records except the oldest one. This bounds memory and snapshots even
/// if all records are conflicts with the longest values: 15,000 of these fit.
pub const MAX_BYTES: u64 = 64 << 20;

/// Bytes that are counted for a record in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The largest record is that of an unmet condition.
pub const MAX_RECORD_BYTES: u64 =
    (RECORD_OVERHEAD_BYTES + MAX_IDEMPOTENCY_KEY_BYTES + MAX_KEY_BYTES + MAX_CONFLICT_VALUE_BYTES)
        as u64;

/// The record of one idempotent write, without its key and the index of its entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    /// Identifies the request; see [`Idempotent`](super::entry::Idempotent).
    pub fingerprint: u128,
    /// How many idempotent writes there have been, this one included.
    pub total_count: u64,
    /// Total bytes of the records of all these writes, including the records that were evicted.
    pub total_bytes: u64,
    /// The outcome of the write.
    pub result: RecordedOutcome,
}

/// The outcome of an idempotent write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordedOutcome {
    /// As [`Outcome::Done`].
    Applied {
        /// Number of keys that existed and were removed.
        deleted: u64,
    },
    /// As [`Outcome::Conflict`].
    Conflict {
        /// The value that the key had.
        current: Option<String>,
    },
    /// As [`Outcome::LargeConflict`].
    LargeConflict,
    /// As [`Outcome::Unmet`].
    Unmet(UnmetCondition),
}

impl IdempotencyRecord {
    /// The record of a new write. `newest` is the newest record before it.
    #[must_use]
    pub fn after(
        newest: Option<&Self>,
        key: &str,
        fingerprint: u128,
        result: RecordedOutcome,
    ) -> Self {
        let value_bytes = match &result {
            RecordedOutcome::Conflict {
                current: Some(value),
            } => value.len(),
            RecordedOutcome::Unmet(it) => it.key.len() + it.current.as_deref().map_or(0, str::len),
            _ => 0,
        };
        let bytes = (RECORD_OVERHEAD_BYTES + key.len() + value_bytes) as u64;
        let (total_count, total_bytes) =
            newest.map_or((0, 0), |newest| (newest.total_count, newest.total_bytes));
        Self {
            fingerprint,
            total_count: total_count.saturating_add(1),
            total_bytes: total_bytes.saturating_add(bytes),
            result,
        }
    }

    /// The outcome of a later request with this record's key. `index` is that of the record's entry.
    pub fn replay(self, index: u64, fingerprint: u128) -> Outcome {
        match self.result {
            _ if self.fingerprint != fingerprint => Outcome::KeyReused,
            RecordedOutcome::Applied { deleted } => Outcome::ReplayedDone { index, deleted },
            RecordedOutcome::Conflict { current } => Outcome::ReplayedConflict { index, current },
            RecordedOutcome::LargeConflict => Outcome::ReplayedLargeConflict { index },
            RecordedOutcome::Unmet(condition) => Outcome::ReplayedUnmet { index, condition },
        }
    }

    /// Encodes the record.
    ///
    /// # Errors
    /// Never in practice, though bincode's functions can fail.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        raft_metadata::encode("idempotent write", self)
    }

    /// Reads a record.
    ///
    /// # Errors
    /// When the bytes are not exactly one record.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        raft_metadata::decode("idempotent write", bytes)
    }
}

impl From<&Outcome> for RecordedOutcome {
    fn from(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Done { deleted } => Self::Applied { deleted: *deleted },
            Outcome::Conflict { current } => Self::Conflict {
                current: current.clone(),
            },
            Outcome::LargeConflict => Self::LargeConflict,
            Outcome::Unmet(condition) => Self::Unmet(condition.clone()),
            // Cannot happen: a plain change is not replayed.
            Outcome::ReplayedDone { .. }
            | Outcome::ReplayedConflict { .. }
            | Outcome::ReplayedLargeConflict { .. }
            | Outcome::ReplayedUnmet { .. }
            | Outcome::KeyReused => Self::Applied { deleted: 0 },
        }
    }
}

/// Adds the record of one idempotent write to `digester`. `index` is the index of its entry, and
/// records must be added in that order.
pub fn digest(digester: &mut Digester, index: u64, key: &str, record: &[u8]) {
    digester.row(key.as_bytes(), &[&index.to_le_bytes(), record].concat());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn record(result: RecordedOutcome) -> IdempotencyRecord {
        IdempotencyRecord {
            fingerprint: 7,
            total_count: 2,
            total_bytes: 300,
            result,
        }
    }

    #[test]
    fn the_encoding_of_every_record_is_stable() {
        let head = [
            &7_u128.to_le_bytes()[..],
            &2_u64.to_le_bytes(),
            &300_u64.to_le_bytes(),
        ]
        .concat();
        let one = 1_u64.to_le_bytes();
        for (result, tail) in [
            (
                RecordedOutcome::Applied { deleted: 1 },
                [&[0; 4][..], &one].concat(),
            ),
            (
                RecordedOutcome::Conflict {
                    current: Some("v".into()),
                },
                [&[1, 0, 0, 0, 1][..], &one, b"v"].concat(),
            ),
            (
                RecordedOutcome::Conflict { current: None },
                vec![1, 0, 0, 0, 0],
            ),
            (RecordedOutcome::LargeConflict, vec![2, 0, 0, 0]),
            (
                RecordedOutcome::Unmet(UnmetCondition::new("k".into(), None)),
                [&[3, 0, 0, 0][..], &one, b"k", &[0, 0]].concat(),
            ),
        ] {
            let bytes = [&head[..], &tail].concat();
            let record = record(result);
            assert_eq!(record.encode().unwrap(), bytes);
            assert_eq!(IdempotencyRecord::decode(&bytes).unwrap(), record);
            for length in 0..bytes.len() {
                assert!(
                    IdempotencyRecord::decode(&bytes[..length]).is_err(),
                    "{length} bytes"
                );
            }
        }
    }

    #[test]
    fn a_value_is_remembered_up_to_its_limit() {
        let found = |bytes: usize| Outcome::of_conflict(Some("v".repeat(bytes)));
        let kept = RecordedOutcome::from(&found(MAX_CONFLICT_VALUE_BYTES));
        assert!(matches!(
            kept,
            RecordedOutcome::Conflict { current: Some(_) }
        ));
        let long = RecordedOutcome::from(&found(MAX_CONFLICT_VALUE_BYTES + 1));
        assert_eq!(long, RecordedOutcome::LargeConflict);
    }
}
