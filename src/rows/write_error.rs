//! Why a copy could not be made, or does not agree with its source.

use std::path::{Path, PathBuf};

use rusqlite::ErrorCode;

use super::read_error::SourceError;
use crate::fs::durable::DurableError;
use crate::os::exit::Exit;
use crate::sqlite::{self, OpenError};

/// Why the copy could not be made, or does not match its source.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// A file operation failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// Reading the source failed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// SQLite failed.
    #[error("cannot {operation} {}", path.display())]
    Sqlite {
        /// What was tried.
        operation: &'static str,
        /// The temporary file.
        path: PathBuf,
        /// SQLite's reason.
        source: rusqlite::Error,
    },
    /// redb failed.
    #[error("cannot {operation} {}", path.display())]
    Redb {
        /// What was tried.
        operation: &'static str,
        /// The temporary file.
        path: PathBuf,
        /// redb's reason.
        source: Box<::redb::Error>,
    },
    /// The copy cannot be opened the way a node opens it.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The copy fails a check of its structure, or a copied Raft log differs from its source.
    #[error(
        "the copy {} is corrupt: {complaint}; check the disk, then try again. The copy is not used, and \
         its source is unchanged. If this happens again, report it as a bug",
        path.display()
    )]
    Damaged {
        /// The temporary file.
        path: PathBuf,
        /// The first complaint.
        complaint: String,
    },
    /// The copy has more or fewer rows than the source.
    #[error(
        "Key count mismatch: the source has {wanted} keys, the copy {found}; check disk space (df -h) and the disk, then try again"
    )]
    Count {
        /// Rows of the source.
        wanted: u64,
        /// Rows of the copy.
        found: u64,
    },
    /// A row of the copy differs.
    #[error("Value mismatch for key number {number} in key order; check the disk, then try again")]
    Value {
        /// The row's position in key order, from 1.
        number: u64,
        /// The key. It is not in the message: the journal and the text log must not hold keys.
        key: String,
    },
    /// The rows of the copy and of the source have different digests.
    #[error(
        "Checksum mismatch: the source has {wanted}, the copy {found}; check memory and disk, then try again"
    )]
    Digest {
        /// The source's digest.
        wanted: String,
        /// The copy's digest.
        found: String,
    },
    /// The metadata of the copy differs.
    #[error(
        "Metadata mismatch: the record {record:?} of the copy differs; check the disk, then try again"
    )]
    Metadata {
        /// The record's name.
        record: String,
    },
    /// The records of idempotent writes differ.
    #[error(
        "Idempotent writes mismatch: their checksum is {wanted} in the source and {found} in the \
         copy; check memory and disk, then try again"
    )]
    Idempotency {
        /// The source's digest.
        wanted: String,
        /// The copy's digest.
        found: String,
    },
    /// A stop was requested.
    #[error("stopped")]
    Stopped,
}

impl TargetError {
    /// Adds the operation and the file to a SQLite error. A copy that SQLite finds malformed is
    /// [`Self::Damaged`]. Call the result on the thread that got the error.
    pub(crate) fn sqlite(
        operation: &'static str,
        path: &Path,
    ) -> impl Fn(rusqlite::Error) -> Self + Copy {
        move |source| {
            let source = sqlite::with_true_cause(source);
            // A row that is too long for SQLite is no defect of the copy.
            let is_too_long = source.sqlite_error_code() == Some(ErrorCode::TooBig);
            if sqlite::shows_corruption(&source) && !is_too_long {
                return Self::corrupt(path, source.to_string());
            }
            Self::Sqlite {
                operation,
                path: path.to_owned(),
                source,
            }
        }
    }

    pub(crate) fn corrupt(path: &Path, defect: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            complaint: defect.into(),
        }
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Durable(error) => error.exit(),
            Self::Source(error) => error.exit(),
            Self::Open(error) => error.exit(),
            Self::Stopped => Exit::Ok,
            Self::Sqlite { .. } | Self::Redb { .. } => Exit::Io,
            _ => Exit::Data,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_the_source_keeps_its_exit_code() {
        let error = TargetError::Source(SourceError::Changed("source".into()));
        assert_eq!(error.exit(), Exit::TemporaryFailure);
    }
}
