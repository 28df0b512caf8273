//! Classifies the errors of a backend: corruption, a disk error that may be transient, or a full disk.
//! SQLite and redb share these rules.

use nix::libc;
use rusqlite::ffi;

use super::StorageError;
use aspen_base::fs::durable;
use aspen_base::model::raft_metadata::RecordError;
use aspen_base::os::exit::Exit;
use aspen_migration::redb::open;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::rows::write_error::TargetError;
use aspen_migration::sqlite::read::SqliteError;
use aspen_migration::sqlite::{self, OpenError};

/// What an error says about the file or its disk. The strings describe the cause, for messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The file does not hold what the node has written.
    Corruption(String),
    /// The disk has failed an access. The error may be transient.
    MayPass(String),
    /// The disk is full. The same operation succeeds once there is space.
    Full,
}

impl StorageError {
    /// Whether the only cause is a lack of space: the same operation may succeed later.
    #[must_use]
    pub(crate) fn is_full(&self) -> bool {
        self.fault() == Some(Fault::Full)
    }

    /// What is wrong with the file, if its content is wrong or the disk cannot read it.
    pub(crate) fn corruption(&self) -> Option<String> {
        match self.fault()? {
            Fault::Corruption(cause) | Fault::MayPass(cause) => Some(cause),
            Fault::Full => None,
        }
    }

    /// Whether a new copy has failed its verification. Such a failure does not show that the node's own
    /// file is corrupt.
    pub(crate) fn is_refused_copy(&self) -> bool {
        matches!(self, Self::Copy(error) if error.exit() == Exit::Data)
    }

    pub(super) fn has_wrong_content(&self) -> bool {
        matches!(self.fault(), Some(Fault::Corruption(_)))
    }

    /// Classifies this error. Returns `None` if neither the file nor its disk is at fault, as with a lock
    /// or a stop request. Corruption in the source of a live migration is `None` too, because it has its
    /// own remedy.
    pub(crate) fn fault(&self) -> Option<Fault> {
        if self.io().is_some_and(durable::is_full) {
            return Some(Fault::Full);
        }
        let cause = match self {
            Self::NoRoom { .. } => return Some(Fault::Full),
            Self::Copy(TargetError::Engine { source, .. }) => {
                return sqlite::is_full(source.downcast_ref()?).then_some(Fault::Full);
            }
            Self::Sqlite { source, .. } | Self::Open(OpenError::Sqlite { source, .. }) => {
                return of_sqlite(source);
            }
            Self::Source(error @ SourceError::Engine(_)) => match error.engine()? {
                SqliteError::Read { source, .. } => {
                    return of_sqlite(source).filter(|fault| *fault != Fault::Full);
                }
                SqliteError::Row {
                    row, column, found, ..
                } => format!("the {column} in row {row} is {found}"),
            },
            Self::Redb { source, .. } | Self::OpenRedb { source, .. } => return of_redb(source),
            Self::Open(OpenError::NoTable { table, .. }) | Self::NoTable { table, .. } => {
                format!("it has no table {table}")
            }
            Self::Source(SourceError::CorruptRows { defect, .. }) => defect.replace('\n', " "),
            Self::Record(error @ RecordError::Corrupt { .. })
            | Self::Source(SourceError::Record {
                source: error @ RecordError::Corrupt { .. },
                ..
            }) => error.to_string(),
            _ => return None,
        };
        Some(Fault::Corruption(cause))
    }
}

fn of_sqlite(error: &rusqlite::Error) -> Option<Fault> {
    if sqlite::is_full(error) {
        return Some(Fault::Full);
    }
    let cause = error.to_string();
    if error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_READ) {
        return Some(Fault::MayPass(cause));
    }
    sqlite::shows_corruption(error).then_some(Fault::Corruption(cause))
}

fn of_redb(error: &redb::Error) -> Option<Fault> {
    let cause = error.to_string();
    match error {
        redb::Error::Io(io) if io.raw_os_error() == Some(libc::EIO) => Some(Fault::MayPass(cause)),
        // Another thread got the original I/O error. The backend reopens the file.
        redb::Error::PreviousIo => Some(Fault::MayPass(cause)),
        redb::Error::Corrupted(_) | redb::Error::Io(_) => {
            (open::exit(error) == Exit::Data).then_some(Fault::Corruption(cause))
        }
        _ => None,
    }
}
