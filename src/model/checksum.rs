//! The running checksum of a state machine: the sum of one hash for each row.
//!
//! A sum does not depend on the order of the rows, so a transaction updates it from the rows that it
//! changes alone. It is stored with the position that it is valid for. A program that does not know
//! the record moves the position of the file and leaves the record behind, which is not corruption.
//! `docs/internals/formats.md` has the encoding.

use std::ops::{Add, AddAssign, Sub, SubAssign};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::expiry::Expiry;
use super::raft_metadata::{CLUSTER, FEATURE_LEVEL, LAST_MEMBERSHIP, LogId};

/// The name of the record in the metadata.
pub(crate) const CHECKSUM: &str = "aspen_checksum";
/// The only mismatch that an operator's edit can cause. Other releases match these words.
pub(crate) const WRONG_ROWS: &str = "its rows do not match their checksum";

/// The hashes of some rows, added modulo 2^128.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowSum(u128);

impl RowSum {
    fn of(table: u64, key: impl AsRef<[u8]>, value: &[u8]) -> Self {
        let seed = xxh3_64_with_seed(key.as_ref(), table);
        Self(xxh3_128_with_seed(value, seed))
    }

    pub(crate) fn pair(key: &str, value: &str) -> Self {
        Self::pair_of_bytes(key.as_bytes(), value.as_bytes())
    }

    pub(crate) fn pair_of_bytes(key: &[u8], value: &[u8]) -> Self {
        Self::of(1, key, value)
    }

    pub(crate) fn expiry(key: &str, (index, ttl): Expiry) -> Self {
        let value = u128::from(index) | (u128::from(ttl) << 64);
        Self::of(2, key, &value.to_le_bytes())
    }

    pub(crate) fn idempotent(index: u64, key: &str, record: &[u8]) -> Self {
        Self::of(3, key, &[&index.to_le_bytes(), record].concat())
    }

    /// Whether the sum covers this metadata record. The last applied entry is its position instead.
    pub(crate) fn covers(name: &str) -> bool {
        [LAST_MEMBERSHIP, CLUSTER, FEATURE_LEVEL].contains(&name)
    }

    pub(crate) fn record(name: &str, record: &[u8]) -> Self {
        if Self::covers(name) {
            Self::of(4, name, record)
        } else {
            Self::default()
        }
    }
}

impl Add for RowSum {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.wrapping_add(other.0))
    }
}

impl Sub for RowSum {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0.wrapping_sub(other.0))
    }
}

impl AddAssign for RowSum {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for RowSum {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

/// What a [`RowChecksum`] is the sum of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// Only the changes since the file had no checksum. A scrub adds the rest.
    Changes = 0,
    /// All rows.
    Whole = 1,
    /// The record or the file's position was corrupt. This stays until the rows are accepted.
    Broken = 2,
}

/// The checksum of a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowChecksum {
    pub(crate) position: Option<LogId>,
    pub(crate) sum: RowSum,
    pub(crate) coverage: Coverage,
}

impl RowChecksum {
    pub(crate) fn whole(position: Option<LogId>, sum: RowSum) -> Self {
        let coverage = Coverage::Whole;
        Self {
            position,
            sum,
            coverage,
        }
    }

    /// What `record` means for a file whose last applied entry is `position`.
    pub(crate) fn of(record: Option<&[u8]>, position: Option<LogId>) -> Self {
        // No program takes a file back within the term of one leader.
        let went_back = |stored: Option<LogId>| {
            stored.zip(position).is_some_and(|(was, is)| {
                (was.term, was.node_id) == (is.term, is.node_id) && is.index < was.index
            })
        };
        let coverage = match record.map(Self::decode) {
            Some(Some(stored)) if stored.position == position => return stored,
            Some(Some(stored)) if went_back(stored.position) => Coverage::Broken,
            Some(None) => Coverage::Broken,
            Some(Some(_)) | None => Coverage::Changes,
        };
        Self {
            coverage,
            ..Self::whole(position, RowSum::default())
        }
    }

    /// The last entry that a program which keeps the checksum has applied to the file of `record`.
    pub(crate) fn position_in(record: &[u8]) -> Option<LogId> {
        Self::decode(record)?.position
    }

    /// What is wrong with a file whose rows add up to `found`, if anything is known to be.
    pub(crate) fn mismatch(&self, found: RowSum) -> Option<&'static str> {
        match self.coverage {
            Coverage::Whole if self.sum != found => Some(WRONG_ROWS),
            Coverage::Broken => Some("its checksum or its last applied entry has changed"),
            Coverage::Whole | Coverage::Changes => None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.coverage as u8];
        bytes.extend(self.sum.0.to_le_bytes());
        if let Some(id) = self.position {
            bytes.extend(
                [id.term, id.node_id, id.index]
                    .map(u64::to_le_bytes)
                    .concat(),
            );
        }
        let hash = xxh3_64(&bytes);
        bytes.extend(hash.to_le_bytes());
        bytes
    }

    fn decode(record: &[u8]) -> Option<Self> {
        let (bytes, hash) = record.split_last_chunk()?;
        let (coverage, rest) = bytes.split_first()?;
        let (sum, position) = rest.split_first_chunk()?;
        let position = match position.as_chunks::<8>() {
            ([], []) => None,
            ([term, node_id, index], []) => Some(LogId {
                term: u64::from_le_bytes(*term),
                node_id: u64::from_le_bytes(*node_id),
                index: u64::from_le_bytes(*index),
            }),
            _ => return None,
        };
        let all = [Coverage::Changes, Coverage::Whole, Coverage::Broken];
        (xxh3_64(bytes) == u64::from_le_bytes(*hash)).then_some(Self {
            position,
            sum: RowSum(u128::from_le_bytes(*sum)),
            coverage: *all.get(usize::from(*coverage))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_counts_at_its_position_and_no_flipped_bit_passes_for_a_stale_record() {
        let at = |term, index| Some(LogId::of(term, 1, index));
        let stored = RowChecksum::whole(at(3, 7), RowSum::pair("key", "value"));
        let record = stored.encode();
        let coverage = |record: &[u8], position| RowChecksum::of(Some(record), position).coverage;
        assert_eq!(RowChecksum::of(Some(&record), at(3, 7)), stored);
        assert_eq!(coverage(&record, at(3, 8)), Coverage::Changes);
        assert_eq!(coverage(&record, at(4, 2)), Coverage::Changes);
        assert_eq!(coverage(&record, at(3, 6)), Coverage::Broken);
        for bit in 0..record.len() * 8 {
            let mut flipped = record.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(coverage(&flipped, at(3, 7)), Coverage::Broken);
        }
    }

    #[test]
    fn the_hashes_are_pinned_because_files_hold_their_sum() {
        let sum = RowSum::pair("key", "value")
            + RowSum::expiry("key", (7, 60))
            + RowSum::idempotent(7, "once", b"record")
            + RowSum::record(CLUSTER, b"id");
        assert_eq!(
            format!("{:032x}", sum.0),
            "9d1a4f9514fafd28b9b234ff304ccd7c"
        );
    }
}
