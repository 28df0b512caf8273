//! The text of all obstacles, warnings and steps of a start. It decides nothing, but looks at the
//! directory to fit its commands to what is there. How to recover corrupt or missing data is left to
//! [`advice`](crate::format::advice).
//!
//! - `files`, `missing_state`, `misfit`, `settings`: one file for each group of obstacles.
//! - `corruption`: the state in which a corrupt file leaves its node.
//! - `commands`: the commands that they share.
//! - `report`: steps and warnings.

mod between_clusters;
pub(crate) mod commands;
pub(crate) mod corruption;
mod files;
pub(crate) mod misfit;
pub(crate) mod missing_state;
pub(crate) mod report;
mod restored;
pub(crate) mod settings;

use std::path::{Path, PathBuf};

use super::decide::plan::StartRefusal;
use super::obstacle::{Misfit, NodeFiles, StartObstacle};
use super::request::ConfiguredNode;
use super::stored_log::StoredLog;
use crate::format::advice::Members;
use crate::format::redb::header::Header;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::MigrationError;
use crate::os::exit::Exit;
use crate::statefile::reader::SourceError;
use crate::telemetry::events;

/// How the message of a log and a state machine that do not belong together begins.
pub(crate) const CORRUPTION: &str = "State machine corruption detected";

const WAYS_TO_A_CLUSTER: &str = "to form a cluster with others, list them all in \
    cluster.initial_members; to join one that exists, set cluster.join = true";

/// The most paths in a message.
const MAX_LISTED: usize = 12;

/// An obstacle as the operator gets it.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Explained {
    pub(crate) text: String,
    pub(crate) exit: Exit,
    /// The journal's `MESSAGE_ID`.
    pub(crate) event: &'static str,
    /// The file that the operator has to inspect, if there is one.
    pub(crate) path: Option<PathBuf>,
}

/// Explains why `node` does not start in `dir`.
pub(crate) fn explain(obstacle: StartObstacle, dir: &DataDir, node: &ConfiguredNode) -> Explained {
    let exit = obstacle.exit();
    let event = event_of(&obstacle);
    let text = match obstacle {
        StartObstacle::Failed(error) => return explain_failure(&error),
        StartObstacle::LastCommitNeeded(path) => {
            return explain_failure(&last_commit_corrupt(path));
        }
        StartObstacle::LogFailed { text, .. } if exit == Exit::Data => {
            corruption::with_next_step(&text, &dir.raft_log())
        }
        StartObstacle::LogFailed { text, .. } => text,
        StartObstacle::Unwritable { paths, database } => {
            files::unwritable(dir, &paths, database.as_deref())
        }
        StartObstacle::Files(reason @ StartRefusal::OrphanedCompanions, inventory) => {
            missing_state::removed_database(dir, node)
                .unwrap_or_else(|| files::explain(reason, dir, &inventory).to_string())
        }
        StartObstacle::Files(reason, inventory) => {
            files::explain(reason, dir, &inventory).to_string()
        }
        StartObstacle::MisnamedDatabase(reason, in_the_way) => {
            files::explain_misnamed(reason, dir, in_the_way).to_string()
        }
        StartObstacle::FileElsewhere(file) => settings::file_elsewhere(&file, dir),
        StartObstacle::LegacyFileMissing(path) => missing_state::legacy_file(&path),
        StartObstacle::LegacyFilesMissing { state } => missing_state::legacy_files(dir, &state),
        StartObstacle::DataElsewhere {
            state,
            signs,
            machine,
        } => missing_state::data_elsewhere(dir, &state, &signs, &machine, node),
        StartObstacle::StateMissing { state, purged } => {
            let problem = format!("{CORRUPTION}: {} is missing", state.display());
            missing_state::purged_log(dir, &problem, purged, node)
        }
        StartObstacle::LiveLogMissing { state } => files::live_log_missing(dir, &state),
        StartObstacle::LiveLogReplaced => files::live_log_replaced(dir),
        StartObstacle::Misfit(reason @ Misfit::OtherCluster { .. }, files) => {
            misfit::explain(&reason, &files, node)
        }
        StartObstacle::Misfit(reason, files) => {
            format!("{CORRUPTION}: {}", misfit::explain(&reason, &files, node))
        }
        StartObstacle::LogMissing { members, files } => misfit::log_missing(&members, &files),
        StartObstacle::SetBack {
            disorder,
            peer,
            files,
        } => misfit::set_back(
            &disorder,
            peer.as_deref().unwrap_or("HOST:PORT"),
            &files,
            node,
        ),
        StartObstacle::OtherNode {
            recorded,
            cluster_id,
            log,
        } => settings::other_node(node.id, recorded, &cluster_id, &log),
        StartObstacle::OtherLegacyId { own, origin } => {
            settings::other_legacy_id(dir, node.id, &origin, own)
        }
        StartObstacle::NoMember { members, log } => {
            settings::no_member(node.id, &ids(&members), &log)
        }
        StartObstacle::Removed { members } => settings::removed(dir, node.id, &members),
        StartObstacle::NotInitial => settings::not_initial(node.id, &ids(node.members.keys())),
        StartObstacle::TooManyInitial => settings::too_many_initial(node.members.len()),
        StartObstacle::NoDiscovery(setting) => settings::no_discovery(&setting),
        StartObstacle::NoPeerAddresses(advice) => settings::no_peer_addresses(node.id, &advice),
    };
    Explained {
        text,
        exit,
        event,
        path: None,
    }
}

/// Explains a step that has failed, or a file that cannot be read.
pub(crate) fn explain_failure(error: &MigrationError) -> Explained {
    Explained {
        text: corruption::explain(error),
        exit: error.exit(),
        event: event_of_failure(error),
        path: error.source_path().map(Path::to_owned),
    }
}

/// The obstacle as an error of the library, which plans without a node.
pub(crate) fn as_migration_error(obstacle: StartObstacle, dir: &DataDir) -> MigrationError {
    match obstacle {
        StartObstacle::Failed(error) => error,
        StartObstacle::LastCommitNeeded(path) => last_commit_corrupt(path),
        StartObstacle::Files(reason, inventory) => files::explain(reason, dir, &inventory).into(),
        StartObstacle::MisnamedDatabase(reason, in_the_way) => {
            files::explain_misnamed(reason, dir, in_the_way).into()
        }
        of_a_node => {
            debug_assert!(false, "only a plan for a node has {of_a_node:?}");
            SourceError::wrong_rows(dir.path(), format!("{of_a_node:?}")).into()
        }
    }
}

/// The command that begins a new cluster with a node's state machine.
pub(crate) fn restore_command(files: &NodeFiles, node: &ConfiguredNode) -> String {
    commands::restore(files, node)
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
    SourceError::LastCommitDamaged { path, transaction }.into()
}

fn event_of(obstacle: &StartObstacle) -> &'static str {
    match obstacle {
        StartObstacle::LogFailed { .. }
        | StartObstacle::Unwritable { .. }
        | StartObstacle::Misfit(..)
        | StartObstacle::LogMissing { .. }
        | StartObstacle::OtherNode { .. }
        | StartObstacle::NoMember { .. }
        | StartObstacle::NotInitial
        | StartObstacle::TooManyInitial => events::NODE_FAILED,
        _ => events::START_REFUSED,
    }
}

/// The journal's `MESSAGE_ID` for `error`.
pub(crate) fn event_of_failure(error: &MigrationError) -> &'static str {
    match (error, error.source_error()) {
        (MigrationError::Refused(_), _) => events::START_REFUSED,
        (MigrationError::RaftLog(_), _) => events::SOURCE_DAMAGED,
        (_, Some(SourceError::InUse(_))) => events::DATA_DIR_LOCKED,
        (_, Some(error)) if error.is_later_legacy() => events::START_REFUSED,
        (_, Some(error)) if error.exit() == Exit::Data => events::SOURCE_DAMAGED,
        _ => events::MIGRATION_FAILED,
    }
}

/// `paths` for a message.
pub(crate) fn listed(paths: &[PathBuf]) -> String {
    let shown = paths.iter().take(MAX_LISTED);
    let shown: Vec<_> = shown.map(|path| path.display().to_string()).collect();
    match paths.len() {
        0 => "none".to_owned(),
        1..=MAX_LISTED => shown.join(", "),
        all => format!("{} and {} more", shown.join(", "), all - MAX_LISTED),
    }
}

/// Ids of nodes for a message.
pub(crate) fn ids<'a>(ids: impl IntoIterator<Item = &'a u64>) -> String {
    let ids: Vec<_> = ids.into_iter().map(u64::to_string).collect();
    ids.join(", ")
}
