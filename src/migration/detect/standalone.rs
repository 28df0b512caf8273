//! What a start would make of one file, for the tools that read a state machine without starting a
//! node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::facts::contents::{ContentsReader, identity_in};
use super::facts::data_files::{DataFiles, log_of};
use super::raft_log::stored_log::{InvalidLogState, StoredLog};
use super::rules::torn_commits;
use crate::config::values::Backend;
use crate::datafile::reader::legacy_node_ids;
use crate::fs::durable;
use crate::fs::names::{DataDir, is_among};
use crate::redb::check::CommitChoice;

/// What the Raft log beside a state machine says about it. The default is a file that is read as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceOverrides {
    pub(crate) commit: CommitChoice,
    pub(crate) log_commit: CommitChoice,
    /// See [`stale_ttls`](super::raft_log::stale_ttls).
    pub(crate) stale_ttls: Vec<String>,
    /// What is wrong with the order of the log, and the log's path.
    pub(crate) invalid_state: Option<(InvalidLogState, PathBuf)>,
    /// The ids that members have in a copy, by their ids in the source.
    pub(crate) renamed_members: BTreeMap<u64, u64>,
}

impl SourceOverrides {
    /// Reads a few records of `state` and of its log. Whoever reads `state` next reports any failure.
    pub(crate) fn read(state: &Path) -> Self {
        let dir = DataDir::new(durable::parent(state));
        if is_among(state, &[dir.raft_log(), dir.legacy_sqlite_log()]) {
            // It is no state machine, and a torn commit must not make it seem corrupt instead.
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
        // A backup is older than the log beside it.
        if is_among(state, &[dir.redb(), dir.sqlite()]) {
            let invalid_state = contents.log.and_then(|log| log.invalid_state);
            overrides.invalid_state = invalid_state.map(|invalid_state| (invalid_state, log));
            overrides.stale_ttls = contents.stale_ttls;
        }
        overrides
    }

    /// Reads the given commit, and keeps all TTLs.
    pub(crate) fn for_commit(commit: CommitChoice) -> Self {
        Self {
            commit,
            ..Self::default()
        }
    }
}

/// The id of the node whose data is in `dir`, if a legacy node has run there.
pub(crate) fn legacy_id(dir: &DataDir) -> Option<u64> {
    let legacy = *legacy_node_ids(&dir.legacy_metadata()).first()?;
    // The directory may have been given to another node since.
    let log = StoredLog::peek(&dir.raft_log()).ok();
    let recorded = log.and_then(|log| identity_in(&log).ok()?);
    Some(recorded.map_or(legacy, |identity| identity.node_id))
}

/// The state machine and the Raft log that a start on SQLite would read.
pub(crate) fn state_and_log(dir: &DataDir) -> Option<(PathBuf, PathBuf)> {
    let files = DataFiles::find(dir, Backend::Sqlite).ok()?;
    Some((files.state?, files.log))
}
