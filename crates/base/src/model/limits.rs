//! Limits of a write, whether it comes from a client or through another node.
//!
//! All members apply a log entry and all backends store it, so an invalid write is refused before it
//! enters the log. A key to be deleted may have any length, so that the long keys of legacy data
//! can be removed. In a batch, such keys still count toward the limits on keys and on bytes.
//! Legacy data may also have the empty key, and keys with U+0000. Only `SetMulti` may set such keys.

use std::collections::HashSet;

use super::entry::{Change, Plain, Request, Transaction};

/// The maximum number of voters. Five voters tolerate two failures. With more voters, every write
/// would have to wait for more disks.
pub const MAX_VOTERS: usize = 5;

/// Maximum bytes of a key to be written. Even when percent-encoded (3 bytes for each byte), the key
/// fits in the head of an HTTP request. Keys of legacy data may be longer and can be read.
pub const MAX_KEY_BYTES: usize = 4 << 10;
/// Maximum bytes of a value to be written. Values of several megabytes are in use; each is in
/// memory several times on its way through the log, the state machine and the response.
pub const MAX_VALUE_BYTES: usize = 8 << 20;
/// Maximum keys in a batch: one transaction applies this many without delaying other transactions.
pub const MAX_BATCH_KEYS: usize = 1024;
/// Maximum bytes of all keys and values of a batch. A batch is one log entry, like a single write,
/// so it has the same limit: the longest key plus the largest value.
pub const MAX_BATCH_BYTES: usize = MAX_KEY_BYTES + MAX_VALUE_BYTES;
/// Maximum bytes of an idempotency key: several UUIDs fit.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// The longest TTL in seconds: ten years. A Unix timestamp that is passed by mistake is larger, and so
/// is refused.
pub(crate) const MAX_TTL: u32 = 3650 * 86_400;

/// A node is degraded if SQLite's write-ahead log is larger than this. Checkpoints begin at a third
/// of this size, so a write-ahead log this large means that something blocks them. The limit is
/// 100 MB (decimal, as in disk sizes), not 100 MiB.
pub const LARGE_WAL_BYTES: u64 = 100_000_000;

/// Why a write may not enter the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidWrite {
    /// A key is empty.
    #[error("a key must not be empty")]
    EmptyKey,
    /// A key holds U+0000.
    #[error("a key must not hold U+0000: many programs treat it as the end of a string")]
    NulInKey,
    /// A key is too long. The field is its length in bytes.
    #[error("the key has {0} bytes; at most {MAX_KEY_BYTES} are allowed")]
    LongKey(usize),
    /// A value is too large. The field is its size in bytes.
    #[error("a value has {0} bytes; at most {MAX_VALUE_BYTES} are allowed")]
    LargeValue(usize),
    /// A batch names too many keys. The field is their number.
    #[error("the batch names {0} keys; at most {MAX_BATCH_KEYS} are allowed")]
    ManyKeys(usize),
    /// A batch is too large. The field is its size in bytes.
    #[error("the batch holds {0} bytes; at most {MAX_BATCH_BYTES} are allowed")]
    LargeBatch(usize),
    /// A batch names a key twice.
    #[error("the batch names a key twice, so the order of its changes is ambiguous")]
    DuplicateKey,
    /// The idempotency key is empty or too long.
    #[error("the idempotency key must have 1 to {MAX_IDEMPOTENCY_KEY_BYTES} bytes")]
    IdempotencyKey,
    /// The write changes the cluster itself, not the cluster's data.
    #[error("only a leader sets the cluster's id and feature level; a request cannot change them")]
    Cluster,
    /// A ttl is 0 or too long.
    #[error("ttl is not a whole number of seconds from 1 to {MAX_TTL}")]
    Ttl,
    /// A condition names a key that cannot be written.
    #[error("a key in expect must have 1 to {MAX_KEY_BYTES} bytes, without U+0000")]
    ConditionKey,
    /// The conditions exceed the limits of a batch.
    #[error("expect holds more than {MAX_BATCH_KEYS} keys or {MAX_BATCH_BYTES} bytes")]
    ManyConditions,
}

/// Checks a key that is to be written: it must be within its limit, not empty, and without U+0000.
pub fn check_key(key: &str) -> Result<(), InvalidWrite> {
    check_key_length(key)?;
    match key {
        "" => Err(InvalidWrite::EmptyKey),
        key if key.contains('\0') => Err(InvalidWrite::NulInKey),
        _ => Ok(()),
    }
}

fn check_key_length(key: &str) -> Result<(), InvalidWrite> {
    if key.len() > MAX_KEY_BYTES {
        return Err(InvalidWrite::LongKey(key.len()));
    }
    Ok(())
}

/// Checks that a value that is to be written is within its limit.
pub fn check_value(value: &str) -> Result<(), InvalidWrite> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(InvalidWrite::LargeValue(value.len()));
    }
    Ok(())
}

/// Checks a key and the value that it is to have.
///
/// # Errors
/// As [`check_key`] and [`check_value`].
pub fn check_pair(key: &str, value: &str) -> Result<(), InvalidWrite> {
    check_key(key)?;
    check_value(value)
}

/// Checks whether a change that a client asks for may enter the log.
pub fn check_plain(change: &Plain) -> Result<(), InvalidWrite> {
    check_change(change, |never| match *never {})
}

/// Checks whether a request that another node forwards may enter the log.
pub fn check_request(request: &Request) -> Result<(), InvalidWrite> {
    check_change(request, |idempotent| {
        if !(1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&idempotent.key.len()) {
            return Err(InvalidWrite::IdempotencyKey);
        }
        check_plain(&idempotent.change)
    })
}

fn check_change<O>(
    change: &Change<O>,
    check_wrapped: impl FnOnce(&O) -> Result<(), InvalidWrite>,
) -> Result<(), InvalidWrite> {
    match change {
        Change::Set { key, value } => check_pair(key, value),
        Change::CompareAndSet { key, expect, value } => {
            check_pair(key, value)?;
            expect.as_deref().map_or(Ok(()), check_value)
        }
        Change::Delete { .. } => Ok(()),
        Change::SetMulti { pairs } => {
            check_batch(pairs.iter().map(|it| (&it.0, &it.1)), &[], check_key_length)
        }
        Change::Batch { set, delete } => {
            check_batch(set.iter().map(|it| (&it.0, &it.1)), delete, check_key)
        }
        Change::Transaction(transaction) => check_transaction(transaction),
        Change::Idempotent(idempotent) => check_wrapped(idempotent),
        Change::Name { .. } | Change::Level { .. } | Change::Expire { .. } => {
            Err(InvalidWrite::Cluster)
        }
    }
}

pub fn check_ttl(seconds: u64) -> Result<u32, InvalidWrite> {
    let ttl = u32::try_from(seconds).ok();
    ttl.filter(|ttl| (1..=MAX_TTL).contains(ttl))
        .ok_or(InvalidWrite::Ttl)
}

fn check_transaction(transaction: &Transaction) -> Result<(), InvalidWrite> {
    let Transaction {
        expect,
        set,
        delete,
    } = transaction;
    if expect.len() > MAX_BATCH_KEYS || transaction.expected_bytes() > MAX_BATCH_BYTES {
        return Err(InvalidWrite::ManyConditions);
    }
    if expect.iter().any(|(key, _)| check_key(key).is_err()) {
        return Err(InvalidWrite::ConditionKey);
    }
    for ttl in set.iter().filter_map(|(_, _, ttl)| *ttl) {
        check_ttl(ttl.into())?;
    }
    check_batch(set.iter().map(|it| (&it.0, &it.1)), delete, check_key)
}

fn check_batch<'a>(
    set: impl ExactSizeIterator<Item = (&'a String, &'a String)> + Clone,
    delete: &'a [String],
    check_key: fn(&str) -> Result<(), InvalidWrite>,
) -> Result<(), InvalidWrite> {
    let count = set.len() + delete.len();
    if count > MAX_BATCH_KEYS {
        return Err(InvalidWrite::ManyKeys(count));
    }
    for (key, value) in set.clone() {
        check_key(key)?;
        check_value(value)?;
    }
    let mut seen = HashSet::with_capacity(count);
    let mut keys = set.clone().map(|(key, _)| key).chain(delete);
    if !keys.all(|key| seen.insert(key)) {
        return Err(InvalidWrite::DuplicateKey);
    }
    let bytes = set.map(|(key, value)| key.len() + value.len());
    let bytes = bytes.chain(delete.iter().map(String::len)).sum();
    if bytes > MAX_BATCH_BYTES {
        return Err(InvalidWrite::LargeBatch(bytes));
    }
    Ok(())
}
