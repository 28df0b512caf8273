//! The clusters that a restore or `new-cluster` has replaced on this node.
//!
//! The remaining members of a replaced cluster keep connecting to this node's address, and this node's
//! response to their hello fences them. This node never connects to them in order to fence them. So a
//! restore drill fences nobody, even on a clone of a member's machine, because no member connects to
//! the clone's address.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use aspen_base::os::own_unit;
use aspen_base::protocol::advice::MEMBER_FILE;
use aspen_migration::raft_log::{Log, LogError};

/// Key of the [`Predecessors`], as JSON, in the log's metadata table.
const PREDECESSORS: &str = "predecessors";

/// An index from here on is ignored: `start::index_jump` never jumps this far, so the index was read
/// from a corrupt file. One flipped bit must not push the new cluster's indexes beyond the integers
/// that JavaScript can represent.
const MAX_INDEX: u64 = 1 << 52;

/// What is known of the replaced clusters: enough to recognize their members, and to continue with
/// higher log indexes than theirs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Predecessors {
    /// The IDs of the clusters whose data this node had before.
    pub clusters: BTreeSet<String>,
    /// The highest log index that any replaced cluster is known to have reached.
    pub index: u64,
    /// The cluster whose backup was restored.
    pub backup_of: Option<String>,
}

impl Predecessors {
    pub(crate) fn load(log: &Log) -> Result<Self, LogError> {
        Ok(Self::decode(log.meta(PREDECESSORS)?.as_ref()))
    }

    /// Like [`Self::load`], from the metadata `records` of a log that is not open.
    pub fn among(records: &BTreeMap<String, Vec<u8>>) -> Self {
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

    pub fn add(&mut self, other: Self) {
        self.clusters.extend(other.clusters);
        self.note_index(other.index);
        self.backup_of = self.backup_of.take().or(other.backup_of);
    }

    pub fn note_index(&mut self, index: u64) {
        if index < MAX_INDEX {
            self.index = self.index.max(index);
        }
    }

    /// Whether this node has replaced `cluster`, which lists it as a member at `listed_at`.
    ///
    /// A restore on a new machine knows only the cluster of its backup, and so does a restore drill.
    /// The address tells them apart: if the restore was given the member's address (`own_address`
    /// equals `listed_at`), the operator meant it to take that member's place.
    pub(crate) fn include(&self, cluster: &str, listed_at: &str, own_address: &str) -> bool {
        self.clusters.contains(cluster)
            || self.backup_of.as_deref() == Some(cluster) && listed_at == own_address
    }
}

/// The message for the operator of a node whose cluster was replaced. Node `by` has replaced it, and
/// `successor` is the new cluster's ID.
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
