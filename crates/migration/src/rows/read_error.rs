//! Why a source cannot be read.

use std::io;
use std::path::{Path, PathBuf};

use super::engine_error::{Cause, EngineError};
use aspen_base::fs::durable::DurableError;
use aspen_base::fs::{names, shell_quote};
use aspen_base::model::later_legacy;
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;
use aspen_base::os::threads::NoThread;

/// Why a source cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The source does not exist.
    #[error("Source database does not exist: {}; check the path (ls -l)", .0.display())]
    Missing(PathBuf),
    /// The source exists, but it or one of its companion files cannot be opened or read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The source.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// Another process holds a lock on the source.
    #[error("{} is in use by another process; stop the node that has it open, then try again", .0.display())]
    InUse(PathBuf),
    /// Another process wrote to it while it was being read.
    #[error("{} was written to by another process while it was read; stop that process, then try again", .0.display())]
    Changed(PathBuf),
    /// A program was killed in the middle of a transaction.
    #[error(
        "{} holds half a transaction of a program that was killed, and {} is its rollback journal. \
         SQLite rolls the transaction back when the database is next opened for writing. Run this \
         command, then try again: \
         {} 'SELECT count(*) FROM state_machine_kv'",
        path.display(),
        journal.display(),
        shell_quote::sqlite3(path)
    )]
    HotJournal {
        /// The source.
        path: PathBuf,
        /// Its rollback journal.
        journal: PathBuf,
    },
    /// The source is neither a redb nor a SQLite database.
    #[error("{} is neither a redb nor a SQLite database ({found})", path.display())]
    NotADatabase {
        /// The source.
        path: PathBuf,
        /// What it is instead.
        found: &'static str,
    },
    /// Its redb header is corrupt, or does not fit the size of the file.
    #[error("{} is corrupt", path.display())]
    Header {
        /// The source.
        path: PathBuf,
        /// What is wrong.
        source: Cause,
    },
    /// Its header is valid, but names a redb file format that no linked redb release reads.
    #[error(
        "{} has redb file format {version}, and this release reads 2 and 3; use the release that \
         wrote it",
        path.display()
    )]
    FileFormat {
        /// The source.
        path: PathBuf,
        /// Its file format.
        version: u8,
    },
    /// Its content is corrupt.
    #[error("{} is corrupt and was left as it is", path.display())]
    Corrupt {
        /// The source.
        path: PathBuf,
        /// What redb, or the check of its trees, found.
        source: Cause,
    },
    /// Its newest commit is corrupt and redb would fall back to the one before.
    #[error(
        "{} is corrupt: its last commit (transaction {transaction}) fails its checksum, and continuing \
         would silently lose that commit; the file was left as it is",
        path.display()
    )]
    LastCommitCorrupt {
        /// The source.
        path: PathBuf,
        /// The commit that would be lost.
        transaction: u64,
    },
    /// Sorting the source's rows failed or gave a wrong result, so its backend has to read them in key
    /// order.
    #[error("cannot sort the rows of {}", path.display())]
    Unsortable {
        /// The source.
        path: PathBuf,
        /// What is wrong.
        source: Unsortable,
    },
    /// A SQLite source fails its integrity check, the rows do not match the row checksum, or a backup
    /// differs from the summary saved in it.
    #[error("{} is corrupt: {defect}", path.display())]
    CorruptRows {
        /// The source.
        path: PathBuf,
        /// The first defect that was found.
        defect: String,
    },
    /// It is a database, but does not have the backend or the tables that Aspen expects.
    #[error("{} is no Aspen {wanted}: {reason}", path.display())]
    WrongContent {
        /// The source.
        path: PathBuf,
        /// What it should be.
        wanted: &'static str,
        /// What is missing or unexpected.
        reason: String,
    },
    /// A record of the metadata or of an idempotent write is corrupt, or is of a later release.
    #[error("{} {}", path.display(), match source {
        RecordError::Corrupt { .. } => "is corrupt",
        RecordError::Encode { .. } => "cannot be used",
        RecordError::LaterRelease { .. } => "was written by a later release",
    })]
    Record {
        /// The source.
        path: PathBuf,
        /// What is wrong with the record.
        source: RecordError,
    },
    /// It was written by a later version of the legacy program.
    #[error("{} is no Aspen file of a supported version: {}", .0.display(), later_legacy::UNSUPPORTED)]
    LaterLegacy(PathBuf),
    /// It has the name of a redb file, and the content of a SQLite database.
    #[error("{} is no Aspen redb file: it is a SQLite database", .0.display())]
    SqliteForRedb(PathBuf),
    /// SQLite cannot open or read it.
    #[error(transparent)]
    Engine(EngineError),
    /// A thread that is needed to read it cannot be started.
    #[error(transparent)]
    Thread(#[from] NoThread),
    /// A stop was requested.
    #[error("stopped")]
    Stopped,
    /// The source is to be used without its Raft log, but a live migration is unfinished, so only the Raft
    /// log has the latest writes.
    #[error(
        "{} lacks the writes since its live migration began: only the Raft log has them. Start the \
         node on both files, and let the migration finish (aspenctl wait-migration). Only to give \
         these writes up: rm {}",
        path.display(),
        shell_quote::path(marker)
    )]
    BehindItsLog {
        /// The source.
        path: PathBuf,
        /// The marker file that shows that the live migration is unfinished.
        marker: PathBuf,
    },
    /// The source is to be used without its Raft log, but its node has not flushed its write buffer.
    #[error(
        "{} lacks the latest writes, which only the Raft log beside it has: its node is running, or was \
         not stopped cleanly. Start the node if it is down, and stop it. If its cluster is lost, aspenctl \
         new-cluster keeps these writes. Only to give them up: rm {}",
        .0.display(),
        shell_quote::path(&names::applied_file(.0))
    )]
    NotFlushed(PathBuf),
}

/// The longest redb leaf or SQLite row that can be sorted. The limit bounds memory, because the sort keeps
/// several copies of a leaf or row.
pub(crate) const LONGEST_LEAF_BYTES: u64 = 16 << 20;

/// Why the rows of a source that is larger than memory cannot be sorted. Its backend then reads them
/// in key order.
#[derive(Debug, thiserror::Error)]
pub enum Unsortable {
    /// A row is too large: sorting must hold a whole redb leaf, or a whole SQLite row, in memory.
    #[error("it has a row of more than {} MiB", LONGEST_LEAF_BYTES >> 20)]
    LongRow,
    /// The disk has less free space than sorting needs, which is this many bytes.
    #[error("there is no room on the disk for sorting its rows, which takes {0} bytes")]
    NoRoom(u64),
    /// The file that sorting needs cannot be made.
    #[error("its rows cannot be sorted")]
    NoFile(#[from] DurableError),
    /// A redb page cannot be read, or is corrupt. The leaves that hold the pairs are checked later.
    #[error("its B-trees cannot be read")]
    Tree(#[source] Cause),
    /// The redb leaves that hold the pairs are corrupt.
    #[error("its leaves do not match their checksums")]
    Leaves,
    /// The source's own tree or index does not list the rows in key order.
    #[error("its keys are out of order")]
    OutOfOrder,
    /// Its backend reports a different number of rows, or a different value for a key.
    #[error("its sorted rows differ from the rows that its backend reads")]
    Different,
    /// Any other failure, such as an I/O error, a row that is not valid, or a requested stop.
    #[error("reading and sorting its rows failed")]
    Io(#[from] io::Error),
}

impl SourceError {
    /// Corruption of a state machine of either backend, which `defect` describes.
    pub fn wrong_rows(path: &Path, defect: impl ToString) -> Self {
        Self::CorruptRows {
            path: path.to_owned(),
            defect: defect.to_string(),
        }
    }

    /// The error of the module `sqlite` or `redb` that this error wraps, if the wrapped error has the type
    /// `E`.
    pub fn engine<E: std::error::Error + 'static>(&self) -> Option<&E> {
        match self {
            Self::Engine(error) => error.cause.downcast_ref(),
            _ => None,
        }
    }

    /// Adds the file to an I/O error.
    pub fn read(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }

    /// The source that the error is about. `None` for a stop, and for the variants that only wrap
    /// another error, even if that error names a file.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Missing(path)
            | Self::InUse(path)
            | Self::Changed(path)
            | Self::LaterLegacy(path)
            | Self::SqliteForRedb(path)
            | Self::NotFlushed(path)
            | Self::HotJournal { path, .. }
            | Self::BehindItsLog { path, .. }
            | Self::Read { path, .. }
            | Self::NotADatabase { path, .. }
            | Self::Header { path, .. }
            | Self::FileFormat { path, .. }
            | Self::Corrupt { path, .. }
            | Self::LastCommitCorrupt { path, .. }
            | Self::Unsortable { path, .. }
            | Self::CorruptRows { path, .. }
            | Self::WrongContent { path, .. }
            | Self::Record { path, .. } => Some(path),
            Self::Engine(_) | Self::Thread(_) | Self::Stopped => None,
        }
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Missing(_) => Exit::NoInput,
            Self::Read { source, .. } => Exit::of_io(source),
            Self::InUse(_) | Self::Changed(_) => Exit::TemporaryFailure,
            Self::Engine(error) => error.exit,
            Self::Thread(_) => Exit::Io,
            Self::Stopped => Exit::Ok,
            _ => Exit::Data,
        }
    }
}
