//! Why `aspen-migrate` failed.

use std::path::PathBuf;

use crate::migration::MigrationError;
use aspen_base::fs::lock::LockError;
use aspen_base::fs::names::{STATE_MACHINE_REDB, STATE_MACHINE_SQLITE};
use aspen_base::os::exit::Exit;

/// A failure to lock a data directory or to convert a file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConversionError {
    /// A node or another tool holds the lock.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The conversion failed.
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// The target's directory does not exist.
    #[error("there is no directory {}; make it (mkdir), or correct the target", .0.display())]
    NoDirectory(PathBuf),
}

impl ConversionError {
    /// The exit code for this error. A run that a signal interrupted has not done its work, so it
    /// exits with [`Exit::TemporaryFailure`], which means "try again".
    #[must_use]
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Lock(error) => error.exit(),
            Self::Migration(MigrationError::Stopped) => Exit::TemporaryFailure,
            Self::Migration(error) => error.exit(),
            Self::NoDirectory(_) => Exit::Io,
        }
    }
}

/// Any error of `aspen-migrate`: a [`ConversionError`], or a refusal of the given source and target.
#[derive(Debug, thiserror::Error)]
pub(super) enum ToolError {
    #[error(transparent)]
    Conversion(ConversionError),
    #[error(
        "{} holds SQLite already, despite its name, and needs no conversion: start aspen-node \
         with the backend sqlite, and it renames the file",
        .0.display()
    )]
    AlreadySqlite(PathBuf),
    #[error(
        "the source is SQLite, so the target would be redb, but a node expects SQLite in {}; to go \
         back to redb, name the target {STATE_MACHINE_REDB}",
        .0.display()
    )]
    NamedLikeSqlite(PathBuf),
    #[error(
        "the source is redb, so the target would be SQLite, but a node expects redb in {}; name \
         the target {STATE_MACHINE_SQLITE}",
        .0.display()
    )]
    NamedLikeRedb(PathBuf),
    #[error(
        "on redb, the legacy release needs a snapshot of all keys as one value, and {bytes} bytes \
         are too large for {limit}; name the target {STATE_MACHINE_SQLITE} to go back to its \
         SQLite backend instead (docs/migrate/upgrade.md)"
    )]
    SnapshotTooLarge { bytes: u64, limit: &'static str },
}

impl<E: Into<ConversionError>> From<E> for ToolError {
    fn from(error: E) -> Self {
        Self::Conversion(error.into())
    }
}

impl ToolError {
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Conversion(error) => error.exit(),
            Self::NamedLikeSqlite(_) | Self::NamedLikeRedb(_) => Exit::Usage,
            Self::AlreadySqlite(_) | Self::SnapshotTooLarge { .. } => Exit::Data,
        }
    }
}
