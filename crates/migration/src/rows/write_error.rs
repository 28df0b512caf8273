//! Why a copy could not be made, or does not agree with its source.

use std::path::{Path, PathBuf};

use super::engine_error::{Cause, EngineError};
use super::read_error::SourceError;
use aspen_base::fs::durable::DurableError;
use aspen_base::os::exit::Exit;

/// Why the copy could not be made, or does not match its source.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// A file operation failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// Reading the source failed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// SQLite or redb failed.
    #[error("cannot {operation} {}", path.display())]
    Engine {
        /// What was tried.
        operation: &'static str,
        /// The temporary file.
        path: PathBuf,
        /// The backend's reason.
        source: Cause,
    },
    /// Another program has locked the temporary file, because it makes the same copy.
    #[error("{} is in use by another process; wait for it to finish", .0.display())]
    InUse(PathBuf),
    /// The copy cannot be opened the way a node opens it.
    #[error(transparent)]
    Open(EngineError),
    /// The copy fails a check of its structure, or a copied Raft log differs from its source.
    #[error(
        "the copy {} is corrupt: {defect}; check the disk, then try again. The copy is not used, and \
         its source is unchanged. If this happens again, report it as a bug",
        path.display()
    )]
    Corrupt {
        /// The temporary file.
        path: PathBuf,
        /// The first defect that was found.
        defect: String,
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
    pub(crate) fn corrupt(path: &Path, defect: impl Into<String>) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            defect: defect.into(),
        }
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Durable(error) => error.exit(),
            Self::Source(error) => error.exit(),
            Self::Open(error) => error.exit,
            Self::Stopped => Exit::Ok,
            Self::Engine { .. } => Exit::Io,
            Self::InUse(_) => Exit::TemporaryFailure,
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

    #[test]
    fn a_mismatch_is_a_data_error_and_names_no_key() {
        let (wanted, found) = (1234, 1233);
        let count = TargetError::Count { wanted, found };
        assert!(count.to_string().starts_with("Key count mismatch: "));
        assert_eq!(count.exit().code(), 65);
        let (number, key) = (7, "secret".to_owned());
        let value = TargetError::Value { number, key };
        assert!(value.to_string().starts_with("Value mismatch for key "));
        assert!(!value.to_string().contains("secret"), "logs hold no keys");
        assert_eq!(value.exit().code(), 65);
        // An I/O error, not a data error: the next attempt may succeed.
        let sqlite = TargetError::Engine {
            operation: "read back",
            path: "copy".into(),
            source: "no such query".into(),
        };
        assert_eq!(sqlite.exit().code(), 74);
    }
}
