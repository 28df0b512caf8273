//! Checks that the data belongs to the cluster in the node's `ClusterRecord`, which is kept outside the
//! data directory. Nothing here touches a file.
//!
//! | the data directory has | a start |
//! |---|---|
//! | no cluster yet | needs `start-empty`, unless the node only waits for a leader |
//! | what `restore`, `new-cluster` or `join` has just prepared | changes the record |
//! | anything else, while the recorded disk is not mounted | is refused |
//! | an older copy of a member, or of a node that has moved | is refused |
//! | the recorded cluster | goes ahead |
//! | legacy data, as after a rollback | changes the record |
//! | a former cluster of this node, whose files were put back | changes the record |
//! | a cluster that has added this node, with `cluster.join` | changes the record |
//! | another cluster | is refused |
//!
//! A start recognizes a deliberate change of cluster by the data that `restore`, `new-cluster` or `join`
//! has left. So those commands need not update the record, which they could not find for every unit or
//! container.

use crate::migration::detect::facts::DirectoryFacts;
use crate::migration::detect::facts::contents::FileContents;
use crate::migration::detect::request::ConfiguredNode;
use crate::migration::detect::start_problem::{ForeignData, StartProblem};
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::model::entry::Vote;

/// Fails if the node has come further than this copy of its data, which lacks writes or votes.
pub(super) fn require_newest_copy(
    directory: &DirectoryFacts,
    contents: &FileContents,
) -> Result<(), StartProblem> {
    let Some(log) = &contents.log else {
        return Ok(());
    };
    let last = log.with_state.last.max(contents.state.last_applied);
    let reached = log.vote.map(Vote::position).max(last);
    let ahead = directory
        .positions
        .iter()
        .filter(|it| Some(it.incarnation) == log.incarnation && Some(it.reached) > reached);
    let records = Vec::from_iter(ahead.map(|it| it.file.clone()));
    if records.is_empty() {
        return Ok(());
    }
    Err(StartProblem::OlderCopy {
        records,
        former_dir: directory.record.as_ref().map(|it| it.data_dir.clone()),
        is_member: contents.applied_members().nodes.len() > 1,
    })
}

/// Applies the table in this module's documentation. Returns the new record, if the record has to change.
pub(super) fn check(
    directory: &DirectoryFacts,
    contents: &FileContents,
    node: &ConfiguredNode,
) -> Result<Option<ClusterRecord>, StartProblem> {
    let Some(record) = &directory.record else {
        return Ok(None);
    };
    let identity = contents.identity();
    let applied = contents.state.last_applied;
    let agreed = identity
        .filter(|it| !it.provisional)
        .map(|it| it.cluster_id.clone());
    let found = agreed.or(contents.state.cluster.clone());
    let refusal = || {
        Err(StartProblem::ForeignData(Box::new(ForeignData {
            record: record.clone(),
            found: found.clone(),
            is_new: contents.is_new(),
            missing_mount: directory.missing_mount.clone(),
        })))
    };
    let is_mounted = directory.missing_mount.is_none();
    if contents.is_new() {
        if directory.has_start_empty {
            let mut emptied = record.clone().in_cluster(None);
            emptied.has_data = false;
            return Ok(Some(emptied));
        }
        // The files of a legacy node that never had a cluster are empty, and may stay so for good.
        let may_be_empty = if directory.is_legacy {
            is_mounted
        } else {
            node.join || node.members.len() > 1
        };
        return if may_be_empty || !record.has_data {
            Ok(None)
        } else {
            refusal()
        };
    }

    let has_history = contents.log.as_ref().is_some_and(|log| log.has_history);
    let is_prepared = identity.is_some_and(|identity| {
        let is_founded = identity.since > applied.map(|id| id.index);
        is_founded || !identity.provisional && !has_history && applied.is_none()
    });
    let is_own = match (&found, &record.cluster_id) {
        (_, None) => true,
        (Some(found), Some(recorded)) => {
            let was_added = node.join && contents.applied_members().nodes.len() > 1;
            found == recorded || record.former.contains(found) || was_added
        }
        // Legacy data has no cluster ID. A node that has begun to form a new cluster has none either.
        (None, Some(_)) => identity.is_none() || applied.is_some() || directory.is_legacy,
    };
    if !(is_prepared || is_own && is_mounted) {
        return refusal();
    }
    Ok((found != record.cluster_id).then(|| record.clone().in_cluster(found)))
}
