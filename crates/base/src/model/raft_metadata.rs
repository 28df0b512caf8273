//! The records of Raft metadata, encoded as legacy nodes encode them: with bincode 1.3
//! (little-endian, fixed-width integers). Every release must be able to read them.
//!
//! Log entries and messages between nodes use the same encoding. The pairs in a state machine do
//! not: they are stored as plain text.
//!
//! bincode 1.3.3 is pinned and gets no new releases. Only this module and `later_legacy` call it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::compatibility;

/// Key of the last applied log id in the metadata tables of both backends.
pub const LAST_APPLIED: &str = "last_applied_log";
/// Key of the last membership in the metadata tables of both backends.
pub const LAST_MEMBERSHIP: &str = "last_membership";

/// Key of the cluster's id in the metadata tables of both backends. The value is text, and exists
/// once the cluster has agreed on its id. Legacy nodes do not write this key, and ignore it.
pub const CLUSTER: &str = "aspen_cluster";

/// Key of the cluster's feature level in the metadata tables of both backends, once it was raised.
pub const FEATURE_LEVEL: &str = "aspen_feature_level";

/// Key of the last applied index at which an operator has accepted rows: 8 bytes, little-endian. The
/// record is part of every copy of the state machine. It tells each member that replaying the log up to
/// this index would not produce these rows.
pub const ACCEPTED_AT: &str = "aspen_accepted";

/// Maximum bytes of all records in a metadata table. The largest record, a membership, takes about
/// a hundred bytes for each member.
const MAX_METADATA_BYTES: usize = 4 << 20;
/// Memory overhead of each record.
const OVERHEAD_BYTES: usize = 64;

/// Adds up the memory that the records of a metadata table take while they are read. The total is
/// limited, because the file may come from an untrusted source.
#[derive(Debug, Default)]
pub struct MetadataSize(usize);

/// There is more metadata than any node writes.
#[derive(Debug, thiserror::Error)]
#[error("its metadata has more than {MAX_METADATA_BYTES} bytes; a node never writes that much")]
pub struct TooMuchMetadata;

impl MetadataSize {
    /// Adds a record. `bytes` is the length of its key and its value together.
    ///
    /// # Errors
    /// When all records together have too many bytes.
    pub fn add(&mut self, bytes: usize) -> Result<(), TooMuchMetadata> {
        self.0 = self.0.saturating_add(bytes).saturating_add(OVERHEAD_BYTES);
        if self.0 > MAX_METADATA_BYTES {
            Err(TooMuchMetadata)
        } else {
            Ok(())
        }
    }
}

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogId {
    /// The leader's term.
    pub term: u64,
    /// The leader's node id.
    pub node_id: u64,
    /// The position, from 0.
    pub index: u64,
}

#[cfg(any(test, feature = "testing"))]
impl LogId {
    pub const fn of(term: u64, node_id: u64, index: u64) -> Self {
        Self {
            term,
            node_id,
            index,
        }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term={}, index={}", self.term, self.index)
    }
}

/// A cluster member's address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Host and port.
    pub addr: String,
}

/// The members: voters and learners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// One set of voters, or two during a joint change.
    pub configs: Vec<BTreeSet<u64>>,
    /// Every member, learners too.
    pub nodes: BTreeMap<u64, NodeAddress>,
}

/// The last membership that was applied, and the entry that held it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMembership {
    /// The entry that held the membership; `None` if no membership was applied yet.
    pub log_id: Option<LogId>,
    /// The membership.
    pub membership: Membership,
}

/// Why a record cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// Its bytes do not decode, or something follows them.
    #[error("the record {name:?} ({bytes} bytes) cannot be decoded; the data is corrupt")]
    Corrupt {
        /// Its key, or its kind.
        name: &'static str,
        /// Its length.
        bytes: usize,
        /// The decoder's reason.
        source: bincode::Error,
    },
    /// The encoder refuses the value. No stored data is involved.
    #[error("the record {name:?} cannot be encoded; this is a bug")]
    Encode {
        /// Its key, or its kind.
        name: &'static str,
        /// The encoder's reason.
        source: bincode::Error,
    },
    /// The cluster's feature level is higher than this release reads.
    #[error(
        "its cluster uses feature level {found}, and this release reads up to {known}: install the \
         release that the node ran before, or a later one"
    )]
    LaterRelease {
        /// The cluster's feature level.
        found: u32,
        /// The highest that this release reads.
        known: u32,
    },
}

/// Decodes [`LAST_APPLIED`].
///
/// # Errors
/// When the bytes are not exactly one such record.
pub fn last_applied(bytes: &[u8]) -> Result<Option<LogId>, RecordError> {
    decode(LAST_APPLIED, bytes)
}

/// Decodes [`LAST_MEMBERSHIP`].
///
/// # Errors
/// When the bytes are not exactly one such record.
pub fn membership(bytes: &[u8]) -> Result<StoredMembership, RecordError> {
    decode(LAST_MEMBERSHIP, bytes)
}

/// Decodes [`CLUSTER`].
///
/// # Errors
/// When the bytes are not text.
pub fn cluster(bytes: &[u8]) -> Result<String, RecordError> {
    std::str::from_utf8(bytes)
        .map(str::to_owned)
        .map_err(|error| RecordError::Corrupt {
            name: CLUSTER,
            bytes: bytes.len(),
            source: Box::new(bincode::ErrorKind::InvalidUtf8Encoding(error)),
        })
}

/// Decodes [`FEATURE_LEVEL`].
///
/// # Errors
/// When the bytes are not exactly one such record, or this release does not read that level.
pub fn feature_level(bytes: &[u8]) -> Result<u32, RecordError> {
    let (found, known) = (
        decode(FEATURE_LEVEL, bytes)?,
        compatibility::feature_level(),
    );
    if found <= known {
        Ok(found)
    } else {
        Err(RecordError::LaterRelease { found, known })
    }
}

/// Encodes [`FEATURE_LEVEL`].
///
/// # Errors
/// As for [`encode_last_applied`].
pub fn encode_feature_level(level: u32) -> Result<Vec<u8>, RecordError> {
    encode(FEATURE_LEVEL, &level)
}

/// Encodes [`LAST_APPLIED`].
///
/// # Errors
/// Never in practice, though bincode's functions can fail.
pub fn encode_last_applied(id: Option<LogId>) -> Result<Vec<u8>, RecordError> {
    encode(LAST_APPLIED, &id)
}

/// Encodes [`LAST_MEMBERSHIP`].
///
/// # Errors
/// As for [`encode_last_applied`].
pub fn encode_membership(membership: &StoredMembership) -> Result<Vec<u8>, RecordError> {
    encode(LAST_MEMBERSHIP, membership)
}

/// Decodes a [`LogId`] that is not wrapped in an `Option`, as in the metadata of the Raft log.
///
/// # Errors
/// When the bytes are not exactly one position.
pub fn position(name: &'static str, bytes: &[u8]) -> Result<LogId, RecordError> {
    decode(name, bytes)
}

/// Encodes a [`LogId`] that is not wrapped in an `Option`.
///
/// # Errors
/// As for [`encode_last_applied`].
pub fn encode_position(name: &'static str, id: LogId) -> Result<Vec<u8>, RecordError> {
    encode(name, &id)
}

/// Encodes a type of the consensus library, to compare its bytes with those of a record.
#[cfg(any(test, feature = "testing"))]
pub fn encode_as_consensus_does<T: Serialize>(value: &T) -> Result<Vec<u8>, RecordError> {
    encode("consensus", value)
}

pub(crate) fn encode<T: Serialize>(name: &'static str, value: &T) -> Result<Vec<u8>, RecordError> {
    // bincode's defaults: little-endian, fixed-width integers.
    bincode::serialize(value).map_err(|source| RecordError::Encode { name, source })
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(
    name: &'static str,
    bytes: &'a [u8],
) -> Result<T, RecordError> {
    use bincode::Options as _;
    // A corrupt length field cannot exhaust memory: bincode compares the length of a string with
    // the remaining bytes before it allocates, and serde reserves at most 1 MiB for a list.
    bincode::DefaultOptions::new()
        .with_fixint_encoding()
        .reject_trailing_bytes()
        .deserialize(bytes)
        .map_err(|source| RecordError::Corrupt {
            name,
            bytes: bytes.len(),
            source,
        })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_legacy_log_id_has_these_25_bytes() {
        let mut golden = vec![1];
        for field in [5_u64, 2, 1235] {
            golden.extend_from_slice(&field.to_le_bytes());
        }
        let id = LogId::of(5, 2, 1235);
        assert_eq!(last_applied(&golden).unwrap(), Some(id));
        assert_eq!(bincode::serialize(&Some(id)).unwrap(), golden);
        assert_eq!(last_applied(&[0]).unwrap(), None);
    }

    #[test]
    fn a_joint_membership_keeps_its_bytes() {
        let stored = StoredMembership {
            log_id: Some(LogId::of(1, 1, 0)),
            membership: Membership {
                configs: vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
                nodes: BTreeMap::from([(
                    1,
                    NodeAddress {
                        addr: "10.0.0.1:7000".into(),
                    },
                )]),
            },
        };
        let bytes = bincode::serialize(&stored).unwrap();
        assert_eq!(membership(&bytes).unwrap(), stored);
    }

    /// Regression: the message said that the record cannot be decoded, and that data is corrupt.
    #[test]
    fn a_failure_to_encode_is_not_reported_as_corruption() {
        struct Refused;
        impl Serialize for Refused {
            fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                Err(serde::ser::Error::custom("refused"))
            }
        }
        let message = encode("vote", &Refused).unwrap_err().to_string();
        assert_eq!(
            message,
            "the record \"vote\" cannot be encoded; this is a bug"
        );
    }

    #[test]
    fn metadata_may_have_neither_many_bytes_nor_many_records() {
        let mut size = MetadataSize::default();
        assert!(size.add(1 << 20).is_ok());
        assert!(size.add(usize::MAX).is_err());
        let mut size = MetadataSize::default();
        assert!((0..100_000).any(|_| size.add(0).is_err()));
    }

    #[test]
    fn bytes_missing_or_left_over_are_corruption_not_absence() {
        let whole = bincode::serialize(&Some(LogId::of(1, 1, 9))).unwrap();
        for length in 0..whole.len() {
            assert!(last_applied(&whole[..length]).is_err(), "{length} bytes");
        }
        let longer: Vec<u8> = whole.iter().copied().chain([0]).collect();
        assert!(last_applied(&longer).is_err());
        assert!(last_applied(&[2]).is_err());
        assert!(membership(&[0, 255, 255, 255, 255, 255, 255, 255, 127]).is_err());
    }
}
