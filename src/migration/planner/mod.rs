//! Decides a start. Every reason for which a node refuses its data or its settings for that data is
//! in this folder.
//!
//! - `facts` reads the directory once, without locks. `data_files` finds the files, `contents` reads
//!   a few records of each, `corrupt_records` checks those, and `prior_data` and `host_evidence`
//!   look around if there are no files.
//! - `rules::plan` is a pure function from these facts to a `plan`. `steps` lists its steps. Its
//!   preflight errors (`preflight_error`) come from the table of state machines in `decide`, from
//!   `torn_commits`, and from `node_checks`, which uses `log_consistency`, `members` and `peer_addresses`.
//! - `messages` turns preflight errors, warnings and steps into text for the operator.
//!
//! The start and the live start hand the steps to the `executor`, and the dry run to `dry_run`.
//! Those find what only reading or writing all data shows: a failed checksum, or a lack of space.
//!
//! `standalone` gives the same answers to the tools that read one state machine.
//!
//! Planning changes nothing, apart from the rollback that [`decide::inspect`] describes.

mod contents;
pub(crate) mod corrupt_records;
mod data_files;
pub(crate) mod decide;
mod facts;
pub(crate) mod host_evidence;
pub(crate) mod last_writes;
pub(crate) mod log_consistency;
pub(crate) mod members;
pub(crate) mod messages;
mod node_checks;
mod peer_addresses;
pub(crate) mod plan;
pub(crate) mod preflight_error;
pub(crate) mod prior_data;
pub(crate) mod request;
mod rules;
mod stale_ttls;
pub(crate) mod standalone;
mod steps;
pub(crate) mod stored_log;
#[cfg(test)]
mod tests;
mod torn_commits;

use self::data_files::DataFiles;
use self::facts::StartFacts;
use self::plan::{StartPlan, StartStep};
use self::preflight_error::PreflightError;
use self::request::StartRequest;
use crate::config::settings::Backend;
use crate::fs::names::DataDir;
use crate::statefile::reader::CommitChoice;

/// Plans the start that `request` describes.
pub(crate) fn plan_start(request: &StartRequest<'_>) -> StartPlan {
    rules::plan(request, StartFacts::read(request))
}

/// The steps of another attempt at a live migration, whose node serves the `commit` of its source.
pub(crate) fn plan_retry(
    dir: &DataDir,
    commit: CommitChoice,
) -> Result<Vec<StartStep>, PreflightError> {
    let files = DataFiles::find(dir, Backend::Sqlite)?;
    Ok(steps::of_retry(dir, files, commit))
}
