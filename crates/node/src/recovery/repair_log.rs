//! Reads a node's Raft log for `aspenctl repair`, and decides whether the log can continue a given
//! state machine or backup. The log *continues* a state machine if it belongs to the same history and
//! has every entry after the last applied one. No lock is taken, so the node may be running.

use std::path::{Path, PathBuf};

use super::new_cluster::NewClusterError;
use crate::raft::identity::records::NodeIdentity;
use crate::store::StorageError;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::lock::LockError;
use aspen_base::fs::names::DataDir;
use aspen_base::model::entry::{Entry, Payload};
use aspen_base::model::log_records::{ACCEPTED, IDENTITY, stored_index};
use aspen_base::model::raft_metadata::{LogId, Membership, StoredMembership};
use aspen_base::os::exit::Exit;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::MigrationError;
use aspen_migration::migration::detect::facts::corrupt_records::require_usable;
use aspen_migration::migration::detect::messages::corruption;
use aspen_migration::migration::detect::raft_log::last_writes;
use aspen_migration::migration::detect::raft_log::log_consistency::LogAndState;
use aspen_migration::migration::detect::raft_log::stored_log::StoredLog;
use aspen_migration::migration::detect::start_problem::LogMismatch;
use aspen_migration::raft_log::{self, LogError};
use aspen_migration::redb::tables::FileRole;

/// The directory that holds the corrupt files while a repair is unfinished. It is renamed at the end of
/// the repair.
pub(crate) const UNFINISHED: &str = "set-aside-damaged.unfinished";
/// How often the log is read before an error counts. While the node writes to its log, a read may fail
/// as if the log were corrupt.
const READ_ATTEMPTS: usize = 3;

/// Why a state machine cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error("{} cannot be repaired from its Raft log: {reason}", dir.display())]
    Unsupported { dir: PathBuf, reason: &'static str },
    #[error("{0}")]
    LogMismatch(String),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Durable(#[from] DurableError),
    #[error(transparent)]
    Storage(#[from] Box<StorageError>),
    #[error(transparent)]
    NewCluster(#[from] Box<NewClusterError>),
}

impl RebuildError {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Unsupported { .. } => Exit::NoInput,
            Self::LogMismatch(_) => Exit::Data,
            Self::Migration(error) => error.exit(),
            Self::Log(error) => error.exit(),
            Self::Lock(error) => error.exit(),
            Self::Durable(error) => error.exit(),
            Self::Storage(error) => error.exit(),
            Self::NewCluster(error) => error.exit(),
        }
    }
}

/// A node's Raft log, read without a lock, and the state machine that goes with it.
pub struct RepairLog {
    /// The part of the log that is in its database file.
    stored: StoredLog,
    /// The entries that follow `stored` and are only in the log's write-ahead log.
    in_wal: Vec<Entry>,
    /// The path of the node's state machine. The file may not exist.
    pub state: PathBuf,
    /// Whether a live migration is unfinished, so that only the log has the writes since it began.
    pub(crate) is_migrating: bool,
}

impl RepairLog {
    pub fn read(dir: &DataDir) -> Result<Self, RebuildError> {
        let mut read = Self::read_once(dir);
        for _ in 1..READ_ATTEMPTS {
            read = read.or_else(|_| Self::read_once(dir));
        }
        read
    }

    fn read_once(dir: &DataDir) -> Result<Self, RebuildError> {
        let unsupported = |reason| {
            let dir = dir.path().to_owned();
            Err(RebuildError::Unsupported { dir, reason })
        };
        let was_redb = durable::exists(&DataDir::new(dir.path().join(UNFINISHED)).redb());
        let state = match (durable::exists(&dir.sqlite()), durable::exists(&dir.redb())) {
            (true, true) => {
                return unsupported("it has two state machines; a start says what to do");
            }
            (false, is_redb) if is_redb || was_redb => dir.redb(),
            _ => dir.sqlite(),
        };
        if durable::exists(&dir.memory_snapshot()) && !durable::exists(&state) {
            return unsupported("its state machine is in memory");
        }
        let stored = if corruption::has_legacy_data(dir) {
            let Some(log) = corruption::legacy_log_for_salvage(dir, &state) else {
                return unsupported(
                    "it is a legacy node's; aspenctl upgrade or aspen-node --dry-run says what to do",
                );
            };
            log
        } else if durable::exists(&dir.raft_log()) {
            StoredLog::peek(&dir.raft_log())?
        } else {
            return unsupported(
                "it has none. Check the path; if the log is lost, a start of the node says what to do",
            );
        };
        Ok(Self {
            in_wal: raft_log::entries_in_wal(stored.path(), &stored.records, stored.last)?,
            stored,
            state,
            is_migrating: durable::exists(&dir.live_migration_unfinished()),
        })
    }

    /// The index of the last purged entry.
    pub fn purged(&self) -> Option<u64> {
        self.stored.purged.map(|id| id.index)
    }

    pub fn last(&self) -> Option<LogId> {
        let in_wal = self.in_wal.last().map(|entry| entry.log_id);
        in_wal.or(self.stored.last)
    }

    /// Whether replaying the log on an empty state machine gives the node's rows. That is not so if
    /// entries were purged, if an operator has accepted rows that no entry wrote, or for a legacy log.
    pub fn is_whole(&self) -> bool {
        self.stored.purged.is_none() && self.accepted().is_none() && !self.stored.is_legacy()
    }

    pub fn stored(&self) -> &StoredLog {
        &self.stored
    }

    pub fn is_of_member(&self) -> bool {
        corruption::is_of_member(&self.stored)
    }

    pub fn identity(&self) -> Option<NodeIdentity> {
        serde_json::from_slice(self.stored.records.get(IDENTITY)?).ok()
    }

    pub(crate) fn committed_members(&self) -> Option<StoredMembership> {
        self.stored.committed_members()
    }

    /// The latest membership in the log, committed or not. Reads all entries.
    pub fn members(&self) -> Result<Option<Membership>, MigrationError> {
        let mut latest = self.stored.latest_members()?;
        for entry in &self.in_wal {
            if let Payload::Membership(members) = &entry.payload {
                latest = Some(members.clone());
            }
        }
        Ok(latest)
    }

    /// The position to record as the last applied entry of salvaged rows. `applied` is the position
    /// that the corrupt file claims.
    ///
    /// If the log continues from `applied`, that is the result. If `applied` was purged, the result is
    /// the last purged entry. If `applied` is unknown or beyond the log, the result is the end of the
    /// log, so that no entry is applied twice. The exception is an unknown position during a live
    /// migration: only the log has the new writes, so the result is the last purged entry if there is
    /// one, and all remaining entries are applied.
    pub(crate) fn position_for(
        &self,
        applied: Option<LogId>,
    ) -> Result<Option<LogId>, MigrationError> {
        let Some(applied) = applied else {
            return Ok(self
                .stored
                .purged
                .filter(|_| self.is_migrating)
                .or(self.last()));
        };
        if Some(applied.index) <= self.purged() {
            return Ok(self.stored.purged);
        }
        Ok(self
            .entry(applied.index)?
            .map(|entry| entry.log_id)
            .or(self.last()))
    }

    fn accepted(&self) -> Option<u64> {
        stored_index(self.stored.records.get(ACCEPTED).map(Vec::as_slice))
    }

    fn entry(&self, index: u64) -> Result<Option<Entry>, MigrationError> {
        match self.in_wal.iter().find(|it| it.log_id.index == index) {
            Some(entry) => Ok(Some(entry.clone())),
            None => self.stored.entry(index),
        }
    }

    /// Checks that this log continues the state machine or backup at `path`, and returns that file's
    /// last applied entry. Reads only the file's metadata and a few keys.
    pub fn continues(&self, path: &Path) -> Result<LogId, RebuildError> {
        let mismatch =
            |reason: &str| RebuildError::LogMismatch(format!("{} {reason}", path.display()));
        let source = Source::peek(path, FileRole::StateMachine).map_err(MigrationError::from)?;
        let metadata = source
            .metadata_without_ttls()
            .map_err(MigrationError::from)?;
        require_usable(&source, &metadata).map_err(MigrationError::from)?;
        let applied = metadata
            .last_applied
            .ok_or_else(|| mismatch("has no entry"))?;
        let purged = self.stored.purged;
        let at_purged = purged.filter(|it| it.index == applied.index);
        let mut compared = LogAndState {
            applied: Some(applied),
            cluster: metadata.cluster_id().map(str::to_owned),
            purged,
            last: self.last(),
            at_applied: self.entry(applied.index)?.map(|it| it.log_id).or(at_purged),
            identity: self.identity(),
            ..LogAndState::default()
        };
        compared.differing_entry = last_writes::first_differing(
            &compared,
            metadata.accepted_at(),
            &|index| self.entry(index),
            &|key, value| Ok(source.get(key)?.as_deref() != value),
        )?;
        let index = applied.index;
        match compared.mismatch(Backend::Sqlite) {
            Some(LogMismatch::StateTooOld { purged, .. }) => Err(mismatch(&format!(
                "ends with entry {index}, and the Raft log begins after entry {}",
                purged.index
            ))),
            Some(LogMismatch::LogEndsEarly { .. }) => Err(mismatch(&format!(
                "ends with entry {index}, which the Raft log does not have"
            ))),
            Some(_) => Err(mismatch(
                "does not fit the Raft log: it names another cluster, or another history of this one",
            )),
            None if self.accepted() >= Some(index) && metadata.accepted_at() < self.accepted() => {
                Err(mismatch(
                    "is older than the rows that an operator has accepted",
                ))
            }
            None => Ok(applied),
        }
    }
}
