//! Lets the tools that read a state machine without starting a node treat the file as a start would.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::facts::contents::{ContentsReader, identity_in};
use super::facts::data_files::{DataFiles, log_of};
use super::raft_log::stored_log::{InvalidLogState, StoredLog, after};
use super::rules::torn_commits;
use crate::datafile::reader::{Source, legacy_node_ids};
use crate::migration::MigrationError;
use crate::raft_log::entries_in_wal;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::{DataDir, applied_file, is_among};
use aspen_base::model::entry::{Entry, Payload};

/// Adjustments for reading or copying a state machine. Most come from the Raft log beside it. The default
/// reads the last commit and changes nothing.
#[derive(Clone, Debug, Default)]
pub struct SourceOverrides {
    /// The commit of the state machine to read.
    pub commit: CommitChoice,
    /// The commit of the Raft log to read.
    pub log_commit: CommitChoice,
    /// The keys whose TTL a copy omits: see [`stale_ttls`](super::raft_log::stale_ttls).
    pub stale_ttls: Vec<String>,
    /// What is wrong with the order of the log, and the log's path.
    pub invalid_state: Option<(InvalidLogState, PathBuf)>,
    /// Maps a member's ID in the source to its ID in the copy. Members that are not listed keep their ID.
    pub renamed_members: BTreeMap<u64, u64>,
}

impl SourceOverrides {
    /// Finds the overrides by reading a few records of `state` and of its log. If that fails, returns the
    /// default: the code that reads `state` next reports the failure.
    pub fn read(state: &Path) -> Self {
        let dir = DataDir::new(durable::parent(state));
        if is_among(state, &[dir.raft_log(), dir.legacy_sqlite_log()]) {
            // `state` is a Raft log. Choose a readable commit, so that the caller reports that the file
            // is no state machine, and does not report a torn commit as corruption.
            return Self::for_commit(
                StoredLog::peek(state)
                    .map(|it| it.commit())
                    .unwrap_or_default(),
            );
        }
        let log = log_of(&dir, state);
        let contents = ContentsReader::open(Some(state), Some(&log)).and_then(|it| it.read(false));
        let Ok(contents) = contents else {
            return Self::default();
        };
        let mut overrides = Self::default();
        if torn_commits::lose_nothing(true, &contents) {
            overrides.commit = contents.state_commit;
            overrides.log_commit = contents.log_commit();
        }
        // The rest applies only to the node's own state machine: a backup is older than the log beside
        // it.
        if is_among(state, &[dir.redb(), dir.sqlite()]) {
            let invalid_state = contents.log.and_then(|log| log.invalid_state);
            overrides.invalid_state = invalid_state.map(|invalid_state| (invalid_state, log));
            overrides.stale_ttls = contents.stale_ttls;
        }
        overrides
    }

    /// Overrides that only choose the `commit` to read.
    pub fn for_commit(commit: CommitChoice) -> Self {
        Self {
            commit,
            ..Self::default()
        }
    }
}

/// Fails if `state` is the database of a node that has not closed it, and the Raft log beside it has writes
/// that the database lacks. Clients may have their acknowledgement. If a file cannot be read, the result is
/// `Ok`: the database is all that is left of a node with a corrupt log.
pub fn require_flushed(state: &Path) -> Result<(), SourceError> {
    let dir = DataDir::new(durable::parent(state));
    let is_left_open = is_among(state, &[dir.sqlite()]) && durable::exists(&applied_file(state));
    if is_left_open && log_has_later_writes(state, &dir.raft_log()).unwrap_or(false) {
        return Err(SourceError::NotFlushed(state.to_owned()));
    }
    Ok(())
}

fn log_has_later_writes(state: &Path, log: &Path) -> Result<bool, MigrationError> {
    let metadata = Source::peek(state, FileRole::StateMachine)?.metadata()?;
    let first = after(metadata.last_applied);
    let stored = StoredLog::peek(log)?;
    let mut has_writes = false;
    let mut note = |entry: Entry| {
        has_writes |= entry.log_id.index >= first && matches!(entry.payload, Payload::Normal(_));
    };
    stored.for_each_entry(first, &mut note)?;
    let in_wal = entries_in_wal(log, &stored.records, stored.last).unwrap_or_default();
    in_wal.into_iter().for_each(note);
    Ok(has_writes)
}

/// The id of the node whose data is in `dir`, if a legacy node has run there.
pub fn legacy_id(dir: &DataDir) -> Option<u64> {
    let legacy = *legacy_node_ids(&dir.legacy_metadata()).first()?;
    // Prefer the ID in the Raft log: the directory may have been given to another node since.
    let log = StoredLog::peek(&dir.raft_log()).ok();
    let recorded = log.and_then(|log| identity_in(&log).ok()?);
    Some(recorded.map_or(legacy, |identity| identity.node_id))
}

/// The state machine and the Raft log that a start on SQLite would read.
pub(crate) fn state_and_log(dir: &DataDir) -> Option<(PathBuf, PathBuf)> {
    let files = DataFiles::find(dir, Backend::Sqlite).ok()?;
    Some((files.state?, files.log))
}
