//! Decides a start. Every reason for which a node refuses its data or its settings for that data is
//! in this folder.
//!
//! - `facts` reads the directory once, without locks. `raft_log` compares the log with the state machine.
//! - `rules` is a pure function from a `request` and these facts to a `plan`: steps, warnings and errors
//!   (`start_problem`). `decide` has the table that says which state machine holds the data.
//! - `messages` turns the plan into text for the operator.
//!
//! The start and the live start hand the steps to the `executor`, and the dry run to `dry_run`.
//! Those find what only reading or writing all data shows: a failed checksum, or a lack of space.
//!
//! `standalone` gives the same answers to the tools that read one state machine.
//!
//! Planning changes nothing, apart from the rollback that [`decide::inspect`] describes.

pub(crate) mod decide;
pub(crate) mod facts;
pub(crate) mod messages;
pub(crate) mod plan;
pub(crate) mod raft_log;
pub(crate) mod request;
pub(crate) mod rules;
pub(crate) mod standalone;
pub(crate) mod start_problem;
pub(crate) mod summary;
#[cfg(test)]
mod tests;

use self::facts::StartFacts;
use self::facts::data_files::DataFiles;
use self::plan::{StartPlan, StartStep};
use self::request::StartRequest;
use self::start_problem::StartProblem;
use crate::config::values::Backend;
use crate::fs::names::DataDir;
use crate::redb::check::CommitChoice;

/// Plans the start that `request` describes.
pub(crate) fn plan_start(request: &StartRequest<'_>) -> StartPlan {
    rules::plan(request, StartFacts::read(request))
}

/// The steps of another attempt at a live migration, whose node serves the `commit` of its source.
pub(crate) fn plan_retry(
    dir: &DataDir,
    commit: CommitChoice,
) -> Result<Vec<StartStep>, StartProblem> {
    let files = DataFiles::find(dir, Backend::Sqlite)?;
    Ok(rules::steps::of_retry(dir, files, commit))
}
