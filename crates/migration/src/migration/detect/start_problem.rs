//! Every reason for which a start is refused, with its exit code. `messages` has the text for the operator.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::decide::inspect::Inventory;
use super::decide::table::StartRefusal;
use super::facts::host_evidence::HostEvidence;
use super::facts::prior_data::PriorData;
use super::raft_log::stored_log::InvalidLogState;
use crate::migration::MigrationError;
use crate::rows::read_error::SourceError;
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::config::legacy::NamedFile;
use aspen_base::config::values::Backend;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::exit::Exit;

/// Why a node does not start.
#[derive(Debug)]
pub enum StartProblem {
    /// A file is unreadable or corrupt, or a step has failed or would fail.
    Failed(MigrationError),
    /// The Raft log's write-ahead log or its identity record cannot be read. `text` describes the
    /// failure.
    LogFailed { exit: Exit, text: String },
    /// This user may not write to these files of the node, or to their directory.
    Unwritable {
        paths: Vec<PathBuf>,
        /// The SQLite state machine, if there is one.
        database: Option<PathBuf>,
    },

    // Which files hold the data.
    /// The decision table refuses these files.
    Files(StartRefusal, Box<Inventory>),
    /// `state-machine.redb` holds a SQLite database that cannot be renamed to `state-machine.db`. The
    /// paths are the files that are in the way.
    MisnamedDatabase(StartRefusal, Vec<PathBuf>),
    /// A legacy setting puts a file outside the data directory, or gives it another name.
    FileElsewhere(NamedFile),
    /// A legacy node has run here, and this file, its state machine or its Raft log, is missing.
    LegacyFileMissing(PathBuf),
    /// A legacy node has run here, and both of its files are missing.
    LegacyFilesMissing { state: PathBuf },
    /// There is no data here, but there are signs of it.
    DataElsewhere {
        state: PathBuf,
        prior_data: PriorData,
        host: Box<HostEvidence>,
    },
    /// The data is not what the node's cluster record describes.
    ForeignData(Box<ForeignData>),
    /// The node has come further than its data, as these `records` of its position show.
    OlderCopy {
        records: Vec<PathBuf>,
        /// Where the node has last run.
        former_dir: Option<PathBuf>,
        is_member: bool,
    },
    /// The state machine is missing, and its log does not begin with the first entry.
    StateMissing { state: PathBuf, purged: LogId },
    /// The Raft log with the writes of an unfinished live migration is missing beside this state machine.
    LiveLogMissing { state: PathBuf },
    /// A legacy log has replaced the Raft log with the writes of an unfinished live migration.
    LiveLogReplaced,

    // Whether the log belongs to the state machine.
    /// The Raft log and the state machine do not fit each other.
    LogMismatch(LogMismatch, NodeFiles),
    /// The last commit of this file is torn or corrupt, and the commit before it may lack a write.
    LastCommitNeeded(PathBuf),
    /// A member has lost its log, and with it its votes.
    LogMissing { members: Vec<u64>, files: NodeFiles },
    /// The legacy release has lost writes or the vote of this node, and the cluster has other members.
    /// `peer` is this node's peer address, for the advice.
    LostWrites {
        invalid_state: InvalidLogState,
        peer: Option<String>,
        files: Box<NodeFiles>,
    },

    // Whether the settings belong to the data.
    /// Aspen has recorded another node's id in the log.
    OtherNode {
        recorded: u64,
        cluster_id: String,
        log: PathBuf,
    },
    /// The legacy node had the ID `own`, which is not the configured ID. `origin` says where the
    /// configured ID was set.
    OtherLegacyId { own: u64, origin: String },
    /// The stored members do not include the configured id.
    NoMember { members: Vec<u64>, log: PathBuf },
    /// The stored members do not include the configured ID, although the legacy node ran with that ID.
    Removed { members: Vec<u64> },
    /// A cluster is to be formed, and its members do not include this node.
    NotInitial,
    /// A cluster is to be formed of more than [`MAX_VOTERS`](aspen_base::model::limits::MAX_VOTERS).
    TooManyInitial,
    /// The node would form a cluster alone, although this legacy setting names other nodes.
    NoDiscovery(String),
    /// The other members could not reach this one at its stored address.
    NoPeerAddresses(Box<PeerAdvice>),
}

/// A data directory that contradicts the node's cluster record.
#[derive(Debug)]
pub struct ForeignData {
    pub(crate) record: ClusterRecord,
    /// The ID of the cluster whose data is in the directory, if the data names one.
    pub(crate) found: Option<String>,
    /// Whether the directory's data has never been part of a cluster.
    pub(crate) is_new: bool,
    /// The mount point of the recorded disk, if that disk is not mounted.
    pub(crate) missing_mount: Option<PathBuf>,
}

/// How a log and a state machine differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogMismatch {
    /// The log lacks entries between its purged position and its first entry.
    LogBeginsLate { first: u64, expected: u64 },
    /// The state machine holds nothing, and the log was purged.
    StateEmpty { purged: LogId },
    /// The state machine has applied entries that the log lacks.
    LogEndsEarly { applied: LogId, last: Option<LogId> },
    /// The log has another entry at the last applied index.
    OtherEntry { applied: LogId, in_log: LogId },
    /// Entries that are not applied were purged.
    StateTooOld {
        applied: Option<LogId>,
        purged: LogId,
    },
    /// The state machine does not hold what `entry` wrote.
    OtherValues { applied: LogId, entry: LogId },
    /// The state machine is of the cluster `found`, as a backup may be.
    OtherCluster { found: String, recorded: String },
}

/// The state machine and the Raft log of a node, for the commands in a message.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    /// The backend of `state`, which a migration may yet change.
    pub backend: Backend,
    pub state: PathBuf,
    pub log: PathBuf,
}

/// The addresses with which the members could reach each other.
#[derive(Debug)]
pub struct PeerAdvice {
    /// This node's address in the stored membership, which is free text.
    pub(crate) stored: String,
    /// The suggested peer address of this node.
    pub(crate) own: String,
    /// The suggested `cluster.peer_listen` of this node.
    pub(crate) listen: SocketAddr,
    pub(crate) members: BTreeMap<u64, SuggestedAddresses>,
    /// Whether `listen` is not a loopback address, and the connections between peers are not protected
    /// yet.
    pub(crate) needs_secret: bool,
    /// Whether `cluster.initial_members` lists other nodes, but not this one.
    pub(crate) is_left_out: bool,
    /// The configuration file; `None` if the settings come from environment variables.
    pub(crate) file: Option<PathBuf>,
}

/// The suggested entry of one member in `cluster.initial_members`.
#[derive(Debug)]
pub(crate) struct SuggestedAddresses {
    pub(crate) peer: String,
    pub(crate) http: String,
}

impl StartProblem {
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Failed(error) => error.exit(),
            Self::LogFailed { exit, .. } => *exit,
            Self::Unwritable { .. } => Exit::Permission,
            Self::Files(refusal, _) | Self::MisnamedDatabase(refusal, _) => refusal.exit(),
            Self::LegacyFileMissing(_)
            | Self::LegacyFilesMissing { .. }
            | Self::DataElsewhere { .. }
            | Self::ForeignData(_)
            | Self::OlderCopy { .. }
            | Self::StateMissing { .. }
            | Self::LiveLogMissing { .. }
            | Self::LiveLogReplaced
            | Self::LogMismatch(..)
            | Self::LastCommitNeeded(_)
            | Self::LogMissing { .. }
            | Self::LostWrites { .. } => Exit::Data,
            Self::FileElsewhere(_)
            | Self::OtherNode { .. }
            | Self::OtherLegacyId { .. }
            | Self::NoMember { .. }
            | Self::Removed { .. }
            | Self::NotInitial
            | Self::TooManyInitial
            | Self::NoDiscovery(_)
            | Self::NoPeerAddresses(_) => Exit::Config,
        }
    }

    /// Whether a read has failed in a way that a concurrent writer can cause.
    pub(crate) fn may_come_from_a_writer(&self) -> bool {
        match self {
            Self::Failed(MigrationError::Refused(_) | MigrationError::Preflight(_)) => false,
            Self::Failed(error) => {
                let is_later_legacy =
                    matches!(error.source_error(), Some(SourceError::LaterLegacy(_)));
                !is_later_legacy && error.exit() != Exit::Permission
            }
            _ => false,
        }
    }
}

impl<E: Into<MigrationError>> From<E> for StartProblem {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
