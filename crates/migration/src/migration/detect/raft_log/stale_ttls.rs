//! Finds the TTLs that became invalid while the legacy program ran on Aspen's database.
//!
//! A put without a TTL makes its key permanent. But the legacy program does not know the table of TTLs,
//! so its put leaves the key's old TTL in place, and that TTL would later remove an acknowledged value.
//! The legacy program's Raft log says which keys it wrote. Where that log was purged, every TTL that may
//! be affected counts as stale: a key that lives too long is better than a key that is lost.
//!
//! If the legacy program's Raft log is gone, no TTL counts as stale.

use std::collections::BTreeSet;

use super::last_writes;
use super::stored_log::{StoredLog, after};
use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::rows::metadata::Metadata;
use aspen_base::model::checksum::{CHECKSUM, RowChecksum};
use aspen_base::model::entry::Payload;

/// The keys in `state` that the legacy program may have written after their TTL was set. `log` is the
/// legacy program's Raft log.
pub(crate) fn find(
    state: &Source,
    metadata: &Metadata,
    log: &StoredLog,
) -> Result<Vec<String>, MigrationError> {
    let ttls = state.expiries()?;
    if ttls.is_empty() {
        return Ok(Vec::new());
    }
    // Only Aspen updates the row checksum, so its position is the last entry that Aspen applied. Up to
    // that entry, the TTLs are right.
    let checksum = metadata.records.get(CHECKSUM);
    let aspens_last = checksum.and_then(|record| RowChecksum::position_in(record));
    let is_later = |index: u64, ttl_index: u64| index >= after(aspens_last) && index > ttl_index;

    let mut stale = BTreeSet::new();
    for (key, (ttl_index, _)) in &ttls {
        if log.purged.is_some_and(|it| is_later(it.index, *ttl_index)) {
            stale.insert(key.clone());
        }
    }
    log.for_each_entry(after(aspens_last), |entry| {
        let index = entry.log_id.index;
        // Entries that are not applied yet do not count: this node will apply them, and update the TTLs.
        if index >= after(metadata.last_applied) {
            return;
        }
        let Payload::Normal(request) = &entry.payload else {
            return;
        };
        for key in last_writes::keys_of(request) {
            if ttls.get(key).is_some_and(|(at, _)| is_later(index, *at)) {
                stale.insert(key.to_owned());
            }
        }
    })?;
    Ok(stale.into_iter().collect())
}
