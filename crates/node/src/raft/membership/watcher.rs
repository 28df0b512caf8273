//! Reacts to membership changes, on every node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::raft::context::Context;
use crate::raft::identity::{announce_feature_level, cluster_id, records};
use crate::raft::liveness::leadership_transfer;
use crate::raft::network::Peers;
use crate::raft::router::Router;
use crate::raft::timing::CONNECT_TIME;
use crate::raft::types::{addresses, to_stored};
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::peer::{Call, PeerResponse};
use aspen_base::telemetry::events;

/// The pause before a failed handshake with a member is retried.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(2);

/// The pause between attempts to complete an interrupted membership change.
const COMPLETE_CHANGE_PAUSE: Duration = Duration::from_secs(1);

/// How often a learner without a leader asks whether it is still a member.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the task that runs [`watch_membership`] and the other loops of this file. The task also makes
/// the cluster agree on its ID, and announces the cluster's feature level.
pub(crate) fn start(leader: &Router) -> AbortHandle {
    let (leader, machine) = (leader.clone(), Arc::clone(&leader.context.state_machine));
    let task = tokio::spawn(async move {
        tokio::join!(
            watch_membership(&leader),
            record_elections(&leader.context),
            record_committed(&leader.context),
            notice_removal(&leader),
            cluster_id::agree(&leader, machine.as_ref()),
            announce_feature_level::run(leader.context.peers.local(), machine.as_ref()),
        )
    });
    task.abort_handle()
}

/// Passes each new membership to the network layer, warns when this node is removed, and completes
/// a change that a leader left halfway.
async fn watch_membership(leader: &Router) {
    let (raft, peers) = (&leader.context.raft, &leader.context.peers);
    let mut changes = raft.server_metrics();
    let mut was_member = false;
    let mut previous_members = BTreeMap::new();
    // Dropping the set aborts its task.
    let mut handshakes = JoinSet::new();
    loop {
        let metrics = changes.borrow_watched().clone();
        let membership = &metrics.membership_config;
        let members = addresses(membership);
        let is_member = members.contains_key(&metrics.id);
        // An empty membership is no removal: an initial member knows no members while it replaces its
        // own first entry with the first leader's.
        if was_member && !is_member && !members.is_empty() {
            tracing::warn!(
                target: "aspen::raft::membership",
                MESSAGE_ID = events::NODE_REMOVED,
                ASPEN_MEMBER = metrics.id,
                "This node is not a member of the cluster any more; you can stop this node"
            );
        }
        was_member = is_member;
        let membership_index = membership.log_id().as_ref().map(|id| id.index());
        if members != previous_members {
            previous_members.clone_from(&members);
            handshakes.abort_all();
            handshakes.detach_all();
            handshakes.spawn(handshake_with_all(peers.clone(), members.clone()));
        }
        // While the log has no membership, the network layer keeps the members from the
        // configuration.
        if membership_index.is_some() {
            peers.local().cluster.set_members(membership_index, members);
        }
        if metrics.state == ServerState::Leader {
            // A process that leads is admitted (`liveness::leader_contact`). That is safe, because a
            // majority elected it: a node never resumes its leadership after a restart
            // (`start::consensus`).
            peers.local().leader_contact.record_own_leadership();
            let is_joint = membership.get_joint_config().len() > 1;
            if is_joint && metrics.committed_membership_config == metrics.membership_config {
                leader.complete_change().await;
                // The attempt fails until a majority has answered the new leader. That answer might
                // not change these metrics, so retry after a pause even if they stay the same.
                match timeout(COMPLETE_CHANGE_PAUSE, changes.changed()).await {
                    Ok(Err(_)) => return,
                    _ => continue,
                }
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Notes when this node is elected. This is a loop of its own, because [`watch_membership`] may wait
/// for seconds while it completes a change, and would notice the election late.
async fn record_elections(context: &Context) {
    let contact = &context.peers.local().leader_contact;
    let mut changes = context.raft.server_metrics();
    loop {
        let metrics = changes.borrow_watched().clone();
        if metrics.state == ServerState::Leader {
            contact.record_election(metrics.vote.leader_id.term);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the last committed membership in the log's metadata, for the checks of the next start.
async fn record_committed(context: &Context) {
    let log = context.log.clone();
    let Ok(mut recorded) = blocking(move || records::committed_membership(&log)).await else {
        return;
    };
    let mut changes = context.raft.server_metrics();
    loop {
        let committed = to_stored(&changes.borrow_watched().committed_membership_config);
        if committed.log_id.is_some() && recorded.as_ref() != Some(&committed) {
            records::save_committed_membership(&context.log, &committed);
            recorded = Some(committed);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Lets a learner find out that it was removed. A voter learns that when it asks for votes, but a
/// learner sends no request of its own accord.
async fn notice_removal(leader: &Router) {
    let (context, local) = (&leader.context, leader.context.peers.local());
    loop {
        sleep(REMOVAL_POLL_INTERVAL).await;
        let metrics = context.raft.metrics().borrow_watched().clone();
        let known = leadership_transfer::known_leader(&metrics, local, context.election_timeout);
        let is_learner =
            metrics.state == ServerState::Learner && leader.inactive_reason().is_none();
        if !is_learner || known.is_some() {
            continue;
        }
        let voters = metrics.membership_config.voter_ids();
        for id in voters.filter(|id| *id != local.id()).collect::<Vec<_>>() {
            let response = context.peers.call(id, "", &Call::Disk, CONNECT_TIME);
            if let Ok(PeerResponse::NoMember(at)) = response.await {
                local.cluster.record_removal(at);
            }
        }
    }
}

/// Does a handshake with each member whose identity is not known yet, and retries until all are
/// known or this node is fenced. Followers send each other no Raft messages, so without this task
/// they might never learn each other's identity. A node needs that identity to notice later that
/// the member has lost its data, runs on an older copy, or belongs to another cluster with the same
/// members.
async fn handshake_with_all(peers: Peers, mut members: BTreeMap<u64, String>) {
    let local = peers.local();
    loop {
        members.retain(|id, _| *id != local.id() && !local.known.knows_process(*id));
        if members.is_empty() || local.cluster.fenced().is_some() {
            return;
        }
        for (id, address) in &members {
            peers.exchange_identities(*id, address).await;
        }
        members.retain(|id, _| !local.known.knows_process(*id));
        if !members.is_empty() {
            sleep(HANDSHAKE_RETRY).await;
        }
    }
}
