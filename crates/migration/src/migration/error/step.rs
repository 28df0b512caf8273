//! Why single steps failed: the backup, taking over the Raft log, converting for the legacy
//! release.

use std::io;
use std::path::{Path, PathBuf};

use aspen_base::fs::durable::DurableError;
use aspen_base::fs::names;
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;

/// Why the backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file operation failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// The directory or a backup cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// What was read.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// A stop was requested.
    #[error("stopped")]
    Stopped,
}

impl BackupError {
    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Durable(error) => error.exit(),
            Self::Read { source, .. } => Exit::of_io(source),
            Self::Stopped => Exit::Ok,
        }
    }
}

/// Why a legacy Raft log is not taken over. The log is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RaftLogError {
    /// An entry does not decode.
    #[error("entry {index} of the Raft log {} is corrupt", path.display())]
    Entry {
        /// The log.
        path: PathBuf,
        /// The index under which the entry is stored.
        index: u64,
        /// What is wrong with it.
        source: RecordError,
    },
    /// An entry decodes, but encoding it again gives different bytes.
    #[error("entry {index} of the Raft log {} has an encoding that no node writes", path.display())]
    NonCanonical {
        /// The log.
        path: PathBuf,
        /// The index under which the entry is stored.
        index: u64,
    },
    /// An entry's own index differs from the index under which it is stored.
    #[error("entry {index} of the Raft log {} says that it is entry {own_index}", path.display())]
    Misplaced {
        /// The log.
        path: PathBuf,
        /// The index under which the entry is stored.
        index: u64,
        /// The index in the entry itself.
        own_index: u64,
    },
    /// Entries are missing between others.
    #[error("the Raft log {} goes from entry {last} to entry {next}: those between are missing", path.display())]
    Gap {
        /// The log.
        path: PathBuf,
        /// The last entry before the gap.
        last: u64,
        /// The first entry after the gap.
        next: u64,
    },
    /// A record of the metadata does not decode.
    #[error("the metadata of the Raft log {} is corrupt", path.display())]
    Record {
        /// The log.
        path: PathBuf,
        /// What is wrong.
        source: RecordError,
    },
    /// The log is out of order, and the node is not the only member.
    #[error(
        "the Raft log {} is that of a member which must neither serve nor vote, because {cause}; \
         `aspen-node --dry-run` prints the commands that bring it back",
        path.display()
    )]
    LostWrites {
        /// The log.
        path: PathBuf,
        /// What has happened to it.
        cause: String,
    },
}

impl RaftLogError {
    /// The log.
    #[must_use]
    pub fn path(&self) -> &Path {
        match self {
            Self::Entry { path, .. }
            | Self::NonCanonical { path, .. }
            | Self::Misplaced { path, .. }
            | Self::Gap { path, .. }
            | Self::LostWrites { path, .. }
            | Self::Record { path, .. } => path,
        }
    }
}

/// Why a state machine cannot go back to the legacy release as it is.
#[derive(Debug, thiserror::Error)]
pub enum ForLegacyError {
    /// The node was not stopped cleanly, so its Raft log may lack the newest writes.
    #[error(
        "the node was not stopped cleanly: its newest writes may exist only in the write-ahead log of \
         {}; start it once more, stop it, then try again",
        .0.display()
    )]
    NotStopped(PathBuf),
    /// The log holds writes that the state machine lacks.
    #[error(
        "{writes} writes in {} are not applied to the state machine, and would be lost; start the \
         node once more with this release (in a cluster: all nodes), wait until no client writes \
         and all nodes have applied the same entry (aspenctl status), stop it, then try again",
        log.display()
    )]
    Unapplied {
        /// The log.
        log: PathBuf,
        /// The number of writes that are not applied.
        writes: u64,
    },
    /// The log is missing, but its write-ahead log exists.
    #[error(
        "{} holds the newest writes of a Raft log that is missing; put {} back beside it, start the \
         node once more, stop it, then try again",
        names::raft_log_wal(.0).display(),
        .0.display()
    )]
    Missing(PathBuf),
    /// A Raft log already exists at the path where the log for the legacy release is to be created.
    #[error(
        "{} is part of a Raft log, which may hold acknowledged writes: keep it, make a new directory \
         (mkdir), and choose a target in that directory",
        .0.display()
    )]
    LogExists(PathBuf),
    /// A metadata record or an entry of the log is corrupt.
    #[error("the Raft log {} cannot be read", log.display())]
    Corrupt {
        /// The log.
        log: PathBuf,
        /// What is wrong.
        source: RecordError,
    },
}

impl ForLegacyError {
    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::LogExists(_) => Exit::TargetExists,
            _ => Exit::Data,
        }
    }
}
