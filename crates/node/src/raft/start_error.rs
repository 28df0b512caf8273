//! Why a node does not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use openraft::errors::{Fatal, RaftError};

use super::types::Types;
use crate::store::StorageError;
use aspen_base::model::log_records::identity_corrupt;
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::net::certificate::TlsError;
use aspen_base::os::exit::{Exit, cannot_listen};
use aspen_base::os::threads::NoThread;
use aspen_migration::raft_log::LogError;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be opened or read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state machine cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The data does not fit the configuration, or log and state machine do not belong together.
    #[error("{text}")]
    Refused {
        /// The message for the operator, which explains the failed check.
        text: String,
        /// The exit code of that problem.
        exit: Exit,
    },
    /// Nodes that are configured as one cluster belong to two different clusters.
    #[error(
        "this data belongs to a cluster whose only member is node {own}, but \
         cluster.initial_members names node {other}, which belongs to another cluster: the two \
         would serve different data. To keep this data, remove the other nodes from \
         cluster.initial_members, empty their data directories, start them with cluster.join = \
         true, and add them. To keep their data, do the same with this node"
    )]
    TwoClusters {
        /// This node's id.
        own: u64,
        /// The id of the node that belongs to the other cluster.
        other: u64,
    },
    /// The Raft log is missing, the state machine has a cluster id, and this node has peers or is
    /// configured to join a cluster.
    #[error("{0}")]
    NoLog(String),
    /// The recorded identity of this node, or of its peers, does not decode.
    #[error("{}", identity_corrupt(path))]
    Identity {
        /// The path of the Raft log, which holds the record.
        path: PathBuf,
        /// The decoder's reason.
        source: serde_json::Error,
    },
    /// A record in the log's metadata is corrupt.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The address for other nodes is taken, or is not this machine's.
    #[error(
        "cannot listen on {address} for other nodes; {} (cluster.peer_listen)",
        cannot_listen(source)
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's reason.
        source: io::Error,
    },
    /// The certificate for other nodes cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// There is no space for what a start has to write.
    #[error("the node cannot start: {0}. No data is lost")]
    Full(String),
    /// The thread that applies entries cannot be started.
    #[error(transparent)]
    Thread(#[from] NoThread),
    /// An operation on the log or the state machine has failed within openraft, which keeps only its text.
    #[error(
        "the node cannot start, because its storage has failed: {0}. Check the disk (journalctl -k)"
    )]
    Failed(String),
    /// openraft refuses to start, or a task of the start fails.
    #[error("consensus does not start: {0}")]
    Raft(String),
}

impl StartError {
    pub(super) fn raft(error: impl std::fmt::Display) -> Self {
        Self::Raft(error.to_string())
    }

    /// The error with which openraft has stopped.
    pub(super) fn fatal(error: Fatal<Types>) -> Self {
        match error {
            Fatal::StorageError(error) => Self::Failed(error.to_string()),
            error => Self::raft(error),
        }
    }

    /// The error of a call to openraft, which may have stopped.
    pub(super) fn of_call(error: RaftError<Types, impl std::error::Error>) -> Self {
        match error {
            RaftError::Fatal(fatal) => Self::fatal(fatal),
            error => Self::raft(error),
        }
    }

    /// The error of an operation that the start itself runs through openraft's storage interfaces.
    pub(super) fn storage(error: io::Error) -> Self {
        let error = match error.downcast() {
            Ok(error) => return Self::Storage(error),
            Err(error) => error,
        };
        error
            .downcast()
            .map_or_else(|error| Self::Failed(error.to_string()), Self::Log)
    }

    /// The exit code of the process for this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Log(error) => error.exit(),
            Self::Storage(error) => error.exit(),
            Self::Refused { exit, .. } => *exit,
            Self::TwoClusters { .. } => Exit::Config,
            Self::Identity { .. } | Self::Record(_) | Self::NoLog(_) => Exit::Data,
            Self::Listen { source, .. } => Exit::of_io(source),
            Self::Tls(error) => error.exit(),
            Self::Full(_) | Self::Failed(_) | Self::Thread(_) => Exit::Io,
            Self::Raft(_) => Exit::Software,
        }
    }
}
