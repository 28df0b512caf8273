//! Summarizes what a data directory holds, for the plans that an operator reads. The directory's node may
//! be running.

use std::path::PathBuf;

use super::raft_log::stored_log::StoredLog;
use super::standalone;
use crate::datafile::reader::Source;
use crate::datafile::writer::for_legacy::snapshot_length;
use crate::migration::MigrationError;
use crate::migration::convert::checks::{self, PlannedWrites};
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::model::log_records::{IDENTITY, NodeIdentity};
use aspen_base::model::raft_metadata::{LogId, Membership};
use aspen_base::os::exit::Exit;

/// How often the summary is read before an error is returned. A running node may overwrite a page while
/// it is read, and the next attempt then begins at the node's new commit.
const ATTEMPTS: usize = 5;

/// The node and the cluster that the Raft log in `dir` belongs to. After a restore or `new-cluster`, the
/// state machine names the former cluster until the node has started.
pub fn stored_identity(dir: &DataDir) -> Option<NodeIdentity> {
    let log = StoredLog::peek(&dir.raft_log()).ok()?;
    let identity: NodeIdentity = serde_json::from_slice(log.records.get(IDENTITY)?).ok()?;
    (!identity.provisional).then_some(identity)
}

/// Whether a node of this release, or of an earlier one of ours, has run on the data in `dir`. The lock file
/// does not tell: `aspen-migrate` and a refused start make it too.
pub fn has_served(dir: &DataDir) -> bool {
    StoredLog::peek(&dir.raft_log()).is_ok_and(|log| log.records.contains_key(IDENTITY))
}

/// The figures of a state machine and its Raft log.
#[derive(Clone, Debug)]
pub struct DataSummary {
    pub state: PathBuf,
    pub log: PathBuf,
    /// The backend according to the content of `state`, whatever the file's name.
    pub backend: FileKind,
    pub keys: u64,
    /// The sum of the lengths of `state` and `log`.
    pub bytes: u64,
    pub applied: Option<LogId>,
    pub cluster_id: Option<String>,
    pub membership: Membership,
}

impl DataSummary {
    /// Reads a few records. `None` if a start would find no state machine, or could not choose one.
    pub fn read(dir: &DataDir) -> Result<Option<Self>, MigrationError> {
        let mut read = Self::read_once(dir);
        for _ in 1..ATTEMPTS {
            read = read.or_else(|_| Self::read_once(dir));
        }
        read
    }

    fn read_once(dir: &DataDir) -> Result<Option<Self>, MigrationError> {
        let Some((state, log)) = standalone::state_and_log(dir) else {
            return Ok(None);
        };
        let source = Source::peek(&state, FileRole::StateMachine)?;
        let metadata = source.metadata_without_ttls()?;
        let membership = if durable::exists(&log) {
            StoredLog::peek(&log)?.membership(&metadata)?
        } else {
            metadata.membership.clone().unwrap_or_default().membership
        };
        let log_bytes = durable::metadata(&log).map_or(0, |it| it.len());
        Ok(Some(Self {
            backend: source.identity().kind,
            keys: source.rows()?,
            bytes: source.identity().length + log_bytes,
            applied: metadata.last_applied,
            cluster_id: metadata.cluster,
            membership,
            state,
            log,
        }))
    }

    /// Whether the member `id` is a voter. `None` if `id` is not a member.
    pub fn is_voter(&self, id: u64) -> Option<bool> {
        self.membership.nodes.get(&id)?;
        Some(
            self.membership
                .configs
                .iter()
                .any(|voters| voters.contains(&id)),
        )
    }

    /// The free bytes that a copy in SQLite needs. Reads all rows. If that fails, as it may while a node
    /// writes, the result is estimated from the length of the state machine.
    pub fn bytes_for_copy(&self) -> u64 {
        let planned = PlannedWrites {
            target: &self.state,
            kind: FileKind::Sqlite,
            backup: None,
            extra_bytes: 0,
            files_to_retire: &[],
        };
        let measured = self
            .open()
            .and_then(|source| checks::measure(&source, planned).ok());
        match measured {
            Some((bytes, _)) => bytes,
            None => self.state_length() + checks::RESERVE_BYTES,
        }
    }

    /// The length of the snapshot that a legacy node makes of these rows; measured or estimated as
    /// in [`Self::bytes_for_copy`].
    pub fn legacy_snapshot_bytes(&self) -> u64 {
        let measured = self.open().and_then(|source| snapshot_length(&source).ok());
        measured.unwrap_or_else(|| self.state_length())
    }

    /// Verifies all checksums of a redb state machine, and returns the corruption that it finds. A
    /// concurrent write can look like corruption, so a failure counts only if the file has not changed.
    pub fn corruption(&self) -> Option<MigrationError> {
        if self.backend != FileKind::Redb {
            return None;
        }
        let modified = || {
            durable::metadata(&self.state)
                .and_then(|file| file.modified())
                .ok()
        };
        let check = || self.open()?.check_integrity(FileRole::StateMachine).err();
        let before = modified();
        // Modification times are coarse, and may not show a write during a short check. So a failed check
        // is repeated.
        let error = check().and_then(|_| check())?;
        (error.exit() == Exit::Data && modified() == before).then(|| error.into())
    }

    fn open(&self) -> Option<Source> {
        Source::peek(&self.state, FileRole::StateMachine).ok()
    }

    fn state_length(&self) -> u64 {
        durable::metadata(&self.state).map_or(0, |it| it.len())
    }
}
