//! Forms a cluster of the nodes that `cluster.initial_members` names, at their first start.
//!
//! A node without entries stands for election only after all other initial members have answered that
//! they have applied no entry either. A majority is not enough: that majority may consist of members
//! that have lost their disks, while the member with the data is down. An empty node still votes, so a
//! member with data, legacy data included, needs only a majority to be elected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;

use super::checks;
use crate::raft::identity::cluster_view::new_cluster_id;
use crate::raft::network::Peers;
use crate::raft::options::Options;
use crate::raft::run_state::RunState;
use crate::raft::shared_state::SharedState;
use crate::raft::start_error::StartError;
use crate::raft::storage::log_storage::LogStore;
use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::fs::durable;
use aspen_base::model::entry::{Entry, Payload};
use aspen_base::model::raft_metadata::{LogId, Membership, NodeAddress};
use aspen_base::protocol::peer::{Call, PeerResponse};
use aspen_base::telemetry::events;
use aspen_migration::migration::detect::messages::ids;

/// The pause between the handshakes of [`Formation::spawn_call_back`]. They only let this node learn
/// and report that it is fenced, so they need not be frequent.
const CALL_BACK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two rounds of questions to the initial members.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

/// Writes the first entry, the membership, and returns the members. Each initial member writes its
/// own entry; the first leader's entry replaces the others. openraft's `initialize` is not used:
/// the node would ask for votes without a pre-vote, and a member that starts late would depose the
/// leader.
pub(crate) async fn form(
    store: &LogStore,
    options: &Options,
) -> Result<BTreeMap<u64, String>, StartError> {
    let mut members = options.members.clone();
    if members.is_empty() {
        members.insert(options.id, options.peer_listen.to_string());
    }
    checks::check_initial(options, store.log.path())?;
    let first = Entry {
        log_id: LogId {
            term: 0,
            node_id: options.id,
            index: 0,
        },
        payload: Payload::Membership(initial_membership(&members)),
    };
    store.begin(first).await.map_err(StartError::storage)?;
    Ok(members)
}

/// The provisional cluster ID, by which nodes with the same initial members find each other until
/// they have agreed on an ID. A single node gets a random ID.
pub(crate) fn provisional_id(members: &BTreeMap<u64, String>) -> String {
    if members.len() == 1 {
        return new_cluster_id();
    }
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for (id, address) in members {
        hash.update(&id.to_le_bytes());
        hash.update(&(address.len() as u64).to_le_bytes());
        hash.update(address.as_bytes());
    }
    format!("{:032x}", hash.digest128())
}

/// A membership in which each of these nodes is a voter.
pub(crate) fn initial_membership(members: &BTreeMap<u64, String>) -> Membership {
    let nodes = members.clone().into_iter();
    Membership {
        configs: vec![members.keys().copied().collect()],
        nodes: nodes.map(|(id, addr)| (id, NodeAddress { addr })).collect(),
    }
}

/// The handles that are needed to form a cluster.
pub(crate) struct Formation {
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    pub(crate) shared: Arc<SharedState>,
}

impl Formation {
    /// Spawns a task for an empty initial member that forms no cluster itself. Once a peer has told
    /// this node its cluster's ID, the task does handshakes with the initial `members`, until this node
    /// has a vote or an entry, or is fenced. The reason is that a node learns that it is refused only
    /// in a handshake that it has initiated.
    pub(super) fn spawn_call_back(&self, members: BTreeMap<u64, String>) {
        let (raft, peers) = (self.raft.clone(), self.peers.clone());
        tokio::spawn(async move {
            let cluster = &peers.local().cluster;
            // An error means that this node is stopping.
            while matches!(raft.is_initialized().await, Ok(false)) && cluster.fenced().is_none() {
                if cluster.agreed_id().is_some() {
                    peers.handshake_with_initial_members(&members).await;
                }
                tokio::time::sleep(CALL_BACK_INTERVAL).await;
            }
        });
    }

    /// Spawns a task that waits for the initial members and then starts the first election. If one
    /// of them belongs to another cluster at the first contact, the task fences this node instead.
    pub(super) fn spawn_first_election(&self, members: BTreeMap<u64, String>) {
        let (raft, peers) = (self.raft.clone(), self.peers.clone());
        let shared = Arc::clone(&self.shared);
        // The other initial members compare these addresses with the addresses that they know.
        peers.local().cluster.set_members(Some(0), members.clone());
        shared.run.forming_cluster.store(true, Ordering::Relaxed);
        tokio::spawn(async move {
            let run = &shared.run;
            let stands = match peers.handshake_with_initial_members(&members).await {
                Some(reason) => {
                    peers.local().cluster.fence(&reason);
                    false
                }
                None => tokio::select! {
                    biased;
                    () = until_led(&raft) => false,
                    are_empty = until_all_are_empty(&peers, &members, run) => are_empty,
                },
            };
            *run.formation_wait.lock() = None;
            run.forming_cluster.store(false, Ordering::Relaxed);
            if stands {
                // `true` asks for a pre-vote, which fails if the other nodes already have a leader.
                // The call returns an error only if this node is stopping.
                let _ = raft.trigger().elect(true).await;
            }
        });
    }
}

/// Resolves once a leader has sent this node an entry, or the node stops.
async fn until_led(raft: &Raft) {
    let mut changes = raft.metrics();
    while changes.borrow_watched().last_log_index.unwrap_or(0) == 0 {
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Asks the other `members` until all answer that they are empty. Returns `false` if this node is fenced.
async fn until_all_are_empty(
    peers: &Peers,
    members: &BTreeMap<u64, String>,
    run: &RunState,
) -> bool {
    let local = peers.local();
    while local.cluster.fenced().is_none() {
        let others = members.iter().filter(|(id, _)| **id != local.id());
        let asked = others.map(|(id, address)| async move {
            (
                *id,
                peers
                    .call(*id, address, &Call::Condition, CONNECT_TIME)
                    .await,
            )
        });
        let mut silent = Vec::new();
        let mut with_data = Vec::new();
        for (id, answer) in join_all(asked).await {
            match answer {
                Ok(PeerResponse::Condition(shared)) => with_data.extend(shared.applied.map(|_| id)),
                _ => silent.push(id),
            }
        }
        let wait = match (&with_data[..], &silent[..]) {
            ([], []) => return true,
            ([], _) => format!(
                "Waiting for {}: a new cluster forms only when all initial members have answered",
                nodes(&silent)
            ),
            _ => format!(
                "Waiting for a leader: this node is empty, but there is data on {}",
                nodes(&with_data)
            ),
        };
        if run.formation_wait.lock().replace(wait.clone()).as_ref() != Some(&wait) {
            tracing::info!(target: "aspen::raft::start", "{wait}");
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
    false
}

fn nodes(list: &[u64]) -> String {
    let noun = if list.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids(list))
}

/// Warns that this node is the only member, if its configuration names other nodes. Either this
/// node was first started before the configuration named them, or they were never added.
pub(super) fn warn_of_missing_members(members: &BTreeMap<u64, String>, own: u64, log: &Path) {
    let others = members.keys().filter(|id| **id != own);
    let others: Vec<_> = others.map(u64::to_string).collect();
    if others.is_empty() {
        return;
    }
    tracing::warn!(
        target: "aspen::raft::start",
        MESSAGE_ID = events::MEMBERS_MISSING,
        ASPEN_MEMBER = own,
        "Node {own} is a cluster of its own, and cluster.initial_members also names {}. If the \
         data of node {own} is not needed, stop it, move the files in {} away, create the file \
         start-empty there, and start all nodes again. Otherwise start the other nodes with \
         cluster.join = true, and add them: `aspenctl members add`",
        others.join(", "),
        durable::parent(log).display()
    );
}

/// Logs an error: an operator bootstrapped a cluster on this node, but a node in its configuration
/// belongs to another cluster. That may be the old cluster, or a new cluster that was formed by
/// mistake.
pub(super) fn warn_of_other_cluster(own: u64, other: u64) {
    tracing::error!(
        target: "aspen::raft::start",
        MESSAGE_ID = events::MEMBERS_MISSING,
        ASPEN_MEMBER = other,
        "Node {other} belongs to another cluster than node {own}, which was founded on restored \
         data. Clients that reach node {other} write to that other cluster. Unless its data is \
         needed: stop node {other}, move the files in its data directory away, start it with \
         cluster.join = true, and add it to the cluster of node {own}: `aspenctl members add`"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_the_same_members_agree_on_the_cluster_id_and_lone_nodes_do_not() {
        let two = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        assert_eq!(provisional_id(&two), provisional_id(&two.clone()));
        let other = BTreeMap::from([(1, "a:1".to_owned()), (3, "b:1".to_owned())]);
        assert_ne!(provisional_id(&two), provisional_id(&other));
        let one = BTreeMap::from([(1, "a:1".to_owned())]);
        assert_ne!(provisional_id(&one), provisional_id(&one));
    }
}
