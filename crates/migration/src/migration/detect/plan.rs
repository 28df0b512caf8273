//! What a start is going to do, as data.

use std::path::PathBuf;

use super::decide::table::Decision;
use super::facts::host_evidence::HostEvidence;
use super::raft_log::stored_log::InvalidLogState;
use super::request::PlanCaller;
use super::start_problem::StartProblem;
use crate::migration::MigrationError;
use crate::migration::history::Record;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::fs::names::DataDir;

/// The plan of a start. Its steps may be done only if there is no problem.
#[derive(Debug, Default)]
pub struct StartPlan {
    /// Empty if a problem hides which files hold the data. Otherwise a dry run of the steps may
    /// find further problems.
    pub steps: Vec<StartStep>,
    pub errors: Vec<StartProblem>,
    pub warnings: Vec<StartWarning>,
    pub unchecked: Vec<Unchecked>,
    pub initial_state: InitialState,
    /// Whether a node without a cluster waits for a leader, and does not form a cluster.
    pub waits_for_leader: bool,
    /// The new content of the node's cluster record, if the node changes its cluster. It is written
    /// before the first step.
    pub record: Option<ClusterRecord>,
    /// The space for taking over a legacy Raft log, once a dry run has measured it.
    pub log_bytes: u64,
}

/// One step of a start.
#[derive(Clone, Debug)]
pub enum StartStep {
    /// Restores the name of a source that a killed run left half retired.
    UndoPartialRetire,
    RemoveLeftovers(Vec<PathBuf>),
    /// Gives a file that a legacy node has left the name that fits it.
    RenameLegacyFile {
        from: PathBuf,
        to: PathBuf,
    },
    /// Tells the observer what the work is going to be.
    Announce(Decision),
    /// Opens the source of a live migration.
    OpenSource(CommitChoice),
    /// Reads and checks the log that is to be taken over.
    CheckLog(LogToTakeOver),
    /// Checks that there is space and permission to replace the log. Not planned if a conversion checks
    /// the log and the state machine together.
    CheckLogReplaceable,
    /// Replaces the SQLite state machine by a copy if it has another hard link, so that writes do not
    /// change the file under its other name.
    BreakDatabaseHardLinks,
    /// Replaces this redb file by a copy if it has another hard link.
    BreakHardLink(PathBuf),
    /// Removes the TTLs of these keys, which the legacy program may have overwritten.
    ClearStaleTtls(Vec<String>),
    CreateEmpty(FileKind),
    /// The whole migration of a redb state machine, or its upgrade to the current format of redb. It
    /// also takes over a log that was checked and not yet taken over.
    Convert(RedbToConvert),
    /// Replaces the log that `CheckLog` has checked by a copy in the current format.
    TakeOverLog,
    /// Retires the source of a copy that is published already.
    RetireSource(Box<Record>),
    /// Records a published migration in the configuration and the history. `None` stands for the
    /// migration whose source an earlier `RetireSource` step has retired.
    FinishMigration(Option<Box<Record>>),
    /// Removes the file `start-empty`. The permission to start empty holds for one start, and must not
    /// cover a later loss of data.
    RemoveStartEmpty,
    /// The point at which the caller opens storage and starts the node. It lists the files that redb
    /// opens in place, and recovers if necessary. A live migration runs the remaining steps while the
    /// node serves.
    Serve(Vec<OwnRedbFile>),
}

/// A log in the legacy format, or one that release 0.3.0 has taken over out of order.
#[derive(Clone, Debug)]
pub struct LogToTakeOver {
    pub(crate) path: PathBuf,
    pub(crate) commit: CommitChoice,
    /// The metadata of the state machine that the new log must continue.
    pub(crate) state: Box<Metadata>,
    /// Whether only a short tail of the log is read and taken over. A live migration does that, because
    /// clients wait until the log is taken over.
    pub(crate) is_tail_only: bool,
}

/// A redb state machine that is copied into a file of the `target` kind.
#[derive(Clone, Debug)]
pub struct RedbToConvert {
    pub(crate) path: PathBuf,
    pub(crate) commit: CommitChoice,
    pub(crate) target: FileKind,
    /// The number of keys, for the description of the plan.
    pub(crate) keys: u64,
}

/// A redb file in Aspen's own format, which storage opens in place.
#[derive(Clone, Debug)]
pub struct OwnRedbFile {
    pub(crate) path: PathBuf,
    pub(crate) role: FileRole,
    /// Whether the file was closed cleanly. If not, redb verifies the whole file when it opens it.
    pub(crate) closed_cleanly: bool,
}

/// Where the node's first data comes from.
#[derive(Debug, Default)]
pub enum InitialState {
    /// From its state machine.
    #[default]
    Existing,
    /// From the Raft log, which has every entry. The path is that of the missing state machine.
    ReplayLog(PathBuf),
    /// The node starts empty, although these paths may hold data.
    Empty(Vec<PathBuf>),
}

/// What an operator should know of a start that goes ahead.
#[derive(Debug)]
pub enum StartWarning {
    /// The last commit of this file is torn, so the commit before it is used.
    TornCommit(PathBuf),
    /// The legacy release has lost writes.
    WritesLost(InvalidLogState),
    /// The state machine has applied entries, and a new log begins after them.
    LogMissing,
    /// The state machine's rows are corrupt. The node starts, so that it can be repaired.
    CorruptRows,
    /// This many keys lose their TTL, because the legacy program may have overwritten them.
    TtlsCleared(usize),
    /// The legacy node had no cluster, and this node forms one.
    LegacyNodeBootstraps,
    /// An empty member does not bootstrap a cluster, because its machine shows that it had data.
    HadData(Box<HostEvidence>),
    /// The legacy node had no cluster, and this node waits for one.
    LegacyNodeAwaitsCluster,
    /// These stored members are not in `cluster.initial_members`, and have no usable address.
    UnlistedMembers(Vec<u64>),
    /// SQLite's files without their database, beside a state machine in redb.
    CompanionsLeft(Vec<PathBuf>),
    /// A dry run has found a failure that would not prevent the start, but would occur while the node
    /// serves.
    FailsWhileServing(MigrationError),
    /// A dry run has found that the migration would leave less than the disk reserve free.
    LowSpace(String),
}

/// What a dry run cannot tell.
#[derive(Debug, PartialEq, Eq)]
pub enum Unchecked {
    /// The data was not read: SQLite must first roll back the transaction of a killed program, and only a
    /// start may do that.
    HotJournal,
    /// A read has failed while a node was running. The node's writes may be the cause, so the failure
    /// does not prove corruption.
    BeingWritten,
    /// The checks that need a stopped node.
    InUse,
}

impl StartPlan {
    /// Adds `error` to the plan. If a node is running and its writes may have caused the error, only
    /// notes that a part of the data was not checked.
    pub(crate) fn refuse(&mut self, error: StartProblem, caller: PlanCaller) {
        if caller == PlanCaller::DryRunWhileRunning && error.may_come_from_a_writer() {
            self.note(Unchecked::BeingWritten);
        } else {
            self.errors.push(error);
        }
    }

    pub(super) fn note(&mut self, unchecked: Unchecked) {
        if !self.unchecked.contains(&unchecked) {
            self.unchecked.push(unchecked);
        }
    }

    /// The steps before the node serves.
    pub fn before_serving(&self) -> &[StartStep] {
        let is_serve = |step: &StartStep| matches!(step, StartStep::Serve(_));
        let end = self.steps.iter().position(is_serve);
        &self.steps[..end.unwrap_or(self.steps.len())]
    }

    /// Whether the plan renames a legacy file or removes an empty SQLite database. Those steps come
    /// before the step that checks the data, so the caller makes a dry run first.
    pub fn tidies_legacy_files(&self, dir: &DataDir) -> bool {
        self.steps.iter().any(|step| match step {
            StartStep::RenameLegacyFile { .. } => true,
            StartStep::RemoveLeftovers(paths) => paths.contains(&dir.sqlite()),
            _ => false,
        })
    }

    /// Whether the node serves while it converts the state machine.
    pub fn is_live(&self) -> bool {
        let opens_source = |step: &StartStep| matches!(step, StartStep::OpenSource(_));
        self.steps.iter().any(opens_source)
    }
}

impl RedbToConvert {
    /// Describes the redb source in `dir` from which a node serves during a live migration. `keys` is
    /// left at 0.
    pub(crate) fn served(dir: &DataDir, commit: CommitChoice) -> Self {
        Self {
            path: dir.redb(),
            commit,
            target: FileKind::Sqlite,
            keys: 0,
        }
    }

    /// The steps of a live migration that follow [`StartStep::Serve`].
    pub(crate) fn while_serving(self) -> Vec<StartStep> {
        vec![
            StartStep::Announce(Decision::Migrate),
            StartStep::Convert(self),
        ]
    }
}
