//! Checks that the node's ID and initial members in the settings agree with its data. Nothing here
//! touches a file.
//!
//! `raft` repeats these checks once it has opened the log, because a program that embeds a node makes no
//! plan.

use std::collections::BTreeSet;
use std::path::Path;

use crate::migration::detect::request::ConfiguredNode;
use crate::migration::detect::start_problem::{NodeFiles, StartProblem};
use aspen_base::model::limits::MAX_VOTERS;
use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::raft_metadata::Membership;

/// Checks the initial members of the cluster that `node` is to bootstrap. If none are configured, the
/// node bootstraps a cluster of its own.
pub fn check_initial(node: &ConfiguredNode) -> Result<(), StartProblem> {
    if node.members.len() > MAX_VOTERS {
        return Err(StartProblem::TooManyInitial);
    }
    if !node.members.is_empty() && !node.members.contains_key(&node.id) {
        return Err(StartProblem::NotInitial);
    }
    Ok(())
}

/// Refuses data that does not belong to node `id`. The identity that is `recorded` in the log decides. If
/// there is none, `id` must be in `membership`, unless that is empty.
pub fn check_owner(
    recorded: Option<&NodeIdentity>,
    membership: &Membership,
    id: u64,
    log: &Path,
) -> Result<(), StartProblem> {
    match recorded {
        Some(identity) if identity.node_id == id => Ok(()),
        Some(identity) => Err(StartProblem::OtherNode {
            recorded: identity.node_id,
            cluster_id: identity.cluster_id.clone(),
            log: log.to_owned(),
        }),
        None if membership.nodes.is_empty() || membership.nodes.contains_key(&id) => Ok(()),
        None => Err(StartProblem::NoMember {
            members: membership.nodes.keys().copied().collect(),
            log: log.to_owned(),
        }),
    }
}

/// Why a state machine without its log cannot take part in a cluster: the log held the votes that
/// this node gave and the entries that it acknowledged. `None` if the node is alone, both in
/// `membership` and in its settings.
pub fn without_log(
    membership: &Membership,
    node: &ConfiguredNode,
    files: &NodeFiles,
) -> Option<StartProblem> {
    let members = membership.nodes.keys().chain(node.members.keys());
    let members: BTreeSet<_> = members.copied().collect();
    if !node.join && members.len() <= 1 {
        return None;
    }
    Some(StartProblem::LogMissing {
        members: members.into_iter().collect(),
        files: files.clone(),
    })
}
