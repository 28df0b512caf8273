//! Why a source cannot be read.

use std::io;
use std::path::{Path, PathBuf};

use crate::fs::durable::{self, DurableError};
use crate::fs::names::{self, DataDir};
use crate::fs::shell_quote::{self, COPY};
use crate::model::later_legacy;
use crate::model::raft_metadata::{RecordError, TooMuchMetadata};
use crate::os::exit::Exit;
use crate::os::threads::NoThread;
use crate::redb::header::{Header, HeaderError};
use crate::redb::leaves::LONGEST_LEAF_BYTES;
use crate::redb::tree::TreeError;
use crate::sqlite::OpenError;
use crate::sqlite::read::SqliteError;

/// Why a source cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The source does not exist.
    #[error("Source database does not exist: {}; check the path (ls -l)", .0.display())]
    Missing(PathBuf),
    /// It exists, but it or one of its companions cannot be opened or read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The source.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// Another process holds a lock on it.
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
    /// It is of no kind that Aspen knows.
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
        source: HeaderError,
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
    Damaged {
        /// The source.
        path: PathBuf,
        /// What redb, or the check of its trees, found.
        source: EngineError,
    },
    /// Its newest commit is corrupt and redb would fall back to the one before.
    #[error(
        "{} is corrupt: its last commit (transaction {transaction}) fails its checksum, and continuing \
         would silently lose that commit; the file was left as it is",
        path.display()
    )]
    LastCommitDamaged {
        /// The source.
        path: PathBuf,
        /// The commit that would be lost.
        transaction: u64,
    },
    /// Sorting its rows failed or gave a wrong result, so its backend has to read them in key order.
    #[error("cannot sort the rows of {}", path.display())]
    Unsortable {
        /// The source.
        path: PathBuf,
        /// What is wrong.
        source: Unsortable,
    },
    /// A SQLite source fails its integrity check, or a backup differs from the summary saved in it.
    #[error("{} is corrupt: {complaint}", path.display())]
    SqliteDamaged {
        /// The source.
        path: PathBuf,
        /// The first complaint.
        complaint: String,
    },
    /// It is a database, but does not have the backend or the tables that Aspen expects.
    #[error("{} is no Aspen {wanted}: {why}", path.display())]
    WrongContent {
        /// The source.
        path: PathBuf,
        /// What it should be.
        wanted: &'static str,
        /// What is missing or unexpected.
        why: String,
    },
    /// A record of the metadata or of an idempotent write is corrupt, or is of a later release.
    #[error("{} {}", path.display(), match source {
        RecordError::Damaged { .. } => "is corrupt",
        RecordError::Encode { .. } => "cannot be used",
        RecordError::LaterRelease { .. } => "was written by a later release",
    })]
    Record {
        /// The source.
        path: PathBuf,
        /// What is wrong with the record.
        source: RecordError,
    },
    /// A SQLite source cannot be opened.
    #[error(transparent)]
    SqliteOpen(#[from] OpenError),
    /// A SQLite source cannot be read.
    #[error(transparent)]
    Sqlite(#[from] SqliteError),
    /// A thread that is needed to read it cannot be started.
    #[error(transparent)]
    Thread(#[from] NoThread),
    /// A stop was requested.
    #[error("stopped")]
    Stopped,
    /// It is to be used without its Raft log, although a live migration is unfinished.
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
        /// The file that says so.
        marker: PathBuf,
    },
}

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
    Tree(#[from] TreeError),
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

/// The command that does to `path` what redb's recovery would: the earlier commit replaces the torn
/// one in the header. Starting a legacy node for that could make it return to its snapshot.
///
/// `None` if the node's other file is beside `path`: a start then decides by that file.
pub(crate) fn drop_commit_command(path: &Path) -> Option<String> {
    let dir = DataDir::new(durable::parent(path));
    let has_any = |files: &[PathBuf]| files.iter().any(|it| durable::exists(it));
    let states = [dir.redb(), dir.sqlite()];
    let logs = [dir.raft_log(), dir.legacy_sqlite_log()];
    if names::is_among(path, &states) && has_any(&logs)
        || names::is_among(path, &logs) && has_any(&states)
    {
        return None;
    }
    let [earlier, torn] = Header::read(&durable::open(path).ok()?)
        .ok()?
        .slots_for_rollback()?;
    let copy = shell_quote::path(&durable::unused_name(names::with_suffix(
        path,
        ".set-aside",
    )));
    let (path, from, to, bytes) = (
        shell_quote::path(path),
        earlier.start,
        torn.start,
        torn.len(),
    );
    Some(format!(
        "{COPY} {path} {copy} && dd if={copy} of={path} bs=1 skip={from} \
         seek={to} count={bytes} conv=notrunc,fsync iflag=nofollow oflag=nofollow"
    ))
}

/// What a file of a later legacy version is not.
const SUPPORTED: &str = "file of a supported version";
/// What a SQLite database under the name of a redb file is not.
const REDB_FILE: &str = "redb file";

impl SourceError {
    /// Corruption of a state machine of either backend, which `defect` describes.
    pub(crate) fn wrong_rows(path: &Path, defect: impl ToString) -> Self {
        Self::SqliteDamaged {
            path: path.to_owned(),
            complaint: defect.to_string(),
        }
    }

    /// `path` was written by a later version of the legacy program.
    pub(crate) fn later_legacy(path: &Path) -> Self {
        Self::WrongContent {
            path: path.to_owned(),
            wanted: SUPPORTED,
            why: later_legacy::UNSUPPORTED.to_owned(),
        }
    }

    pub(crate) fn is_later_legacy(&self) -> bool {
        matches!(self, Self::WrongContent { wanted, .. } if *wanted == SUPPORTED)
    }

    /// `path` has the name of a redb file, and the content of a SQLite database.
    pub(crate) fn sqlite_for_redb(path: &Path) -> Self {
        Self::WrongContent {
            path: path.to_owned(),
            wanted: REDB_FILE,
            why: "it is a SQLite database".to_owned(),
        }
    }

    pub(crate) fn is_sqlite_for_redb(&self) -> bool {
        matches!(self, Self::WrongContent { wanted, .. } if *wanted == REDB_FILE)
    }

    /// Adds the file to an I/O error.
    pub(crate) fn read(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }

    /// Adds the file to an error about its header.
    pub(crate) fn header(path: &Path) -> impl Fn(HeaderError) -> Self + Copy {
        move |source| match source {
            // A failed read says nothing about the content.
            HeaderError::Read(source) => Self::read(path)(source),
            source => Self::Header {
                path: path.to_owned(),
                source,
            },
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
            | Self::HotJournal { path, .. }
            | Self::BehindItsLog { path, .. }
            | Self::Read { path, .. }
            | Self::NotADatabase { path, .. }
            | Self::Header { path, .. }
            | Self::FileFormat { path, .. }
            | Self::Damaged { path, .. }
            | Self::LastCommitDamaged { path, .. }
            | Self::Unsortable { path, .. }
            | Self::SqliteDamaged { path, .. }
            | Self::WrongContent { path, .. }
            | Self::Record { path, .. } => Some(path),
            Self::SqliteOpen(_) | Self::Sqlite(_) | Self::Thread(_) | Self::Stopped => None,
        }
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Missing(_) => Exit::NoInput,
            Self::Read { source, .. } => Exit::of_io(source),
            Self::InUse(_) | Self::Changed(_) => Exit::TemporaryFailure,
            Self::SqliteOpen(error) => error.exit(),
            Self::Sqlite(error) => error.exit(),
            Self::Thread(_) => Exit::Io,
            Self::Stopped => Exit::Ok,
            _ => Exit::Data,
        }
    }
}

/// Why a redb file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// A table or a row has the wrong type, or redb returned an error.
    #[error("redb: {0}")]
    Redb(Box<dyn std::error::Error + Send + Sync>),
    /// Corruption in the file's trees, found by Aspen's own walk, not by redb.
    #[error(transparent)]
    Tree(TreeError),
    /// The metadata table exceeds its size limit.
    #[error(transparent)]
    Metadata(#[from] TooMuchMetadata),
    /// A panic inside redb, which corrupt files can cause.
    #[error("redb failed internally: {0}")]
    Panic(String),
    /// The sink ended the scan.
    #[error("the scan was stopped")]
    Stopped,
}

impl EngineError {
    pub(crate) fn in_file(self, path: &Path) -> SourceError {
        let path = path.to_owned();
        match self {
            Self::Tree(TreeError::Read(source)) => SourceError::Read { path, source },
            Self::Tree(TreeError::Foreign) => SourceError::WrongContent {
                path,
                wanted: "database",
                why: self.to_string(),
            },
            source => SourceError::Damaged { path, source },
        }
    }
}
