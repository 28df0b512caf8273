//! Makes the plan of a start: a pure function from the facts to steps, warnings and problems.
//!
//! Nothing here touches a file. Problems are collected in the plan, so that the operator sees them
//! together. But a problem that hides which files hold the data ends the planning early, and the plan
//! then has no steps.
//!
//! - `steps` lists the steps.
//! - `torn_commits` decides whether the commit before a torn one may be used.
//! - `node_checks` compares the settings with the data, with the help of `members` and `peer_addresses`.
//! - `recorded_cluster` compares the data with the node's record of its cluster.

pub mod members;
mod node_checks;
mod peer_addresses;
mod recorded_cluster;
pub(super) mod steps;
pub(super) mod torn_commits;

use std::path::Path;

use self::node_checks::NodeChecks;
use super::facts::contents::FileContents;
use super::facts::data_files::DataFiles;
use super::facts::{DataFacts, DirectoryFacts, StartFacts};
use super::plan::{StartPlan, StartWarning, Unchecked};
use super::request::{ConfiguredNode, PlanCaller, StartRequest};
use super::start_problem::StartProblem;
use crate::redb::check::CommitChoice;

/// Decides what the start `request` does about `facts`.
pub(super) fn plan(request: &StartRequest<'_>, facts: StartFacts) -> StartPlan {
    let mut plan = StartPlan::default();
    if let Err(error) = plan_all(request, facts, &mut plan) {
        plan.refuse(error, request.caller);
    }
    plan
}

/// Fills in `plan`. Returns an error only for a problem that hides which files hold the data.
fn plan_all(
    request: &StartRequest<'_>,
    facts: StartFacts,
    plan: &mut StartPlan,
) -> Result<(), StartProblem> {
    let mut directory = facts.directory;
    if !directory.files_elsewhere.is_empty() {
        let files = directory.files_elsewhere.into_iter();
        plan.errors.extend(files.map(StartProblem::FileElsewhere));
        return Ok(());
    }
    require_log_of_live_migration(&directory)?;
    let Some(data) = facts.data else {
        plan.unchecked.push(Unchecked::HotJournal);
        return Ok(());
    };
    let DataFacts {
        files,
        contents,
        unwritable,
    } = data?;
    let contents = match contents {
        Ok(contents) => Some(contents),
        // Without a node, plan on: the step that needs the file will report why it cannot be read.
        Err(_) if request.node.is_none() => None,
        Err(error) if request.caller == PlanCaller::DryRunWhileRunning => {
            plan.refuse(error, request.caller);
            None
        }
        Err(error) => return Err(error),
    };
    let steps = steps::list(request, &directory, &files, contents.as_ref());
    if let Some(contents) = &contents {
        check_torn_commits(request.caller, &files, contents, plan)?;
        if !contents.stale_ttls.is_empty() {
            let count = contents.stale_ttls.len();
            plan.warnings.push(StartWarning::TtlsCleared(count));
        }
    }
    if !files.inventory.orphans.is_empty() {
        let orphans = files.inventory.orphans.clone();
        plan.warnings.push(StartWarning::CompanionsLeft(orphans));
    }
    if let (Some(node), Some(contents)) = (&request.node, &contents) {
        let configured = ConfiguredNode::of(node);
        let without_state = directory.without_state.take();
        let checks = NodeChecks {
            config: node,
            node: &configured,
            request,
            directory: &directory,
            files: &files,
            contents,
        };
        if let Some(missing_state) = without_state {
            plan.initial_state = checks.initial_state(missing_state)?;
        }
        checks.run(plan);
        // Files that do not fit each other say nothing reliable about their cluster.
        if plan.errors.is_empty() {
            match recorded_cluster::check(&directory, contents, &configured) {
                Ok(record) => plan.record = record,
                Err(problem) => plan.errors.push(problem),
            }
        }
        // A running node's log is read without its newest entries.
        if plan.errors.is_empty() && request.caller != PlanCaller::DryRunWhileRunning {
            let checked = recorded_cluster::require_newest_copy(&directory, contents);
            plan.errors.extend(checked.err());
        }
        if !unwritable.is_empty() {
            let database = files.database().map(Path::to_owned);
            plan.errors.push(StartProblem::Unwritable {
                paths: unwritable,
                database,
            });
        }
    }
    plan.steps = steps;
    Ok(())
}

/// Refuses the start if the Raft log of an unfinished live migration is missing or was replaced. The
/// writes since that migration began are only in that log. A legacy log is taken over before the marker
/// is made, so a legacy log beside the marker must have been put there later.
fn require_log_of_live_migration(directory: &DirectoryFacts) -> Result<(), StartProblem> {
    let Some(live) = &directory.live_migration else {
        return Ok(());
    };
    if live.has_legacy_log {
        return Err(StartProblem::LiveLogReplaced);
    }
    match live.state.clone() {
        Some(state) if !live.has_log => Err(StartProblem::LiveLogMissing { state }),
        _ => Ok(()),
    }
}

/// Decides whether a file that is to be converted or taken over may be read at the commit before its torn
/// last one. A file that the node opens in place needs no such decision: redb recovers it, and the usual
/// comparison of log and state machine applies.
fn check_torn_commits(
    caller: PlanCaller,
    files: &DataFiles,
    contents: &FileContents,
    plan: &mut StartPlan,
) -> Result<(), StartProblem> {
    let mut torn = Vec::new();
    if contents.state_commit == CommitChoice::BeforeTorn && files.converts() {
        torn.extend(files.state.clone());
    }
    if contents.log_commit() == CommitChoice::BeforeTorn && files.has_legacy_log() {
        torn.push(files.log.clone());
    }
    for path in torn {
        if caller == PlanCaller::DryRunWhileRunning {
            plan.note(Unchecked::BeingWritten);
        } else if torn_commits::lose_nothing(files.state.is_some(), contents) {
            plan.warnings.push(StartWarning::TornCommit(path));
        } else {
            return Err(StartProblem::LastCommitNeeded(path));
        }
    }
    Ok(())
}
