//! The refusals of a Raft log that is missing, or does not belong to the state machine.

use std::path::Path;

use super::commands::{restore, set_node_aside};
use super::{ids, if_others_serve, missing_state};
use crate::config::settings::Backend;
use crate::format::advice::{NodeState, next_step};
use crate::format::raft_metadata::LogId;
use crate::fs::names::{self, DataDir};
use crate::fs::{durable, shell_quote};
use crate::migration::planner::obstacle::{Misfit, NodeFiles};
use crate::migration::planner::request::ConfiguredNode;
use crate::migration::planner::stored_log::Disorder;

/// What is wrong, and the ways out. It follows [`CORRUPTION`](super::CORRUPTION), unless the clusters
/// differ.
pub(crate) fn explain(misfit: &Misfit, files: &NodeFiles, node: &ConfiguredNode) -> String {
    let log = files.log.display();
    let replace = if_others_serve(durable::parent(&files.log));
    let describe = |id: Option<LogId>| id.map_or("nothing".to_owned(), |id| id.to_string());
    match misfit {
        Misfit::LogBeginsLate { first, expected } => format!(
            "the Raft log {log} is damaged: it begins with entry {first}, but should begin with \
             entry {expected}. If this is the only node, move the file away, and start again: the \
             last writes may be missing. {replace}"
        ),
        Misfit::StateEmpty { purged } => {
            let dir = DataDir::new(durable::parent(&files.log));
            let problem = "the state machine is empty and has applied up to nothing";
            missing_state::purged_log(&dir, problem, *purged, node)
        }
        Misfit::LogEndsEarly { applied, last } => format!(
            "the state machine has applied up to {applied}, but the log {log} ends at {}: the log \
             is an older copy, or belongs to another node. Put the newer log back. {replace}. \
             Only if no other node is left, begin a new cluster with this state machine, which has \
             more entries: {}",
            describe(*last),
            restore(files, node)
        ),
        Misfit::OtherEntry { applied, in_log } => format!(
            "the state machine has applied {applied}, but the log {log} holds {in_log} at that \
             index; the two come from different nodes or times: restore both from one backup"
        ),
        Misfit::StateTooOld { applied, purged } => format!(
            "the state machine has applied up to {}, but the log {log} was purged up to {purged}: \
             the entries between are gone. {}",
            describe(*applied),
            advice_for_older_state(*applied, files, node)
        ),
        Misfit::OtherValues { applied, entry } => format!(
            "the state machine has applied up to {applied}, but does not hold what entry {entry} of \
             the log {log} wrote: they come from two copies of this node that ran separately, or \
             somebody changed the database. Restore both from one backup. Only if no other node is \
             left, begin a new cluster with this state machine: {}",
            restore(files, node)
        ),
        Misfit::OtherCluster { found, recorded } => {
            other_cluster(found, recorded, &files.log, &restore(files, node))
        }
    }
}

pub(crate) fn other_cluster(found: &str, recorded: &str, log: &Path, restore: &str) -> String {
    format!(
        "the state machine belongs to cluster {found}, but the Raft log {} belongs to cluster \
         {recorded}: a backup can only begin a new cluster, and cannot join an existing one. Put \
         this node's own state machine back. Only if no other node is left, begin a new cluster \
         with this state machine: {restore}",
        log.display()
    )
}

/// Advice on how to replace a state machine that is older than the log's purge point.
fn advice_for_older_state(
    applied: Option<LogId>,
    files: &NodeFiles,
    node: &ConfiguredNode,
) -> String {
    let replace = if_others_serve(durable::parent(&files.log));
    let newer = match files.backend {
        Backend::Memory => "A state machine in memory begins with memory-snapshot.db, which is \
            missing or older: set cluster.storage_backend to the engine that this node had before"
            .to_owned(),
        Backend::Redb => {
            let redb = files.log.with_file_name(names::STATE_MACHINE_REDB);
            let [old, new] = [".set-aside", ".new"].map(|suffix| {
                shell_quote::path(&durable::unused_name(names::with_suffix(&redb, suffix)))
            });
            let redb = shell_quote::path(&redb);
            format!(
                "If you have newer data in SQLite, convert it: aspen-migrate --source \
                 NEWER/state-machine.db --target {new} --full-verify && mv -T {redb} {old} && mv \
                 -T {new} {redb}"
            )
        }
        Backend::Sqlite => {
            "This is an older copy of state-machine.db: put the newer one back".to_owned()
        }
    };
    if applied.is_none() && files.backend == Backend::Memory {
        return format!("{newer}. {replace}");
    }
    format!(
        "{newer}. {replace}. Only if no other node is left, begin a new cluster with this state \
         machine, without what was written after it: {}",
        restore(files, node)
    )
}

pub(super) fn log_missing(members: &[u64], files: &NodeFiles, node: &ConfiguredNode) -> String {
    format!(
        "the Raft log {} is missing, and the state machine belongs to a cluster of the nodes \
         {}: this node has forgotten what it promised the others, and could undo confirmed \
         writes. {}. Only if the others are permanently lost, begin a new cluster with this data: {}",
        files.log.display(),
        ids(members),
        next_step(&NodeState::LostMember),
        restore(files, node)
    )
}

/// A member whose log is out of order. Its peers are to reach it at `peer`.
pub(super) fn set_back(
    disorder: &Disorder,
    peer: &str,
    files: &NodeFiles,
    node: &ConfiguredNode,
) -> String {
    let id = node.id;
    let mut node = node.clone();
    node.members.insert(id, peer.to_owned());
    format!(
        "node {id} must neither serve nor vote with its data, because {cause}.\n\
         If a majority of the members start without this message, they have all writes. Once \
         they are ready, run this on one of them:\n    aspenctl members remove {id}\n\
         Then move this node's files away:\n    {set_aside}\n\
         Start this node with node.id = {id} and cluster.join = true \
         (ASPEN_CLUSTER__JOIN=true), and run this on one of the others:\n    \
         aspenctl members add {id} {peer}\n\
         If no majority is intact, choose one member: of those without this message, or else of \
         all, the one that has applied the highest index (`aspenctl verify` on its state \
         machine; here {applied}). Stop all nodes, and begin a new cluster on that member \
         alone. On this one, the command would be:\n    {restore}\n\
         Start it, and bring each other member back as above, but without `members remove`",
        cause = disorder.cause(),
        set_aside = set_node_aside(durable::parent(&files.log)),
        applied = disorder.applied.index,
        restore = restore(files, &node),
    )
}
