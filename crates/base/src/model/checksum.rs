//! The row checksum of a state machine: the sum of one hash for each row.
//!
//! A sum does not depend on the order of the rows, so a transaction can update it from just the rows
//! that it changes. The checksum is stored together with the last applied entry for which it is valid,
//! its *position*. A program that does not know this record, such as a legacy node, applies entries
//! without updating it. The two positions then differ, which means that the checksum is outdated, not
//! that the file is corrupt. `docs/internals/formats.md` has the encoding.
//!
//! If a file has no valid checksum, a scrub computes a new one from the rows as they are. On SQLite, a value
//! that was corrupted before then is found only when members compare their data.

use std::ops::{Add, AddAssign, Sub, SubAssign};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::expiry::Expiry;
use super::raft_metadata::{CLUSTER, FEATURE_LEVEL, LAST_MEMBERSHIP, LogId};

/// Key of the row checksum in the state machine's metadata table.
pub const CHECKSUM: &str = "aspen_checksum";
/// The defect that is reported if the rows do not add up to the checksum. It is the only mismatch that
/// an operator's manual edit can cause. Do not reword it: `aspenctl`, also of other releases, looks for
/// this text in a node's recorded cause of corruption.
pub const WRONG_ROWS: &str = "its rows do not match their checksum";

/// The hashes of some rows, added modulo 2^128.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowSum(u128);

impl RowSum {
    /// The hash of one row. `table` numbers the kind of row, so that equal bytes in different tables
    /// hash differently.
    fn of(table: u64, key: impl AsRef<[u8]>, value: &[u8]) -> Self {
        let seed = xxh3_64_with_seed(key.as_ref(), table);
        Self(xxh3_128_with_seed(value, seed))
    }

    pub fn pair(key: &str, value: &str) -> Self {
        Self::pair_of_bytes(key.as_bytes(), value.as_bytes())
    }

    pub fn pair_of_bytes(key: &[u8], value: &[u8]) -> Self {
        Self::of(1, key, value)
    }

    pub fn expiry(key: &str, (index, ttl): Expiry) -> Self {
        let value = u128::from(index) | (u128::from(ttl) << 64);
        Self::of(2, key, &value.to_le_bytes())
    }

    pub fn idempotent(index: u64, key: &str, record: &[u8]) -> Self {
        Self::of(3, key, &[&index.to_le_bytes(), record].concat())
    }

    /// Whether the metadata record `name` is part of the sum. The last applied entry is not: it is
    /// stored beside the sum, as the checksum's position.
    pub fn covers(name: &str) -> bool {
        [LAST_MEMBERSHIP, CLUSTER, FEATURE_LEVEL].contains(&name)
    }

    pub fn record(name: &str, record: &[u8]) -> Self {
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

/// Which rows the sum in a [`RowChecksum`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// Only the changes since the file was found without a valid checksum. The sum verifies nothing
    /// until a scrub has added the other rows.
    Changes = 0,
    /// All rows.
    Whole = 1,
    /// The checksum's record or the file's last applied entry was found corrupt. The checksum stays in
    /// this state until an operator accepts the rows.
    Broken = 2,
}

/// The row checksum of a state machine, as it is stored in the record [`CHECKSUM`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowChecksum {
    /// The last applied entry at which `sum` is valid.
    pub position: Option<LogId>,
    pub sum: RowSum,
    pub coverage: Coverage,
}

impl RowChecksum {
    pub fn whole(position: Option<LogId>, sum: RowSum) -> Self {
        let coverage = Coverage::Whole;
        Self {
            position,
            sum,
            coverage,
        }
    }

    /// Interprets the stored `record` for a file whose last applied entry is `position`. If the record
    /// is missing or outdated, the sum starts again at zero with [`Coverage::Changes`].
    pub fn of(record: Option<&[u8]>, position: Option<LogId>) -> Self {
        // No program moves the last applied entry backwards within one leader's term, so that indicates
        // corruption.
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

    /// The position stored in `record`: the last entry applied by a program that maintains the
    /// checksum. `None` if the record is corrupt or has no position.
    pub fn position_in(record: &[u8]) -> Option<LogId> {
        Self::decode(record)?.position
    }

    /// The defect of a file whose rows add up to `found`. `None` if the sums match, or if the checksum
    /// does not cover all rows yet.
    pub fn mismatch(&self, found: RowSum) -> Option<&'static str> {
        match self.coverage {
            Coverage::Whole if self.sum != found => Some(WRONG_ROWS),
            Coverage::Broken => Some("its checksum or its last applied entry has changed"),
            Coverage::Whole | Coverage::Changes => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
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
