//! Reads the whole content of a state machine, in one transaction.

use std::collections::BTreeMap;

use redb::{AccessGuard, ReadTransaction, ReadableTable as _};

use super::{IDEMPOTENCY, IdempotencyRow, KV, META};
use aspen_migration::redb::open::contained;

pub(super) fn metadata_records(
    read: &ReadTransaction,
) -> Result<BTreeMap<String, Vec<u8>>, redb::Error> {
    let mut records = BTreeMap::new();
    for row in read.open_table(META)?.iter()? {
        let (key, value) = row?;
        let last = records.last_key_value().map(|(last, _)| last);
        require_order(last.map(String::as_str), key.value())?;
        records.insert(key.value().to_owned(), value.value().to_vec());
    }
    Ok(records)
}

/// Fails unless `key` is greater than the `previous` key. In a corrupt file, several branches may
/// refer to the same child page, and a scan could then be endless. Such a scan repeats keys, so
/// this check ends it.
fn require_order<K: Ord + Copy>(previous: Option<K>, key: K) -> Result<(), redb::Error> {
    if previous.is_none_or(|previous| previous < key) {
        Ok(())
    } else {
        Err(redb::Error::Corrupted("its keys are out of order".into()))
    }
}

/// The idempotent writes in the order of the Raft log; `None` if their table does not exist.
fn idempotency(
    read: &ReadTransaction,
) -> Result<Option<redb::OwnedRange<u64, IdempotencyRow>>, redb::Error> {
    match read.open_table(IDEMPOTENCY) {
        Ok(table) => Ok(Some(table.range_owned(..)?)),
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A row of a whole state machine.
pub(super) enum Row<'r> {
    Pair(&'r str, &'r str),
    /// An idempotent write: the index of its entry, the client's key and the encoded record.
    Idempotent(u64, &'r str, &'r [u8]),
}

/// Passes all pairs to `take`, then all idempotent writes, until `take` returns false.
pub(super) fn each_row(
    read: &ReadTransaction,
    mut take: impl FnMut(Row<'_>) -> bool,
) -> Result<(), redb::Error> {
    contained(|| {
        let pairs = read.open_table(KV)?;
        let mut previous: Option<AccessGuard<'_, &str>> = None;
        for row in pairs.iter()? {
            let (key, value) = row?;
            require_order(previous.as_ref().map(AccessGuard::value), key.value())?;
            if !take(Row::Pair(key.value(), value.value())) {
                return Ok(());
            }
            previous = Some(key);
        }
        let mut previous = None;
        for row in idempotency(read)?.into_iter().flatten() {
            let (index, value) = row?;
            require_order(previous.replace(index.value()), index.value())?;
            let (key, record) = value.value();
            if !take(Row::Idempotent(index.value(), key, record)) {
                break;
            }
        }
        Ok(())
    })
}
