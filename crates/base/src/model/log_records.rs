//! The keys and types of Aspen's own records in the metadata table of the Raft log. Only the records
//! that are read before Raft starts, to plan a start or a repair, are defined here; `raft` defines the
//! others.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// Key of the [`NodeIdentity`], as JSON.
pub const IDENTITY: &str = "identity";

/// Key of the log ID of the last entry in the most recently installed snapshot. It is encoded like the
/// log's other positions.
pub const INSTALLING: &str = "installing_snapshot";

/// Key of this data directory's incarnation: 16 bytes, little-endian.
pub const INCARNATION: &str = "incarnation";

/// Key of the incarnation of each known peer, as JSON by node ID. An incarnation is a random number
/// that identifies a data directory.
pub const PEER_INCARNATIONS: &str = "met";

/// Key of the last committed membership, encoded as in a state machine. The record remains when the
/// membership's entry is purged, so that a start can check the state machine's membership against it.
/// It may be missing or out of date.
pub const COMMITTED_MEMBERSHIP: &str = "committed_membership";

/// Key of the record of the recovery that has begun this cluster, as JSON.
pub const RECOVERY: &str = "recovery";

/// Key of the cause of corruption in the state machine: text, empty while the node is intact.
pub const CORRUPTION: &str = "damage";
/// Key of the last applied index at which an operator has accepted the rows: 8 bytes, little-endian.
pub const ACCEPTED: &str = "accepted";

/// Key of the last applied index of the newest backup that was kept: 8 bytes, little-endian.
pub const LAST_BACKUP_INDEX: &str = "last_backup_index";

/// Decodes an index of 8 bytes, little-endian.
pub fn stored_index(record: Option<&[u8]>) -> Option<u64> {
    record?.try_into().ok().map(u64::from_le_bytes)
}

/// The node and cluster that own this data, recorded at the first start. A provisional cluster id
/// is replaced later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub node_id: u64,
    pub cluster_id: String,
    /// Whether `cluster_id` is only derived from the initial members. This is the case until the
    /// members have agreed on a random id.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub provisional: bool,
    /// If a new cluster began on old data: the index of the entry that names the new cluster. A
    /// state machine that has not applied this entry still has the old cluster's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
}

/// The error message for an identity in `log` that does not decode, whether the node's own or a peer's.
pub fn identity_corrupt(log: &Path) -> String {
    let log = log.display();
    format!("the identity recorded in {log} is corrupt")
}
