//! The summary that a backup stores of its own contents, so that a later check notices any change.
//!
//! No checksum covers a backup's time, its records of migrations, the file's header or the unused bytes of a
//! page.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Key of the [`Contents`] in the metadata table.
pub(crate) const CONTENTS_KEY: &str = "backup_contents";

/// A summary of a backup's contents at the time it was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// When the backup was made, RFC 3339, UTC.
    pub made_at: String,
    /// The number of keys.
    pub keys: u64,
    /// The digest (XXH3-128) of all pairs, in key order.
    pub checksum: String,
    /// The digest (XXH3-128) of the records of idempotent writes.
    pub(crate) idempotency_checksum: String,
    /// The digest (XXH3-128) of the metadata and the TTLs, without this summary.
    pub(crate) metadata_checksum: String,
    /// The cluster's ID, as the node reported it; `None` if the node reported none. The ID is saved because
    /// a single node that runs on data of an older release has no cluster ID in its state machine.
    #[serde(default)]
    pub cluster_id: Option<String>,
}

/// Removes the summary of a backup from the metadata and returns it. Returns `None` if there is no
/// summary, or if it cannot be decoded, as may happen when a later release wrote it.
pub(crate) fn take_contents(records: &mut BTreeMap<String, Vec<u8>>) -> Option<Contents> {
    let text = records.remove(CONTENTS_KEY)?;
    serde_json::from_slice(&text).ok()
}
