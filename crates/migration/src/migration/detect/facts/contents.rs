//! Reads a few records of a node's state machine and Raft log. The time that this takes does not
//! grow with the amount of data, unless a key or a record differs from the log.

use std::cell::OnceCell;
use std::path::Path;

use super::corrupt_records;
use super::data_files::DataFiles;
use crate::datafile::reader::Source;
use crate::migration::detect::raft_log::log_consistency::LogAndState;
use crate::migration::detect::raft_log::stored_log::{InvalidLogState, StoredLog};
use crate::migration::detect::raft_log::{last_writes, stale_ttls};
use crate::migration::detect::request::{PlanCaller, StartRequest};
use crate::migration::detect::start_problem::StartProblem;
use crate::migration::error::step::RaftLogError;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use aspen_base::model::entry::{Entry, Vote};
use aspen_base::model::log_records::{
    self, ACCEPTED, CORRUPTION, IDENTITY, INCARNATION, INSTALLING, NodeIdentity,
};
use aspen_base::model::raft_metadata::{self, LogId, Membership};
use aspen_base::os::exit::Exit;
use aspen_base::telemetry::Chain;

/// What the state machine and the Raft log hold, at the commits that redb would recover.
#[derive(Default)]
pub(crate) struct FileContents {
    /// The state machine's metadata without the TTLs; empty if there is no state machine.
    pub(crate) state: Metadata,
    /// The commit of the state machine that was read: the last one, unless that is torn.
    pub(crate) state_commit: CommitChoice,
    /// The number of keys in a redb state machine. 0 for SQLite, which would have to count its rows.
    pub(crate) keys_in_redb: u64,
    /// Whether the rows are known to be corrupt. Either the Raft log records corruption, or a key
    /// differed from the log and reading all rows then showed corruption.
    pub(crate) has_corrupt_rows: bool,
    /// The keys whose TTL must be removed: see [`stale_ttls`].
    pub(crate) stale_ttls: Vec<String>,
    pub(crate) log: Option<LogFacts>,
}

/// What a Raft log holds.
pub(crate) struct LogFacts {
    pub(crate) commit: CommitChoice,
    /// Whether the log has a vote, an entry or a purged position.
    pub(crate) has_history: bool,
    pub(crate) vote: Option<Vote>,
    pub(crate) incarnation: Option<u128>,
    /// Whether the log's terms are out of order, so that it must be taken over even if it is in Aspen's
    /// format already. Release 0.3.0 may have left such a log.
    pub(crate) needs_order: bool,
    pub(crate) invalid_state: Option<InvalidLogState>,
    /// The stored membership if Aspen has not yet adopted the log, that is, has not recorded a node
    /// identity in it. Otherwise `None`.
    pub(crate) unadopted: Option<Membership>,
    /// The positions and IDs by which the log is compared with the state machine.
    pub(crate) with_state: LogAndState,
}

impl FileContents {
    pub(crate) fn read(
        files: &DataFiles,
        request: &StartRequest<'_>,
    ) -> Result<Self, StartProblem> {
        let log = files.inventory.log.as_ref().map(|_| files.log.as_path());
        // Beside a running node, the two files are read at different moments.
        let is_still = request.caller != PlanCaller::DryRunWhileRunning;
        let node = request.node.as_ref().filter(|_| is_still);
        let mut reader = ContentsReader::open(files.state.as_deref(), log)?;
        if let Some(log) = reader.log.as_mut().filter(|_| node.is_some()) {
            log.verify_if_short()?;
        }
        let mut contents = reader.read(node.is_some())?;
        if node.is_some() {
            reader.compare_last_writes(&mut contents, files)?;
            if files.can_be_repaired() {
                reader.check_records(&contents)?;
            }
        }
        Ok(contents)
    }

    pub(crate) fn log_commit(&self) -> CommitChoice {
        self.log.as_ref().map(|log| log.commit).unwrap_or_default()
    }

    pub(crate) fn identity(&self) -> Option<&NodeIdentity> {
        self.log.as_ref()?.with_state.identity.as_ref()
    }

    /// Whether the node would form a cluster, or wait to be added to one.
    pub(crate) fn is_new(&self) -> bool {
        self.identity().is_none()
            && self.state.last_applied.is_none()
            && !self.log.as_ref().is_some_and(|log| log.has_history)
    }

    /// The stored membership if Aspen has not yet recorded a node identity in the data. Otherwise `None`.
    pub(crate) fn unadopted(&self) -> Option<Membership> {
        match &self.log {
            Some(log) => log.unadopted.clone(),
            None => Some(self.applied_members()),
        }
    }

    pub(crate) fn applied_members(&self) -> Membership {
        self.state.membership.clone().unwrap_or_default().membership
    }
}

/// The state machine and the Raft log, open for reading and not locked.
pub(crate) struct ContentsReader {
    state: Option<Source>,
    log: Option<StoredLog>,
    /// The entries that only the log's write-ahead log has. Set by [`Self::read`], if it reads them.
    in_wal: OnceCell<Vec<Entry>>,
}

impl ContentsReader {
    pub(crate) fn open(state: Option<&Path>, log: Option<&Path>) -> Result<Self, StartProblem> {
        let peek = |path| Source::peek(path, FileRole::StateMachine);
        Ok(Self {
            log: log.map(StoredLog::peek).transpose()?,
            state: state.map(peek).transpose()?,
            in_wal: OnceCell::new(),
        })
    }

    /// Reads both files. Unless `with_wal` is set, the entries in the Raft log's write-ahead log are
    /// ignored, so the log seems to end before them.
    pub(crate) fn read(&self, with_wal: bool) -> Result<FileContents, StartProblem> {
        let mut contents = FileContents::default();
        let mut is_state_empty = true;
        if let Some(state) = &self.state {
            contents.state = state.metadata_without_ttls()?;
            contents.state_commit = state.commit();
            if state.identity().kind == FileKind::Redb {
                contents.keys_in_redb = state.rows()?;
            }
            // If the rows cannot be counted, the state machine does not count as empty.
            is_state_empty = contents.state.last_applied.is_none() && matches!(state.rows(), Ok(0));
        }
        let Some(log) = &self.log else {
            return Ok(contents);
        };
        if with_wal {
            let entries = read_wal(log)?;
            self.in_wal.get_or_init(|| entries);
        }
        if let Some(state) = self.state.as_ref().filter(|_| log.is_legacy()) {
            contents.stale_ttls = stale_ttls::find(state, &contents.state, log)?;
        }
        contents.log = Some(self.read_log(log, &contents.state, is_state_empty)?);
        Ok(contents)
    }

    fn read_log(
        &self,
        log: &StoredLog,
        state: &Metadata,
        is_state_empty: bool,
    ) -> Result<LogFacts, StartProblem> {
        let identity = identity_in(log)?;
        let invalid_state = log.invalid_state(state)?;
        let unadopted = match identity {
            Some(_) => None,
            None => Some(log.membership(state)?),
        };
        let at_applied = match state.last_applied {
            Some(applied) => self.entry(applied.index)?,
            None => None,
        };
        let last_in_wal = self.in_wal.get().and_then(|entries| entries.last());
        let shifted = invalid_state.and_then(|invalid_state| invalid_state.shifted);
        let incarnation = log.records.get(INCARNATION);
        let incarnation = incarnation.and_then(|bytes| bytes.as_slice().try_into().ok());
        Ok(LogFacts {
            commit: log.commit(),
            has_history: log.last.is_some() || log.vote.is_some(),
            vote: log.vote,
            incarnation: incarnation.map(u128::from_le_bytes),
            needs_order: log.is_inverted()
                && log.wal_mark().is_none()
                && state.last_applied.is_some(),
            invalid_state,
            unadopted,
            with_state: LogAndState {
                applied: state.last_applied,
                is_state_empty,
                cluster: state.cluster.clone(),
                purged: log.purged,
                first: log.first,
                last: last_in_wal.map(|entry| entry.log_id).or(log.last),
                at_applied: at_applied.map(|entry| entry.log_id),
                installing: shifted.or(installing_in(log)?),
                identity,
                differing_entry: None,
            },
        })
    }

    fn entry(&self, index: u64) -> Result<Option<Entry>, StartProblem> {
        let mut in_wal = self.in_wal.get().into_iter().flatten();
        if let Some(entry) = in_wal.find(|entry| entry.log_id.index == index) {
            return Ok(Some(entry.clone()));
        }
        match &self.log {
            Some(log) => Ok(log.entry(index)?),
            None => Ok(None),
        }
    }

    /// Looks for a recently applied entry whose write the state machine lacks, which suggests that the
    /// two files do not belong together. Corrupt rows also explain such a difference, and then the node
    /// must start so that it can be repaired. That exception does not apply to a source that is to be
    /// converted, because a corrupt source is never converted.
    fn compare_last_writes(
        &mut self,
        contents: &mut FileContents,
        files: &DataFiles,
    ) -> Result<(), StartProblem> {
        let (Some(log), Some(state), Some(facts)) = (&self.log, &self.state, &mut contents.log)
        else {
            return Ok(());
        };
        let record = |name| log.records.get(name).map(Vec::as_slice);
        if record(CORRUPTION).is_some_and(|cause| !cause.is_empty()) {
            contents.has_corrupt_rows = true;
            return Ok(());
        }
        let can_be_repaired = files.can_be_repaired();
        let differs = |key: &str, value: Option<&str>| match state.get(key) {
            Ok(found) => Ok(found.as_deref() != value),
            Err(error) if can_be_repaired && error.exit() == Exit::Data => Ok(true),
            Err(error) => Err(StartProblem::from(error)),
        };
        let differing = last_writes::first_differing(
            &facts.with_state,
            log_records::stored_index(record(ACCEPTED)).max(contents.state.accepted_at()),
            &|index| self.entry(index),
            &differs,
        )?;
        if differing.is_some()
            && can_be_repaired
            && self.state.as_mut().map_or(Ok(false), is_corrupt)?
        {
            contents.has_corrupt_rows = true;
        } else {
            facts.with_state.differing_entry = differing;
        }
        Ok(())
    }

    /// Fails if a record of the state machine is corrupt: see [`corrupt_records`].
    fn check_records(&mut self, contents: &FileContents) -> Result<(), StartProblem> {
        let Some(state) = &self.state else {
            return Ok(());
        };
        corrupt_records::require_usable(state, &contents.state)?;
        let (Some(log), Some(facts)) = (&self.log, &contents.log) else {
            return Ok(());
        };
        let fit = &facts.with_state;
        if let Some(position) = corrupt_records::disputed_position(&contents.state, fit) {
            let in_log = self.entry(position.index)?.map(|entry| entry.log_id);
            if in_log.or(log.purged) == Some(position) {
                corrupt_records::require_rows_changed_since(state, position)?;
            }
        }
        if corrupt_records::is_contradicted(&contents.state, log, fit)
            && let Some(state) = &mut self.state
        {
            corrupt_records::ensure_intact_rows(state)?;
        }
        Ok(())
    }
}

fn is_corrupt(state: &mut Source) -> Result<bool, SourceError> {
    match corrupt_records::ensure_intact_rows(state) {
        Ok(()) => Ok(false),
        Err(error) if error.exit() == Exit::Data => Ok(true),
        Err(error) => Err(error),
    }
}

/// The identity that Aspen has recorded in `log`.
pub(crate) fn identity_in(log: &StoredLog) -> Result<Option<NodeIdentity>, StartProblem> {
    let Some(bytes) = log.records.get(IDENTITY) else {
        return Ok(None);
    };
    serde_json::from_slice(bytes)
        .map(Some)
        .map_err(|error| StartProblem::LogFailed {
            exit: Exit::Data,
            text: format!("{}: {error}", log_records::identity_corrupt(log.path())),
        })
}

fn installing_in(log: &StoredLog) -> Result<Option<LogId>, RaftLogError> {
    let bytes = log.records.get(INSTALLING);
    let position = bytes.map(|bytes| raft_metadata::position(INSTALLING, bytes));
    position.transpose().map_err(|source| RaftLogError::Record {
        path: log.path().to_owned(),
        source,
    })
}

/// The entries that only the write-ahead log of the Raft log has.
fn read_wal(stored: &StoredLog) -> Result<Vec<Entry>, StartProblem> {
    let entries = crate::raft_log::entries_in_wal(stored.path(), &stored.records, stored.last);
    entries.map_err(|error| StartProblem::LogFailed {
        exit: error.exit(),
        text: Chain(&error).to_string(),
    })
}
