//! Decides what a start does with a data directory. Every reason for which a node refuses its data, or
//! its settings for that data, is in this directory.
//!
//! Planning has three stages: read the facts from the disk, apply pure rules to them to get a plan, and
//! put the plan into words. A start hands the plan's steps to `executor`, and a dry run hands them to
//! `dry_run`. Those two find what only reading or writing all data shows: a failed checksum, or a lack of
//! space.
//!
//! - `request` says which start is to be planned, and who asks.
//! - `facts` reads the directory once, without locks.
//! - `decide` has the table that says which state machine holds the data.
//! - `raft_log` reads the Raft log, and compares it with the state machine.
//! - `rules` is a pure function from the request and the facts to a plan.
//! - `plan` defines the plan with its steps and warnings, and `start_problem` its errors.
//! - `messages` turns the plan into text for the operator.
//! - `standalone` gives a start's answers to the tools that read one state machine.
//! - `summary` reads the figures of a data directory, such as its keys and members, for `aspenctl`.
//!
//! Planning changes nothing, apart from the SQLite rollback that [`decide::inspect`] describes.

pub mod decide;
pub mod facts;
pub mod messages;
pub mod plan;
pub mod raft_log;
pub mod request;
pub mod rules;
pub mod standalone;
pub mod start_problem;
pub mod summary;
#[cfg(test)]
mod tests;

use self::facts::StartFacts;
use self::facts::data_files::DataFiles;
use self::plan::{StartPlan, StartStep};
use self::request::StartRequest;
use self::start_problem::StartProblem;
use crate::redb::check::CommitChoice;
use aspen_base::config::values::Backend;
use aspen_base::fs::names::DataDir;

/// Plans the start that `request` describes.
pub fn plan_start(request: &StartRequest<'_>) -> StartPlan {
    rules::plan(request, StartFacts::read(request))
}

/// Plans another attempt at a live migration that has failed. The node is serving from the `commit` of
/// the redb source.
pub(crate) fn plan_retry(
    dir: &DataDir,
    commit: CommitChoice,
) -> Result<Vec<StartStep>, StartProblem> {
    let files = DataFiles::find(dir, Backend::Sqlite)?;
    Ok(rules::steps::of_retry(dir, files, commit))
}
