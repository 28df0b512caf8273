//! The clusters that a restore or `new-cluster` has replaced on this node.
//!
//! Their members keep calling this node's address, and are fenced by its answer. This node never
//! calls them for that. So a drill fences nobody, even on a clone of a member's machine: no member
//! calls its address.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::os::own_unit;
use crate::protocol::advice::MEMBER_FILE;
use crate::raft_log::{Log, LogError};

/// Key of the [`Predecessors`], as JSON, in the log's metadata table.
const PREDECESSORS: &str = "predecessors";

/// No skip ahead reaches this index. The sources may be corrupt, and one flipped bit must not push the new
/// cluster beyond what JavaScript can hold.
const MAX_INDEX: u64 = 1 << 52;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Predecessors {
    /// The IDs of the clusters whose data was in this node's place.
    pub(crate) clusters: BTreeSet<String>,
    /// The highest log index that one of them is known to have reached.
    pub(crate) index: u64,
    /// The cluster whose backup was restored.
    pub(crate) backup_of: Option<String>,
}

impl Predecessors {
    pub(crate) fn load(log: &Log) -> Result<Self, LogError> {
        Ok(Self::decode(log.meta(PREDECESSORS)?.as_ref()))
    }

    /// Those in the metadata of a log that is not open.
    pub(crate) fn among(records: &BTreeMap<String, Vec<u8>>) -> Self {
        Self::decode(records.get(PREDECESSORS))
    }

    fn decode(record: Option<&Vec<u8>>) -> Self {
        let decoded = record.and_then(|json| serde_json::from_slice(json).ok());
        decoded.unwrap_or_default()
    }

    pub(crate) fn save(&self, log: &Log) -> Result<(), LogError> {
        // Strings and numbers always encode.
        log.set_meta(PREDECESSORS, &serde_json::to_vec(self).unwrap_or_default())
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.clusters.extend(other.clusters);
        self.note_index(other.index);
        self.backup_of = self.backup_of.take().or(other.backup_of);
    }

    pub(crate) fn note_index(&mut self, index: u64) {
        if index < MAX_INDEX {
            self.index = self.index.max(index);
        }
    }

    /// Whether this node has replaced `cluster`, which lists it as a member at `listed_at`.
    ///
    /// A new machine knows only the backup's cluster, and so does a drill. The operator has meant the
    /// restore to take the member's place if it was given that member's address as `own_address`.
    pub(crate) fn include(&self, cluster: &str, listed_at: &str, own_address: &str) -> bool {
        self.clusters.contains(cluster)
            || self.backup_of.as_deref() == Some(cluster) && listed_at == own_address
    }
}

/// The message for the operator of a node whose cluster node `by` has replaced with `successor`.
pub(crate) fn replaced_message(by: u64, successor: &str) -> String {
    let join = if own_unit::has_systemd() {
        format!("run `aspenctl join {MEMBER_FILE} --replace --cluster-id {successor}` here")
    } else {
        format!(
            "start this node empty with cluster.join = true, and run `aspenctl members add ID \
             HOST:PORT` on node {by}"
        )
    };
    format!(
        "a restore or new-cluster on node {by} has replaced this cluster with {successor}. The data \
         here is unchanged. To join the new cluster, {join}. If that was a mistake, stop all nodes, \
         run `aspenctl new-cluster` on a node with the data that you want to keep, and do not start \
         node {by} on its present data again"
    )
}
