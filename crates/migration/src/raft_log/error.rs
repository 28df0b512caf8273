//! What can go wrong with the log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::redb::open;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;
use aspen_base::os::system_resources::{self, Exhausted};

/// Why the log cannot be opened, read or written. Cheap to clone: every waiting caller gets the
/// same error.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A file operation fails while the log is created or opened.
    #[error(transparent)]
    Create(Arc<DurableError>),
    /// The file or its WAL cannot be opened or read at the start.
    #[error("cannot open the Raft log {}, or raft-log.journal beside it", path.display())]
    Open {
        /// The log.
        path: PathBuf,
        /// redb's reason.
        source: Arc<redb::Error>,
    },
    /// The log is in a file format that redb no longer writes.
    #[error(
        "the Raft log {} is in the older redb file format v{version}; start aspen-node on its data \
         directory: the node converts the log and keeps a backup",
        path.display()
    )]
    Old {
        /// The log.
        path: PathBuf,
        /// The format.
        version: u8,
    },
    /// redb opens the file, but there is no log in it, or none is left after a repair.
    #[error("{} is no Raft log: it has no table {table}", path.display())]
    NoTable {
        /// The file.
        path: PathBuf,
        /// The table that is missing.
        table: &'static str,
    },
    /// The log's content is inconsistent, or its WAL is missing or does not belong to it.
    #[error("the Raft log {} is corrupt: {what}", path.display())]
    Corrupt {
        /// The log.
        path: PathBuf,
        /// What was found.
        what: String,
    },
    /// An entry cannot be decoded.
    #[error("entry {index} of the Raft log {} is corrupt", path.display())]
    Entry {
        /// The log.
        path: PathBuf,
        /// Which entry.
        index: u64,
        /// What is wrong with it.
        source: Arc<RecordError>,
    },
    /// A metadata record cannot be decoded or encoded.
    #[error("a record of the Raft log {} is corrupt", path.display())]
    Record {
        /// The log.
        path: PathBuf,
        /// What is wrong with it.
        source: Arc<RecordError>,
    },
    /// A read or write of the file or its WAL fails, or a thread of the log cannot be started.
    #[error(
        "cannot {operation} the Raft log {}; see the kernel's log (dmesg) about its disk, and start the \
         node again",
        path.display()
    )]
    Redb {
        /// The operation that failed.
        operation: &'static str,
        /// The log.
        path: PathBuf,
        /// redb's reason.
        source: Arc<redb::Error>,
    },
    /// The disk is full, and the log does not wait for space: it is being opened or closed.
    #[error(
        "cannot {operation} the Raft log {} before the node stops; {} and start it again",
        path.display(),
        remedy_for(source)
    )]
    Full {
        /// The operation that failed.
        operation: &'static str,
        /// The log.
        path: PathBuf,
        /// redb's reason.
        source: Arc<redb::Error>,
    },
    /// The caller tried to append entries that would leave a gap or replace others. This is a bug.
    #[error("the Raft log {} expects entry {expected} next, but got entry {found}", path.display())]
    Order {
        /// The log.
        path: PathBuf,
        /// The index that the next entry must have.
        expected: u64,
        /// The index that the appended entry has.
        found: u64,
    },
    /// A thread of the log has panicked. This is a bug, and says nothing about the file.
    #[error("a thread of the Raft log {} has panicked: {reason}; this is a bug, please report it", path.display())]
    Panic {
        /// The log.
        path: PathBuf,
        /// The message of the panic.
        reason: String,
    },
    /// The node is stopping.
    #[error("the Raft log is closed; the node is stopping")]
    Closed,
}

impl LogError {
    /// The error of a failed operation: `Full` if it lacked space, else `Redb`.
    pub(super) fn of(operation: &'static str, path: &Path, source: redb::Error) -> Self {
        let (path, full) = (path.to_owned(), is_full_redb(&source));
        let source = Arc::new(source);
        if full {
            Self::Full {
                operation,
                path,
                source,
            }
        } else {
            Self::Redb {
                operation,
                path,
                source,
            }
        }
    }

    /// The exit code of a process that ends with this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Create(error) => error.exit(),
            Self::Open { source, .. } | Self::Redb { source, .. } => open::exit(source),
            Self::Full { .. } => Exit::Io,
            Self::Old { .. }
            | Self::NoTable { .. }
            | Self::Corrupt { .. }
            | Self::Entry { .. }
            | Self::Record { .. } => Exit::Data,
            Self::Order { .. } | Self::Panic { .. } | Self::Closed => Exit::Software,
        }
    }
}

impl From<DurableError> for LogError {
    fn from(error: DurableError) -> Self {
        Self::Create(Arc::new(error))
    }
}

/// Whether redb failed for lack of space.
fn is_full_redb(error: &redb::Error) -> bool {
    open::io_error(error).is_some_and(durable::is_full)
}

fn remedy_for(error: &redb::Error) -> &'static str {
    let otherwise = Exhausted::Disk.remedy();
    open::io_error(error).map_or(otherwise, |error| {
        system_resources::remedy(error, otherwise)
    })
}

/// A `Done` callback expects an I/O error.
impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        let kind = match &error {
            LogError::Create(source) => source.io().kind(),
            LogError::Open { source, .. }
            | LogError::Redb { source, .. }
            | LogError::Full { source, .. } => {
                open::io_error(source).map_or(io::ErrorKind::Other, io::Error::kind)
            }
            LogError::Order { .. } => io::ErrorKind::InvalidInput,
            LogError::Panic { .. } => io::ErrorKind::Other,
            LogError::Closed => io::ErrorKind::BrokenPipe,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}

pub(super) fn corrupt(path: &Path, what: String) -> LogError {
    LogError::Corrupt {
        path: path.to_owned(),
        what,
    }
}

/// The error for a gap in the log.
pub(super) fn missing(path: &Path, index: u64) -> LogError {
    corrupt(path, format!("entry {index} is missing"))
}

pub(super) fn cannot_open(path: &Path, error: redb::Error) -> LogError {
    LogError::Open {
        path: path.to_owned(),
        source: Arc::new(error),
    }
}
