//! The members that a corrupt node can ask for their rows.

use openraft::async_runtime::WatchReceiver as _;

use crate::raft::context::Context;

/// Another member of the cluster.
pub(super) struct OtherMember {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) is_voter: bool,
}

/// All members except this node; `None` while this node knows no membership.
pub(super) fn other_members(context: &Context) -> Option<Vec<OtherMember>> {
    let metrics = context.raft.server_metrics();
    let members = metrics.borrow_watched().membership_config.clone();
    members.nodes().next()?;
    let others = members.nodes().filter(|(id, _)| **id != context.id);
    let others = others.map(|(id, node)| OtherMember {
        id: *id,
        address: node.addr.clone(),
        is_voter: members.voter_ids().any(|voter| voter == *id),
    });
    Some(others.collect())
}
