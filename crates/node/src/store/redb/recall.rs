//! Reads the records of idempotent writes in a read transaction, for `StateMachine::recall`.

use std::ops::Bound;

use redb::{ReadTransaction, ReadableTable as _, TableError};

use super::write::{corrupt, decode, index_and_record};
use super::{IDEMPOTENCY, IDEMPOTENCY_KEYS, META};
use crate::store::eviction::Recollection;
use aspen_base::model::raft_metadata;

pub(super) fn recall(
    read: &ReadTransaction,
    key: &str,
    after: u64,
) -> Result<Recollection, redb::Error> {
    let mut recalled = Recollection::default();
    if let Some(record) = read.open_table(META)?.get(raft_metadata::LAST_APPLIED)? {
        let last = raft_metadata::last_applied(record.value()).map_err(corrupt)?;
        recalled.applied = last.map_or(0, |last| last.index);
    }
    let records = match read.open_table(IDEMPOTENCY) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(recalled),
        records => records?,
    };
    if let Some(index) = read.open_table(IDEMPOTENCY_KEYS)?.get(key)?
        && let Some(row) = records.get(index.value())?
    {
        recalled.own = Some((index.value(), decode(row.value().1)?));
    }
    let mut later = records.range((Bound::Excluded(after), Bound::Unbounded))?;
    recalled.first_after = index_and_record(later.next().transpose()?)?.map(|(_, first)| first);
    recalled.newest = index_and_record(records.last()?)?.map(|(_, newest)| newest);
    Ok(recalled)
}
