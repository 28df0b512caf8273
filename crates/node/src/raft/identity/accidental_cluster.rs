//! Keeps a member that has lost its data from serving as a cluster of its own.
//!
//! The first node of a cluster that has grown is still configured as a single node. If it starts with
//! an empty data directory, it knows nothing of the other members, and bootstraps a new cluster. It can
//! learn of the mistake only from the other members, which keep connecting to its address. So a single
//! node that is configured for peers listens for them, and is fenced if a node of another cluster lists
//! it as a member. While the node holds no key, it also waits briefly for such a connection before it
//! serves clients.
//!
//! If no member can connect, the node serves as a new single node until one does. If its configuration has no
//! setting for peers, it does not listen for them at all. The node does not note in its configuration that
//! its cluster has grown, because a tool that manages that file would remove the note.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::raft::context::Context;
use crate::raft::identity::records;
use crate::raft::network::LocalNode;
use crate::raft::network::handshake::sanitize;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::protocol::peer::Hello;

/// How often a waiting node checks whether it is fenced.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for as long as a running cluster needs to connect to this node, or until this node is fenced.
/// A leader reconnects within [`CONNECT_TIME`], and without a leader, each voter asks for votes within
/// two election timeouts.
pub(crate) async fn wait_for_former_peers(context: &Context) {
    let (local, time) = (
        context.peers.local(),
        CONNECT_TIME.max(2 * context.election_timeout),
    );
    tracing::info!(target: "aspen::raft::start", "This node is alone and has no keys: waiting {time:?} for former members");
    let deadline = Instant::now() + time;
    while local.cluster.fenced().is_none() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

/// Handles a `hello` from another cluster. Fences this node, also at every later start, if this node is
/// alone and the other cluster lists it as a member. A node on which an operator has bootstrapped a
/// cluster on purpose is not fenced, because the nodes of its old cluster may still connect.
pub(crate) async fn fence_if_listed(local: &LocalNode, hello: &Hello) {
    let (own, from) = (local.id(), hello.from);
    let [_, own_address] = &hello.addresses;
    let is_listed = !hello.provisional && !own_address.is_empty();
    let Some((log, path)) = local.recorder.log_and_path.get().cloned() else {
        return;
    };
    if !is_listed || local.cluster.member_ids() != [own] {
        return;
    }
    let cause = format!(
        "node {from} lists node {own} as a member of cluster {}, but the data directory of node \
         {own} was emptied or replaced. {}. Only if that cluster is given up, keep this node on its \
         own: stop it, and run `aspenctl new-cluster`",
        sanitize(&hello.cluster),
        next_step(&NodeState::LostMember)
    );
    let identity = blocking(move || records::recorded(&log, &path)).await;
    if matches!(identity, Ok(Ok(Some(identity))) if identity.since.is_none()) {
        local.cluster.supersede(&cause, None);
    }
}
