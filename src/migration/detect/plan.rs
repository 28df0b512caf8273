//! What a start is going to do, as data.

use std::path::PathBuf;

use super::decide::table::Decision;
use super::facts::host_evidence::HostEvidence;
use super::raft_log::stored_log::InvalidLogState;
use super::request::PlanCaller;
use super::start_problem::StartProblem;
use crate::config::cluster_record::ClusterRecord;
use crate::fs::names::DataDir;
use crate::migration::MigrationError;
use crate::migration::history::Record;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;

/// The plan of a start. Its steps may be done only if there is no problem.
#[derive(Debug, Default)]
pub(crate) struct StartPlan {
    /// Empty if a problem hides which files hold the data. Otherwise a dry run of the steps may
    /// find further problems.
    pub(crate) steps: Vec<StartStep>,
    pub(crate) errors: Vec<StartProblem>,
    pub(crate) warnings: Vec<StartWarning>,
    pub(crate) unchecked: Vec<Unchecked>,
    pub(crate) initial_state: InitialState,
    /// Whether a node without a cluster waits for a leader, and does not form a cluster.
    pub(crate) waits_for_leader: bool,
    /// What the node's record becomes before the first step, if the node changes its cluster.
    pub(crate) record: Option<ClusterRecord>,
    /// The space for taking over a legacy Raft log, once a dry run has measured it.
    pub(crate) log_bytes: u64,
}

/// One step of a start.
#[derive(Clone, Debug)]
pub(crate) enum StartStep {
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
    /// Checks that the log can be replaced, unless a conversion checks both files together.
    CheckLogReplaceable,
    /// Gives the SQLite state machine blocks of its own, if it has another hard link.
    BreakDatabaseHardLinks,
    /// The same for a redb file.
    BreakHardLink(PathBuf),
    /// Makes these keys permanent.
    ClearStaleTtls(Vec<String>),
    CreateEmpty(FileKind),
    /// The whole migration of a redb state machine, or its upgrade to the current format of redb. It
    /// also takes over a log that was checked and not yet taken over.
    Convert(RedbToConvert),
    TakeOverLog,
    /// Retires the source of a copy that is published already.
    RetireSource(Box<Record>),
    /// Rewrites the configuration and the history for a migration that is published: the given one, or
    /// else the one whose source this start has retired.
    FinishMigration(Option<Box<Record>>),
    /// The permission to start empty holds for one start. It must not cover a later loss.
    RemoveStartEmpty,
    /// Here the caller opens storage and starts the node; redb recovers these files. A live migration does
    /// the remaining steps while the node serves.
    Serve(Vec<OwnRedbFile>),
}

/// A log in the legacy format, or one that release 0.3.0 has taken over out of order.
#[derive(Clone, Debug)]
pub(crate) struct LogToTakeOver {
    pub(crate) path: PathBuf,
    pub(crate) commit: CommitChoice,
    /// Of the state machine that the new log must continue.
    pub(crate) state: Box<Metadata>,
    /// Whether only a short tail is read and taken over, because clients wait for it.
    pub(crate) is_tail_only: bool,
}

/// A redb state machine that is copied into a file of the `target` kind.
#[derive(Clone, Debug)]
pub(crate) struct RedbToConvert {
    pub(crate) path: PathBuf,
    pub(crate) commit: CommitChoice,
    pub(crate) target: FileKind,
    pub(crate) keys: u64,
}

/// A redb file in Aspen's own format, which storage opens in place.
#[derive(Clone, Debug)]
pub(crate) struct OwnRedbFile {
    pub(crate) path: PathBuf,
    pub(crate) role: FileRole,
    /// If not, redb verifies all of it when it opens the file.
    pub(crate) closed_cleanly: bool,
}

/// Where the node's first data comes from.
#[derive(Debug, Default)]
pub(crate) enum InitialState {
    /// From its state machine.
    #[default]
    Existing,
    /// From its Raft log, which has all entries of this missing state machine.
    ReplayLog(PathBuf),
    /// From nowhere, although these paths may hold some.
    Empty(Vec<PathBuf>),
}

/// What an operator should know of a start that goes ahead.
#[derive(Debug)]
pub(crate) enum StartWarning {
    /// The commit before the torn last commit of this file is taken.
    TornCommit(PathBuf),
    /// The legacy release has lost writes.
    WritesLost(InvalidLogState),
    /// The state machine has applied entries, and a new log begins after them.
    LogMissing,
    /// The rows do not match their checksum. The node starts, to be repaired.
    CorruptRows,
    /// The number of keys with a TTL that a legacy program may have overwritten.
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
    /// A dry run has found what the node would meet only while it serves.
    FailsWhileServing(MigrationError),
    /// A dry run has found that the migration would leave less than the disk reserve free.
    LowSpace(String),
}

/// What a dry run cannot tell.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unchecked {
    /// Only a start may roll back the transaction of a killed program.
    HotJournal,
    /// A read has failed beside a running node, which proves nothing.
    BeingWritten,
    /// The checks that need a stopped node.
    InUse,
}

impl StartPlan {
    /// Adds a problem, unless the node that runs beside the `caller` may have caused it.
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
    pub(crate) fn before_serving(&self) -> &[StartStep] {
        let is_serve = |step: &StartStep| matches!(step, StartStep::Serve(_));
        let end = self.steps.iter().position(is_serve);
        &self.steps[..end.unwrap_or(self.steps.len())]
    }

    /// Whether a legacy file is renamed or removed before the step that checks the data.
    pub(crate) fn tidies_legacy_files(&self, dir: &DataDir) -> bool {
        self.steps.iter().any(|step| match step {
            StartStep::RenameLegacyFile { .. } => true,
            StartStep::RemoveLeftovers(paths) => paths.contains(&dir.sqlite()),
            _ => false,
        })
    }

    /// Whether the node serves while it converts the state machine.
    pub(crate) fn is_live(&self) -> bool {
        let opens_source = |step: &StartStep| matches!(step, StartStep::OpenSource(_));
        self.steps.iter().any(opens_source)
    }
}

impl RedbToConvert {
    /// The source in `dir` from which a node serves. Its keys are not counted.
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
