//! Puts the problems, warnings and steps of a start into words for the operator.
//!
//! This module does not decide whether a node starts. It does look at the directory, so that the commands
//! that it suggests fit the files that are there. The advice on recovering corrupt or missing data is
//! worded by [`advice`](aspen_base::protocol::advice).
//!
//! - `files` explains the refusals of the decision table.
//! - `missing_state` explains a missing state machine.
//! - `log_mismatch` explains a Raft log that is missing, or does not fit the state machine.
//! - `settings` explains settings that do not fit the data.
//! - `corruption` finds out how a node can recover from a corrupt file.
//! - `between_clusters` keeps the advice from comparing files of different clusters.
//! - `restored` advises repeating a restore, if its backup has the latest data that is left.
//! - `commands` builds the shell commands that several messages share.
//! - `report` words the steps, the warnings, and what a dry run could not check.

mod between_clusters;
pub mod commands;
pub mod corruption;
mod files;
pub(crate) mod log_mismatch;
pub mod missing_state;
pub mod report;
mod restored;
pub(crate) mod settings;

use std::path::{Path, PathBuf};

use super::decide::table::StartRefusal;
use super::raft_log::stored_log::StoredLog;
use super::request::ConfiguredNode;
use super::start_problem::{LogMismatch, StartProblem};
use crate::migration::MigrationError;
use crate::redb::header::Header;
use crate::rows::read_error::SourceError;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::advice::Members;
use aspen_base::telemetry::events;

/// The first words of the message for a state machine that is missing, or does not fit its Raft log.
pub(crate) const CORRUPTION: &str = "State machine corruption detected";

const WAYS_TO_A_CLUSTER: &str = "to form a cluster with others, list them all in \
    cluster.initial_members; to join one that exists, set cluster.join = true";

/// The maximum number of paths that a message lists.
const MAX_LISTED: usize = 12;

/// A problem in the form in which it is reported: the message, the exit code and the journal's fields.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ExplainedError {
    pub text: String,
    pub exit: Exit,
    /// The journal's `MESSAGE_ID`.
    pub event: &'static str,
    /// The file that the operator has to inspect, if there is one.
    pub path: Option<PathBuf>,
}

/// Explains why `node` does not start in `dir`.
pub fn explain(error: StartProblem, dir: &DataDir, node: &ConfiguredNode) -> ExplainedError {
    let exit = error.exit();
    let event = event_of(&error);
    let text = match error {
        StartProblem::Failed(error) => return explain_failure(&error),
        StartProblem::LastCommitNeeded(path) => {
            return explain_failure(&last_commit_corrupt(path));
        }
        StartProblem::LogFailed { text, .. } if exit == Exit::Data => {
            corruption::with_next_step(&text, &dir.raft_log())
        }
        StartProblem::LogFailed { text, .. } => text,
        StartProblem::Unwritable { paths, database } => {
            files::unwritable(dir, &paths, database.as_deref())
        }
        StartProblem::Files(reason @ StartRefusal::OrphanedCompanions, inventory) => {
            missing_state::removed_database(dir, node)
                .unwrap_or_else(|| files::explain(reason, dir, &inventory).to_string())
        }
        StartProblem::Files(reason, inventory) => {
            files::explain(reason, dir, &inventory).to_string()
        }
        StartProblem::MisnamedDatabase(reason, in_the_way) => {
            files::explain_misnamed(reason, dir, in_the_way).to_string()
        }
        StartProblem::FileElsewhere(file) => settings::file_elsewhere(&file, dir),
        StartProblem::LegacyFileMissing(path) => missing_state::legacy_file(&path),
        StartProblem::LegacyFilesMissing { state } => missing_state::legacy_files(dir, &state),
        StartProblem::DataElsewhere {
            state,
            prior_data,
            host,
        } => missing_state::data_elsewhere(dir, &state, &prior_data, &host, node),
        StartProblem::ForeignData(foreign) => missing_state::foreign_data(dir, &foreign),
        StartProblem::OlderCopy {
            records,
            former_dir,
            is_member,
        } => missing_state::older_copy(dir, &records, former_dir.as_deref(), is_member),
        StartProblem::StateMissing { state, purged } => {
            let problem = format!("{CORRUPTION}: {} is missing", state.display());
            missing_state::purged_log(dir, &problem, purged, node)
        }
        StartProblem::LiveLogMissing { state } => files::live_log_missing(dir, &state),
        StartProblem::LiveLogReplaced => files::live_log_replaced(dir),
        StartProblem::LogMismatch(reason @ LogMismatch::OtherCluster { .. }, files) => {
            log_mismatch::explain(&reason, &files, node)
        }
        StartProblem::LogMismatch(reason, files) => {
            format!(
                "{CORRUPTION}: {}",
                log_mismatch::explain(&reason, &files, node)
            )
        }
        StartProblem::LogMissing { members, files } => log_mismatch::log_missing(&members, &files),
        StartProblem::LostWrites {
            invalid_state,
            peer,
            files,
        } => log_mismatch::lost_writes(
            &invalid_state,
            peer.as_deref().unwrap_or("HOST:PORT"),
            &files,
            node,
        ),
        StartProblem::OtherNode {
            recorded,
            cluster_id,
            log,
        } => settings::other_node(node.id, recorded, &cluster_id, &log),
        StartProblem::OtherLegacyId { own, origin } => {
            settings::other_legacy_id(dir, node.id, &origin, own)
        }
        StartProblem::NoMember { members, log } => {
            settings::no_member(node.id, &ids(&members), &log)
        }
        StartProblem::Removed { members } => settings::removed(dir, node.id, &members),
        StartProblem::NotInitial => settings::not_initial(node.id, &ids(node.members.keys())),
        StartProblem::TooManyInitial => settings::too_many_initial(node.members.len()),
        StartProblem::NoDiscovery(setting) => settings::no_discovery(&setting),
        StartProblem::NoPeerAddresses(advice) => settings::no_peer_addresses(node.id, &advice),
    };
    ExplainedError {
        text,
        exit,
        event,
        path: None,
    }
}

/// Explains a step that has failed, or a file that cannot be read.
pub(crate) fn explain_failure(error: &MigrationError) -> ExplainedError {
    ExplainedError {
        text: corruption::explain(error),
        exit: error.exit(),
        event: event_of_failure(error),
        path: error.source_path().map(Path::to_owned),
    }
}

/// Converts `error` to the library's error type. The library plans without a node's configuration, so the
/// problems that need one cannot occur.
pub(crate) fn as_migration_error(error: StartProblem, dir: &DataDir) -> MigrationError {
    match error {
        StartProblem::Failed(error) => error,
        StartProblem::LastCommitNeeded(path) => last_commit_corrupt(path),
        StartProblem::Files(reason, inventory) => files::explain(reason, dir, &inventory).into(),
        StartProblem::MisnamedDatabase(reason, in_the_way) => {
            files::explain_misnamed(reason, dir, in_the_way).into()
        }
        of_a_node => {
            debug_assert!(false, "only a plan for a node has {of_a_node:?}");
            SourceError::wrong_rows(dir.path(), format!("{of_a_node:?}")).into()
        }
    }
}

/// The Raft log in `dir`, if it can be read and is not a legacy one.
fn own_log(dir: &Path) -> Option<StoredLog> {
    let log = StoredLog::peek(&DataDir::new(dir).raft_log()).ok()?;
    (!log.is_legacy()).then_some(log)
}

fn members_of(dir: &Path) -> Members {
    match own_log(dir) {
        Some(log) if corruption::is_of_member(&log) => Members::Aspen,
        Some(_) => Members::Alone,
        None => Members::Legacy,
    }
}

fn last_commit_corrupt(path: PathBuf) -> MigrationError {
    let header = durable::open(&path)
        .ok()
        .and_then(|file| Header::read(&file).ok());
    let commit = header.and_then(|header| header.commit().ok());
    let transaction = commit.map_or(0, |commit| commit.transaction_id);
    SourceError::LastCommitCorrupt { path, transaction }.into()
}

fn event_of(error: &StartProblem) -> &'static str {
    match error {
        StartProblem::LogFailed { .. }
        | StartProblem::Unwritable { .. }
        | StartProblem::LogMismatch(..)
        | StartProblem::LogMissing { .. }
        | StartProblem::OtherNode { .. }
        | StartProblem::NoMember { .. }
        | StartProblem::NotInitial
        | StartProblem::TooManyInitial => events::NODE_FAILED,
        _ => events::START_REFUSED,
    }
}

/// The journal's `MESSAGE_ID` for `error`.
pub fn event_of_failure(error: &MigrationError) -> &'static str {
    match (error, error.source_error()) {
        (MigrationError::Refused(_), _) => events::START_REFUSED,
        (MigrationError::RaftLog(_), _) => events::SOURCE_DAMAGED,
        (_, Some(SourceError::InUse(_))) => events::DATA_DIR_LOCKED,
        (_, Some(SourceError::LaterLegacy(_))) => events::START_REFUSED,
        (_, Some(error)) if error.exit() == Exit::Data => events::SOURCE_DAMAGED,
        _ => events::MIGRATION_FAILED,
    }
}

/// Formats `paths` as a list for a message, shortened to [`MAX_LISTED`].
pub fn listed(paths: &[PathBuf]) -> String {
    let shown = paths.iter().take(MAX_LISTED);
    let shown: Vec<_> = shown.map(|path| path.display().to_string()).collect();
    match paths.len() {
        0 => "none".to_owned(),
        1..=MAX_LISTED => shown.join(", "),
        all => format!("{} and {} more", shown.join(", "), all - MAX_LISTED),
    }
}

/// Formats node IDs as a list for a message.
pub fn ids<'a>(ids: impl IntoIterator<Item = &'a u64>) -> String {
    let ids: Vec<_> = ids.into_iter().map(u64::to_string).collect();
    ids.join(", ")
}
