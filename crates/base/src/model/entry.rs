//! The entries of the Raft log. They use the encoding of [`raft_metadata`]: bincode 1.3,
//! little-endian, fixed-width, enum variants as `u32` in the order below. Legacy nodes wrote the
//! first variants. New variants are only ever added at the end, so that every old log stays
//! readable.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::raft_metadata::{self, LogId, Membership, RecordError};

/// Key of the vote in the log's metadata table: a [`Vote`].
pub const VOTE: &str = "vote";
/// Key of the last committed position in the log's metadata table: a [`LogId`].
pub const COMMITTED: &str = "committed";
/// Key of the last purged position in the log's metadata table: a [`LogId`].
pub const LAST_PURGED: &str = "last_purged_log_id";
/// Key of the mark in the Raft log's metadata table. The mark identifies the Raft log's write-ahead
/// log, which may have entries that `raft-log.redb` lacks. After a clean close there is no mark.
pub const WAL_MARK: &str = "aspen_journal";
/// Key of the id of the last write-ahead log that was flushed completely. If that file is left over
/// beside a closed Raft log, the id shows that the file is no longer needed.
pub const WAL_FLUSHED: &str = "aspen_journal_flushed";

/// The candidate that this node voted for, or the leader that it follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term of the vote.
    pub term: u64,
    /// The candidate or leader.
    pub node_id: u64,
    /// Whether a majority has granted the vote, so that `node_id` is the leader.
    pub committed: bool,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its position in the log.
    pub log_id: LogId,
    /// What it does.
    pub payload: Payload,
}

/// What an entry does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// Nothing: a new leader's first entry.
    Blank,
    /// Changes the data.
    Normal(Request),
    /// Changes the members.
    Membership(Membership),
}

/// A write request. It was validated before it entered the log: applying
/// it cannot fail.
pub type Request = Change<Box<Idempotent>>;

/// A change without an idempotency key.
pub type Plain = Change<Never>;

/// A change of the data. `O` is the content of the variant `Idempotent`, which wraps another
/// change. The wrapped change is a [`Plain`] one and cannot wrap a third, so decoding never
/// recurses deeply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change<O> {
    /// Sets one key.
    Set {
        /// The key.
        key: String,
        /// Its new value.
        value: String,
    },
    /// Sets several keys at once; if a key occurs twice, the last value counts.
    SetMulti {
        /// Keys and values.
        pairs: Vec<(String, String)>,
    },
    /// Removes one key.
    Delete {
        /// The key.
        key: String,
    },
    /// Sets one key if it holds what is expected.
    CompareAndSet {
        /// The key.
        key: String,
        /// What it must hold; `None` means that it must not exist.
        expect: Option<String>,
        /// Its new value.
        value: String,
    },
    /// Sets and removes several keys at once; no key occurs twice.
    Batch {
        /// Keys and values to set.
        set: Vec<(String, String)>,
        /// Keys to remove.
        delete: Vec<String>,
    },
    /// Wraps another change, which is applied only once.
    Idempotent(O),
    /// Gives the cluster its id. A leader proposes it, never a client.
    Name {
        /// The id.
        cluster: String,
        /// Whether it replaces an earlier id, as when a new cluster begins on old data. If false,
        /// the entry does nothing when the cluster already has an id.
        anew: bool,
    },
    /// Raises the cluster's feature level. A leader proposes it, never a client.
    Level {
        /// The level; nothing happens if the cluster already has this level or a higher one.
        level: u32,
    },
    /// A batch with conditions, or with keys that expire. Needs feature level 1.
    Transaction(Transaction),
    /// Removes keys whose ttl has passed. A leader proposes it, never a client.
    Expire {
        /// Each key, and the index of the entry that gave it its ttl. A key that was written since
        /// stays.
        keys: Vec<(String, u64)>,
    },
}

/// Sets and removes keys if all conditions hold. No key is both set and removed, or either twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Keys, and what they must hold; `None` means that the key must not exist.
    pub expect: Vec<(String, Option<String>)>,
    /// Keys to set, their values, and their ttls in seconds.
    pub set: Vec<(String, String, Option<u32>)>,
    /// Keys to remove.
    pub delete: Vec<String>,
}

impl Request {
    /// The transaction of this request, whether it is idempotent or not.
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Change::Transaction(transaction) => Some(transaction),
            Change::Idempotent(once) => match &once.change {
                Change::Transaction(transaction) => Some(transaction),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Transaction {
    /// Whether each key that it sets gets a TTL, as in a renewal.
    pub fn sets_only_ttls(&self) -> bool {
        self.set.iter().all(|(_, _, ttl)| ttl.is_some())
    }

    pub(crate) fn expected_bytes(&self) -> usize {
        let bytes = |(key, value): &(String, Option<String>)| {
            key.len() + value.as_deref().map_or(0, str::len)
        };
        self.expect.iter().map(bytes).sum()
    }
}

/// A change that is applied once, even if the client repeats the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotent {
    /// The idempotency key: the client's name for this request. [`limits`](super::limits) bounds
    /// its length.
    pub key: String,
    /// xxh3-128 of the change's bytes: distinguishes a retry from a different request with the same
    /// key. It is part of the entry, so that all nodes agree on it.
    pub fingerprint: u128,
    /// The change.
    pub change: Plain,
}

/// An uninhabited type: a change with this wrapper type is always a plain change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Never {}

impl Idempotent {
    /// A request that applies `change` at most once. `key` is its idempotency key.
    ///
    /// # Errors
    /// Never in practice, though bincode's functions can fail.
    pub fn new(key: String, change: Plain) -> Result<Self, RecordError> {
        let fingerprint = xxhash_rust::xxh3::xxh3_128(&raft_metadata::encode("request", &change)?);
        Ok(Self {
            key,
            fingerprint,
            change,
        })
    }
}

impl From<Plain> for Request {
    fn from(plain: Plain) -> Self {
        match plain {
            Change::Set { key, value } => Self::Set { key, value },
            Change::SetMulti { pairs } => Self::SetMulti { pairs },
            Change::Delete { key } => Self::Delete { key },
            Change::CompareAndSet { key, expect, value } => {
                Self::CompareAndSet { key, expect, value }
            }
            Change::Batch { set, delete } => Self::Batch { set, delete },
            Change::Name { cluster, anew } => Self::Name { cluster, anew },
            Change::Level { level } => Self::Level { level },
            Change::Transaction(transaction) => Self::Transaction(transaction),
            Change::Expire { keys } => Self::Expire { keys },
            Change::Idempotent(never) => match never {},
        }
    }
}

impl Request {
    /// Whether the request is conditional: a stored value decides whether it takes effect.
    pub fn has_condition(&self) -> bool {
        match self {
            Self::Idempotent(once) => once.change.expects_values(),
            plain => plain.expects_values(),
        }
    }

    /// The feature level that a cluster needs before this request may enter its log.
    pub fn feature_level(&self) -> u32 {
        u32::from(match self {
            Self::Idempotent(once) => matches!(once.change, Change::Transaction(_)),
            plain => matches!(plain, Self::Transaction(_) | Self::Expire { .. }),
        })
    }

    /// Bytes of its keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes_with(|idempotent| {
            let change = idempotent.change.bytes_with(|never| match *never {});
            idempotent.key.len() + change
        })
    }
}

impl<O> Change<O> {
    fn expects_values(&self) -> bool {
        match self {
            Self::CompareAndSet { .. } => true,
            Self::Transaction(transaction) => !transaction.expect.is_empty(),
            _ => false,
        }
    }

    fn bytes_with(&self, wrapped_bytes: impl FnOnce(&O) -> usize) -> usize {
        let pair_bytes =
            |pairs: &[(String, String)]| pairs.iter().map(|(k, v)| k.len() + v.len()).sum();
        match self {
            Self::Set { key, value } => key.len() + value.len(),
            Self::SetMulti { pairs } => pair_bytes(pairs),
            Self::Delete { key } => key.len(),
            Self::CompareAndSet { key, expect, value } => {
                key.len() + expect.as_ref().map_or(0, String::len) + value.len()
            }
            Self::Batch { set, delete } => {
                pair_bytes(set) + delete.iter().map(String::len).sum::<usize>()
            }
            Self::Idempotent(idempotent) => wrapped_bytes(idempotent),
            Self::Name { cluster, .. } => cluster.len(),
            Self::Level { .. } => 0,
            Self::Transaction(it) => {
                let set = it.set.iter().map(|(key, value, _)| key.len() + value.len());
                set.chain(it.delete.iter().map(String::len)).sum::<usize>() + it.expected_bytes()
            }
            Self::Expire { keys } => keys.iter().map(|(key, _)| key.len()).sum(),
        }
    }
}

/// Shows only the kind and size: keys and values must not appear in the text log.
impl<O: fmt::Display> fmt::Display for Change<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set { .. } => f.write_str("set"),
            Self::SetMulti { pairs } => write!(f, "set of {} keys", pairs.len()),
            Self::Delete { .. } => f.write_str("delete"),
            Self::CompareAndSet { .. } => f.write_str("compare-and-set"),
            Self::Batch { set, delete } => {
                write!(f, "batch of {} keys", set.len() + delete.len())
            }
            Self::Idempotent(idempotent) => idempotent.fmt(f),
            Self::Name { .. } => f.write_str("name of the cluster"),
            Self::Level { level } => write!(f, "feature level {level}"),
            Self::Transaction(it) => {
                write!(f, "transaction of {} keys", it.set.len() + it.delete.len())
            }
            Self::Expire { keys } => write!(f, "expiry of {} keys", keys.len()),
        }
    }
}

impl fmt::Display for Idempotent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, once", self.change)
    }
}

impl fmt::Display for Never {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

/// What applying an entry did.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The entry was applied. For a delete or a batch, `deleted` counts the removed keys.
    Done {
        /// Number of keys that existed and are gone.
        deleted: u64,
    },
    /// A compare-and-set found an unexpected value and changed nothing. Build it with
    /// [`of_conflict`](Self::of_conflict), which limits the size of the value.
    Conflict {
        /// What the key holds; `None` if the key does not exist.
        current: Option<String>,
    },
    /// An idempotent request had been applied before; nothing was done again.
    ReplayedDone {
        /// The entry that applied it.
        index: u64,
        /// Number of keys that this entry removed.
        deleted: u64,
    },
    /// An idempotent request had been applied before, and had ended in a conflict.
    ReplayedConflict {
        /// The entry that found the conflict.
        index: u64,
        /// What the key held.
        current: Option<String>,
    },
    /// Another request had the same idempotency key; nothing was done.
    KeyReused,
    /// As [`Conflict`](Self::Conflict), with a value that is too long to return.
    LargeConflict,
    /// As [`ReplayedConflict`](Self::ReplayedConflict), with a value that is too long to return.
    ReplayedLargeConflict {
        /// The entry that found the conflict.
        index: u64,
    },
    /// A condition of a transaction does not hold; nothing was changed.
    Unmet(UnmetCondition),
    /// An idempotent request had been applied before, and had ended as [`Unmet`](Self::Unmet).
    ReplayedUnmet {
        /// The entry that checked the condition.
        index: u64,
        /// What it found.
        condition: UnmetCondition,
    },
}

/// The first condition of a transaction that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UnmetCondition {
    /// Its key.
    pub key: String,
    /// What the key holds; `None` if it does not exist, or if `is_large`.
    pub current: Option<String>,
    /// Whether the value has more than [`MAX_CONFLICT_VALUE_BYTES`].
    pub is_large: bool,
}

impl UnmetCondition {
    pub fn new(key: String, mut current: Option<String>) -> Self {
        let is_large = current
            .take_if(|value| value.len() > MAX_CONFLICT_VALUE_BYTES)
            .is_some();
        Self {
            key,
            current,
            is_large,
        }
    }
}

/// Maximum bytes of a value that a conflict returns. Thousands of entries are applied at once, and
/// again after a crash: with values of 8 MiB, their outcomes would not fit into memory. Also, the
/// record of an idempotent write keeps this value, and the total size of the records is limited: a
/// few long values would evict thousands of other records.
pub const MAX_CONFLICT_VALUE_BYTES: usize = 4 << 10;

impl Outcome {
    /// The outcome of a compare-and-set that failed because the key holds `current`.
    #[must_use]
    pub fn of_conflict(current: Option<String>) -> Self {
        match current {
            Some(value) if value.len() > MAX_CONFLICT_VALUE_BYTES => Self::LargeConflict,
            current => Self::Conflict { current },
        }
    }
}

impl Entry {
    /// Its bytes in the log.
    ///
    /// # Errors
    /// Never in practice, though bincode's functions can fail.
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        raft_metadata::encode("entry", self)
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// When the bytes are not exactly one entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        raft_metadata::decode("entry", bytes)
    }
}

impl Vote {
    /// The place of this vote among log IDs: after the entries of earlier leaders, and before its candidate's.
    pub fn position(self) -> LogId {
        LogId {
            term: self.term,
            node_id: self.node_id,
            index: 0,
        }
    }

    /// Its bytes in the metadata table.
    ///
    /// # Errors
    /// Never in practice, as for [`Entry::encode`].
    pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
        raft_metadata::encode(VOTE, self)
    }

    /// Reads a vote.
    ///
    /// # Errors
    /// When the bytes are not exactly one vote.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        raft_metadata::decode(VOTE, bytes)
    }
}

#[cfg(test)]
mod tests;
