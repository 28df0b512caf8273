//! What this node knows of its cluster: the ID, the members, the feature level, and whether this
//! node still belongs to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::recorder::Recorder;
use super::records::{self, NodeIdentity};
use aspen_base::telemetry::events;

const TARGET: &str = "aspen::raft::identity";

/// A random ID for a new cluster.
#[must_use]
pub fn new_cluster_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The cluster, as `node` sees it.
pub(crate) struct ClusterView {
    node: u64,
    recorder: Arc<Recorder>,
    /// Signals that the connections to a peer may have to close.
    changes: watch::Sender<()>,
    state: RwLock<ClusterFacts>,
}

#[derive(Default)]
struct ClusterFacts {
    /// The cluster's ID; `None` until it is known. This node needs it to connect to others.
    cluster: Option<String>,
    /// True while the cluster has not yet agreed on the ID in `cluster`.
    provisional: bool,
    /// See [`ClusterView::set_joining`].
    joins: bool,
    /// The log index of the membership in `members`; `None` while the Raft log has none.
    membership_index: Option<u64>,
    members: BTreeMap<u64, String>,
    feature_level: u32,
    /// Why this node is fenced; `None` if it is not.
    fenced: Option<String>,
    /// See [`ClusterView::supersede`].
    is_superseded: bool,
    /// The member whose recovery has superseded this cluster, if that is the only reason for `fenced`.
    replaced_by: Option<u64>,
    /// The log index and the members of the latest membership that a peer has reported.
    reported_members: (Option<u64>, Vec<u64>),
    /// The log index of the latest membership without this node that a peer has reported.
    removed_at: Option<u64>,
}

impl ClusterView {
    pub(crate) fn new(node: u64, recorder: Arc<Recorder>, changes: watch::Sender<()>) -> Self {
        Self {
            node,
            recorder,
            changes,
            state: RwLock::default(),
        }
    }

    /// Sets the cluster's ID in memory.
    pub(crate) fn set_id(&self, cluster: &str, provisional: bool) {
        let mut state = self.state.write();
        state.cluster = Some(cluster.to_owned());
        state.provisional = provisional;
    }

    /// Lets this node join the cluster of the first node that connects with an agreed cluster ID.
    pub(crate) fn set_joining(&self) {
        self.state.write().joins = true;
    }

    pub(crate) fn id(&self) -> Option<String> {
        self.state.read().cluster.clone()
    }

    /// The ID, and whether it is provisional, read under one lock. The agreed ID may replace the
    /// provisional ID at any time, so two separate reads could report the provisional ID as agreed.
    pub(crate) fn id_and_provisional(&self) -> Option<(String, bool)> {
        let state = self.state.read();
        Some((state.cluster.clone()?, state.provisional))
    }

    /// The ID on which the cluster has agreed.
    pub(crate) fn agreed_id(&self) -> Option<String> {
        let (id, provisional) = self.id_and_provisional()?;
        (!provisional).then_some(id)
    }

    pub(crate) fn is_provisional(&self) -> bool {
        self.state.read().provisional
    }

    /// Whether [`Self::set_joining`] was called. It matters only while this node has no cluster.
    pub(crate) fn joins(&self) -> bool {
        self.state.read().joins
    }

    /// Sets the members and their addresses. `at` is the log index of this membership.
    pub(crate) fn set_members(&self, at: Option<u64>, members: BTreeMap<u64, String>) {
        let mut state = self.state.write();
        (state.membership_index, state.members) = (at, members);
    }

    /// The feature level that the cluster uses, as far as this node knows.
    pub(crate) fn feature_level(&self) -> u32 {
        self.state.read().feature_level
    }

    pub(crate) fn set_feature_level(&self, level: u32) {
        self.state.write().feature_level = level;
    }

    pub(crate) fn membership_index(&self) -> Option<u64> {
        self.state.read().membership_index
    }

    /// A member's address in the membership; empty if `id` is no member.
    pub(crate) fn address_of(&self, id: u64) -> String {
        let state = self.state.read();
        state.members.get(&id).cloned().unwrap_or_default()
    }

    pub(crate) fn member_ids(&self) -> Vec<u64> {
        self.state.read().members.keys().copied().collect()
    }

    pub(crate) fn is_member(&self, id: u64) -> bool {
        self.state.read().members.contains_key(&id)
    }

    /// Why this node takes no part in the cluster, if it is fenced.
    pub(crate) fn fenced(&self) -> Option<String> {
        self.state.read().fenced.clone()
    }

    /// Fences this process until it ends, and so closes its connections. The first reason is kept.
    pub(crate) fn fence(&self, reason: &str) {
        let mut state = self.state.write();
        state.replaced_by = None;
        if state.fenced.is_none() {
            state.fenced = Some(reason.to_owned());
            drop(state);
            self.changes.send_replace(());
            tracing::error!(
                target: TARGET, MESSAGE_ID = events::NODE_BARRED,
                ASPEN_MEMBER = self.node,
                "This node takes no part in the cluster: {reason}"
            );
        }
    }

    /// Fences this node, also at every later start, because another cluster has the data that clients
    /// want: after a recovery on the member `by`, if there was one. The fencing takes effect at once, even if
    /// its record in the log has to wait for disk space.
    pub(crate) fn supersede(&self, reason: &str, by: Option<u64>) {
        let by = by.filter(|_| self.fenced().is_none() || self.state.read().replaced_by.is_some());
        if let Some((log, _)) = self.recorder.log_and_path.get() {
            records::save_superseded(log, reason, by);
        }
        self.state.write().is_superseded = true;
        self.fence(reason);
        self.state.write().replaced_by = by;
    }

    /// Whether node `id` is a member in the latest membership that this node has heard of.
    pub(crate) fn is_still_member(&self, id: u64) -> bool {
        let state = self.state.read();
        let (at, reported) = &state.reported_members;
        state.members.contains_key(&id) && (*at <= state.membership_index || reported.contains(&id))
    }

    /// Notes the membership, at index `at`, of a peer in this cluster. A recovery replaces a cluster only by
    /// taking a member's place, so this node is no longer fenced for one on a node that had been removed.
    pub(crate) fn note_members_of_peer(&self, at: Option<u64>, members: &[u64]) {
        let mut state = self.state.write();
        if members.is_empty() || at <= state.membership_index.max(state.reported_members.0) {
            return;
        }
        state.reported_members = (at, members.to_vec());
        let Some(by) = state.replaced_by.take_if(|by| !members.contains(by)) else {
            return;
        };
        state.fenced = None;
        state.is_superseded = false;
        drop(state);
        if let Some((log, _)) = self.recorder.log_and_path.get() {
            records::clear_superseded(log);
        }
        tracing::info!(
            target: TARGET,
            "This node takes part in its cluster again: node {by} had been removed before its recovery"
        );
    }

    /// Whether [`Self::supersede`] was called. Then not even a stale read is answered.
    pub(crate) fn is_superseded(&self) -> bool {
        self.state.read().is_superseded
    }

    /// Whether a peer has reported a membership that lacks this node and is newer than the local
    /// one.
    pub(crate) fn is_removed(&self) -> bool {
        let state = self.state.read();
        state.removed_at > state.membership_index
    }

    /// Notes that another node knows a membership, at index `at`, without this node.
    pub(crate) fn record_removal(&self, at: u64) {
        let mut state = self.state.write();
        let is_newer = state.membership_index.is_some() && Some(at) > state.membership_index;
        if is_newer && Some(at) > state.removed_at {
            state.removed_at = Some(at);
            drop(state);
            tracing::warn!(
                target: TARGET, MESSAGE_ID = events::NODE_REMOVED,
                ASPEN_MEMBER = self.node,
                "This node is not a member of the cluster any more (since entry {at}); stop it, \
                 or add it again with `aspenctl members add` on a member"
            );
        }
    }

    /// Records `cluster` as this node's cluster ID. If the cluster has `agreed` on it, it is final.
    /// Fails if two final IDs differ, or if writing to the Raft log fails.
    pub(crate) async fn record_id(
        self: &Arc<Self>,
        cluster: &str,
        agreed: bool,
    ) -> Result<(), String> {
        let view = Arc::clone(self);
        let cluster = cluster.to_owned();
        // Write in a separate task. The calling handshake may time out during a slow sync, and the next
        // handshake must still find the ID in memory.
        let recording = tokio::spawn(async move { view.write_id(&cluster, agreed).await });
        recording
            .await
            .map_err(|_| format!("node {} is stopping", self.node))?
    }

    async fn write_id(&self, cluster: &str, agreed: bool) -> Result<(), String> {
        let _recording = self.recorder.recording.lock().await;
        {
            let state = self.state.read();
            let is_final = state.cluster.is_some() && !state.provisional;
            match &state.cluster {
                // A handshake that chose a provisional ID may finish after the agreed ID was recorded.
                Some(ours) if is_final && (ours == cluster || !agreed) => return Ok(()),
                Some(ours) if is_final => {
                    return Err(format!("node {} belongs to cluster {ours}", self.node));
                }
                Some(ours) if !agreed && ours == cluster => return Ok(()),
                _ => tracing::info!(target: TARGET, "This node belongs to cluster {cluster}"),
            }
        }
        let identity = NodeIdentity {
            node_id: self.node,
            cluster_id: cluster.to_owned(),
            provisional: !agreed,
            since: None,
        };
        self.recorder
            .record(move |log, path| records::record(log, &identity, path))
            .await?;
        self.set_id(cluster, !agreed);
        Ok(())
    }
}
