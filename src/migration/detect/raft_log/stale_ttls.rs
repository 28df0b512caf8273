//! Finds the ttls that must not outlive a run of the legacy program on Aspen's database.
//!
//! A put without a ttl makes its key permanent. The legacy program does not know the table of ttls, so
//! it leaves the old one, which would remove the value that it has confirmed. Its log says which keys
//! it wrote. Where that log was purged, a key that lives too long is better than one that is lost.

use std::collections::BTreeSet;

use super::last_writes;
use super::stored_log::{StoredLog, after};
use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::model::checksum::{CHECKSUM, RowChecksum};
use crate::model::entry::Payload;
use crate::rows::metadata::Metadata;

/// The keys of `state` with a ttl that the legacy program, whose `log` this is, may have written since.
pub(crate) fn find(
    state: &Source,
    metadata: &Metadata,
    log: &StoredLog,
) -> Result<Vec<String>, MigrationError> {
    let ttls = state.expiries()?;
    if ttls.is_empty() {
        return Ok(Vec::new());
    }
    // Only Aspen moves the checksum along. Up to its position, the ttls are right.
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
        // The node itself applies the later entries, ttls included.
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
