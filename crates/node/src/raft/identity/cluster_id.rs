//! The cluster's ID.
//!
//! Nodes that form a cluster find each other by an ID that is derived from the members. A second
//! cluster with the same members would have the same ID. So the first leader draws a random ID, and
//! writes it into the log. From then on the ID is in every state machine, snapshot and backup, and
//! distinguishes this cluster from all others. A cluster of an older release keeps its ID.
//!
//! A single node writes the ID before it serves, if nothing else was ever written. On data of an
//! older release, it writes the ID only when the cluster gets a second member.
//!
//! A leader proposes an ID only after it has applied an entry of its own term: then it has applied
//! all earlier proposals. If the log still gets two proposals, every node uses the first one.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep;

use crate::raft::identity::cluster_view::new_cluster_id;
use crate::raft::liveness::leadership_transfer::is_established_leader;
use crate::raft::network::LocalNode;
use crate::raft::router::Router;
use crate::raft::start_error::StartError;
use crate::raft::storage::state_machine::Raft;
use crate::store::StateMachine;
use aspen_base::model::entry::Request;

/// How often a node checks whether the cluster has an ID.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes the ID of a new cluster into its log. This node must be the only voter, and lead.
pub(crate) async fn write(raft: &Raft, local: &LocalNode) -> Result<(), StartError> {
    let name = Request::Name {
        cluster: local.cluster.id().unwrap_or_else(new_cluster_id),
        anew: false,
    };
    let written = raft.client_write(name).await;
    written.map(drop).map_err(StartError::of_call)
}

/// Waits for the cluster's ID and records it. Proposes an ID if this node leads and there is none.
/// While the cluster has only one member, this function only waits for a second one.
pub(crate) async fn agree(router: &Router, machine: &StateMachine) {
    let (raft, local) = (&router.context.raft, router.context.peers.local());
    let mut changes = raft.server_metrics();
    loop {
        let members = changes.borrow_watched().membership_config.clone();
        if members.nodes().count() < 2 {
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        if let Some(cluster) = machine.applied().cluster {
            // Replace only a provisional ID. If the cluster was bootstrapped on old data, the recorded
            // ID is final, and the state machine has the old cluster's ID until it applies the entry
            // with the new ID.
            if local.cluster.is_provisional()
                && let Err(reason) = local.cluster.record_id(&cluster, true).await
            {
                // If the ID cannot be recorded now, the next start records it.
                tracing::debug!(
                    target: "aspen::raft::identity",
                    "The cluster's id {cluster} is not recorded: {reason}"
                );
            }
            return;
        }
        if is_established_leader(&raft.metrics().borrow_watched()) {
            let name = Request::Name {
                cluster: local.cluster.agreed_id().unwrap_or_else(new_cluster_id),
                anew: false,
            };
            router.propose_as_leader(name).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
