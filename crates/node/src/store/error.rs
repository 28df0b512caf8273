//! Why a state machine cannot be opened, read or written.

use std::io;
use std::path::{Path, PathBuf};

use indicatif::DecimalBytes;

use aspen_base::fs::durable::DurableError;
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;
use aspen_base::os::system_resources::Exhausted;
use aspen_migration::redb::open;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::rows::write_error::TargetError;
use aspen_migration::sqlite::{self, OpenError};

/// Why the state machine cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The SQLite database cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// SQLite fails.
    #[error("cannot {operation} {}", path.display())]
    Sqlite {
        /// The operation that failed.
        operation: &'static str,
        /// The database.
        path: PathBuf,
        /// SQLite's reason.
        source: rusqlite::Error,
    },
    /// Another process holds the database's write lock.
    #[error(
        "{holder} holds the write lock of {}; end its transaction, or the process",
        path.display()
    )]
    Locked {
        /// The database.
        path: PathBuf,
        /// The process that holds the lock, as far as this process can find out.
        holder: String,
    },
    /// SQLite's write-ahead log cannot be emptied, or the file cannot be replaced, because
    /// something is using the database.
    #[error(
        "{} cannot be checkpointed or exchanged while {holder} reads an old state of it, or writes to \
         it: wait for that to end, or end it, then try again",
        path.display()
    )]
    Pinned {
        /// The database.
        path: PathBuf,
        /// Who is using the database, as far as this process can find out.
        holder: String,
    },
    /// The database cannot be replaced, because another process has it open.
    #[error(
        "{holder} has {} open, and would miss all later writes if the file were replaced. Close the \
         database in that program",
        path.display()
    )]
    InUse {
        /// The database.
        path: PathBuf,
        /// That process, as far as this process can find out.
        holder: String,
    },
    /// The redb database cannot be opened.
    #[error("Failed to open redb database {}", path.display())]
    OpenRedb {
        /// The database.
        path: PathBuf,
        /// redb's reason.
        source: Box<::redb::Error>,
    },
    /// redb opens the file, but there is no state machine in it, or none is left after a repair.
    #[error("{} is no Aspen state machine: it has no table {table}", path.display())]
    NoTable {
        /// The database.
        path: PathBuf,
        /// The table that is missing.
        table: &'static str,
    },
    /// redb fails.
    #[error("cannot {operation} {}", path.display())]
    Redb {
        /// The operation that failed.
        operation: &'static str,
        /// The database.
        path: PathBuf,
        /// redb's reason.
        source: Box<::redb::Error>,
    },
    /// Another program has removed or replaced the file that is in use.
    #[error(
        "another program has removed or replaced {} while this node used it. \
         Stop that program, put the data back if this was a mistake, and start again",
        .0.display()
    )]
    Replaced(PathBuf),
    /// Another program has put other content into the file that is in use.
    #[error(
        "another program has overwritten {} while this node used it. Stop whatever does that, and start \
         again: the node takes what is missing from its Raft log, or says that it cannot. To go back \
         to a backup, use `aspenctl restore`",
        .0.display()
    )]
    Overwritten(PathBuf),
    /// The file is a mount point: a container has mounted this single file, not its directory.
    #[error(
        "{} is mounted as a single file. The newest writes are in files beside it, which are not \
         mounted and would be lost; mount the whole data directory",
        .0.display()
    )]
    Mounted(PathBuf),
    /// A file cannot be opened.
    #[error("cannot open {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// A file operation fails.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// A snapshot, or the database whose digest is computed, cannot be read or is corrupt.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// A snapshot that holds more than a state machine.
    #[error(
        "the snapshot holds {found}, which no release of Aspen wrote; stop the node that made \
         the snapshot, and start it with this release: that node then prints the command that \
         removes the addition"
    )]
    ForeignSnapshot {
        /// What the snapshot holds besides a state machine.
        found: String,
    },
    /// A snapshot cannot be written.
    #[error(transparent)]
    Copy(#[from] TargetError),
    /// A metadata record is corrupt.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The node is stopping.
    #[error("the state machine is closed; the node is stopping")]
    Closed,
    /// The file system has too little free space for a copy or a transaction; nothing was written.
    #[error(
        "no room in {}: {} needed, {} free; free some space (df -h)",
        dir.display(),
        DecimalBytes(*needed),
        DecimalBytes(*free)
    )]
    NoRoom {
        /// The directory.
        dir: PathBuf,
        /// Bytes that must be free.
        needed: u64,
        /// Bytes free.
        free: u64,
    },
    /// A copy cannot catch up with the writes that were applied while it was made. Holds the reason.
    #[error("the copy cannot catch up, and is not used, because {0}; try again")]
    Behind(String),
    /// The operation must wait for the switch of a live migration.
    #[error("this must wait until the node's live migration is done (aspenctl wait-migration)")]
    Migrating,
    /// The copy of a live migration got a different result for a write than the client did.
    #[error(
        "the copy gives other results for the recent writes than clients got; check the machine's \
         disk and memory. A retry continues with the verified copy and the Raft log"
    )]
    Diverged,
}

impl StorageError {
    pub(super) fn file(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::File { path, source }
    }

    pub(super) fn sqlite(operation: &'static str, path: &Path, source: rusqlite::Error) -> Self {
        Self::Sqlite {
            operation,
            path: path.to_owned(),
            source: sqlite::with_true_cause(source),
        }
    }

    pub(super) fn redb(operation: &'static str, path: &Path, source: ::redb::Error) -> Self {
        Self::Redb {
            operation,
            path: path.to_owned(),
            source: Box::new(source),
        }
    }

    /// The operating system's error behind this one, if it is known. It is `None` for SQLite's
    /// errors and for every `SourceError`.
    pub(super) fn io(&self) -> Option<&io::Error> {
        match self {
            Self::OpenRedb { source, .. } | Self::Redb { source, .. } => open::io_error(source),
            Self::Copy(TargetError::Engine { source, .. }) => {
                open::io_error(source.downcast_ref()?)
            }
            Self::Open(OpenError::File { source, .. }) | Self::File { source, .. } => Some(source),
            Self::Durable(error) | Self::Copy(TargetError::Durable(error)) => Some(error.io()),
            _ => None,
        }
    }

    /// The file or directory that the error is about, if it names one.
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Self::Sqlite { path, .. }
            | Self::Locked { path, .. }
            | Self::Pinned { path, .. }
            | Self::InUse { path, .. }
            | Self::OpenRedb { path, .. }
            | Self::NoTable { path, .. }
            | Self::Redb { path, .. }
            | Self::Replaced(path)
            | Self::Overwritten(path)
            | Self::Mounted(path)
            | Self::File { path, .. }
            | Self::NoRoom { dir: path, .. }
            | Self::Copy(TargetError::Engine { path, .. } | TargetError::Corrupt { path, .. }) => {
                Some(path)
            }
            Self::Open(error) => Some(error.path()),
            Self::Copy(TargetError::Open(error)) => error.cause.downcast_ref().map(OpenError::path),
            Self::Durable(error) | Self::Copy(TargetError::Durable(error)) => Some(error.path()),
            Self::Source(error) | Self::Copy(TargetError::Source(error)) => error.path(),
            Self::Copy(_)
            | Self::ForeignSnapshot { .. }
            | Self::Record(_)
            | Self::Closed
            | Self::Behind(_)
            | Self::Migrating
            | Self::Diverged => None,
        }
    }

    /// The resource that was used up, for an error that [`is_full`](Self::is_full).
    #[must_use]
    pub(crate) fn exhausted(&self) -> Exhausted {
        let of_io = match self {
            Self::NoRoom { .. } => Some(Exhausted::Disk),
            _ => self.io().and_then(Exhausted::of),
        };
        of_io.unwrap_or_else(Exhausted::last_sqlite_shortage)
    }

    /// The database's path, if the only cause is a lock on it: the same operation may succeed
    /// later.
    #[must_use]
    pub fn locked(&self) -> Option<&Path> {
        match self {
            Self::Locked { path, .. } | Self::Pinned { path, .. } | Self::InUse { path, .. } => {
                Some(path)
            }
            _ => None,
        }
    }

    /// The exit code of a process that ends with this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            _ if self.has_wrong_content() => Exit::Data,
            Self::Open(error) => error.exit(),
            Self::OpenRedb { source, .. } | Self::Redb { source, .. } => open::exit(source),
            // Same code as `LockError::Lost`, so that the service manager does not restart the
            // node. A restarted node might find no data, and start empty.
            Self::Replaced(_) | Self::Overwritten(_) => Exit::NoInput,
            Self::Mounted(_) => Exit::Config,
            Self::Sqlite { .. } | Self::NoRoom { .. } => Exit::Io,
            Self::File { source, .. } => Exit::of_io(source),
            Self::Durable(error) => error.exit(),
            Self::Source(error) => error.exit(),
            Self::Copy(error) => error.exit(),
            Self::Locked { .. }
            | Self::Pinned { .. }
            | Self::InUse { .. }
            | Self::Behind(_)
            | Self::Migrating => Exit::TemporaryFailure,
            Self::ForeignSnapshot { .. }
            | Self::NoTable { .. }
            | Self::Record(_)
            | Self::Diverged => Exit::Data,
            Self::Closed => Exit::Software,
        }
    }
}
