//! Why a migration failed or was stopped. [`MigrationError`] wraps the errors of all steps, and maps each
//! to an exit code.
//!
//! - `failed_check` lists the problems that the checks before a conversion find.
//! - `step` has the errors of the backup, of taking over the Raft log, and of the rollback to the legacy
//!   release.

pub(crate) mod failed_check;
pub(crate) mod step;

use std::path::{Path, PathBuf};

use self::failed_check::{Problem, Problems};
use self::step::{BackupError, ForLegacyError, RaftLogError};
use super::detect::decide::inspect::InspectError;
use super::detect::decide::table::StartRefusal;
use crate::rows::read_error::SourceError;
use crate::rows::write_error::TargetError;
use crate::sqlite::{self, OpenError};
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::temporary_file::TemporaryError;
use aspen_base::os::exit::Exit;
use aspen_base::os::system_resources::Exhausted;

/// A refusal to start, with its explanation.
#[derive(Debug, thiserror::Error)]
#[error("{explanation}")]
pub struct Refused {
    /// The reason.
    pub refusal: StartRefusal,
    pub(super) explanation: String,
}

impl Refused {
    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        self.refusal.exit()
    }
}

/// Why a migration failed or was stopped. Unless the variant says otherwise, source and
/// configuration are unchanged and no partial file is left.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// A stop was requested; the next start begins again.
    #[error("the migration was stopped; the data is as it was, and the next start begins again")]
    Stopped,
    /// The target exists.
    #[error("Target database already exists: {}; move it away, or choose another path", .0.display())]
    TargetExists(PathBuf),
    /// The files on disk cannot be inspected.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// The node refuses to start: an operator must decide what to do with the files on disk.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The checks before the copy found problems. They measure the rows after the source is verified and
    /// sorted, so the migration may have been running for a while.
    #[error("the migration cannot be done, and no data was changed: {0}")]
    Preflight(Problems),
    /// A SQLite companion file appeared beside the target while the copy was made.
    #[error("{0}")]
    InTheWay(Problem),
    /// The migration ran out of space: on the disk, in the quota or in the file.
    #[error(
        "no room in {}: {why}{}; {}, then try again",
        dir.display(),
        space_details(*why, *needed, *free),
        why.remedy()
    )]
    DiskFull {
        /// The exhausted resource.
        why: Exhausted,
        /// The directory.
        dir: PathBuf,
        /// Upper bound of the free bytes that were needed; 0 if it is unknown.
        needed: u64,
        /// Bytes free on the disk after all partial files were removed, if known.
        free: Option<u64>,
        /// The underlying error.
        source: Box<MigrationError>,
    },
    /// Another program replaced, removed or wrote to the source, or replaced or removed its backup.
    #[error(
        "{} was replaced or changed by another program during the migration; the file was left as it \
         is: start again to continue with its current content",
        .0.display()
    )]
    Replaced(PathBuf),
    /// The source cannot be read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The copy cannot be made, or differs from the source.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The legacy Raft log cannot be taken over.
    #[error(transparent)]
    RaftLog(#[from] RaftLogError),
    /// The legacy release would lose data.
    #[error(transparent)]
    ForLegacy(#[from] ForLegacyError),
    /// The backup failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A file operation failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// The database cannot be opened to update the record of the migration.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The record of the migration cannot be updated in the database.
    #[error("cannot complete the migration record in {}", path.display())]
    Record {
        /// The database.
        path: PathBuf,
        /// SQLite's reason.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl From<TemporaryError> for MigrationError {
    fn from(error: TemporaryError) -> Self {
        match error {
            TemporaryError::Failed(error) => error.into(),
            TemporaryError::InUse(path) => Self::Source(match durable::require_file(&path) {
                // The temporary name is a link, which only a person can have put there.
                Err(source) if source.kind() == std::io::ErrorKind::PermissionDenied => {
                    SourceError::Read { path, source }
                }
                _ => SourceError::InUse(path),
            }),
        }
    }
}

impl MigrationError {
    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Stopped => Exit::Ok,
            Self::TargetExists(_) => Exit::TargetExists,
            Self::Inspect(error) => match error {
                InspectError::Redb(error) => error.exit(),
                InspectError::Open(error) => error.exit(),
                InspectError::Sqlite(error) => error.exit(),
                InspectError::NotRegular(_) => Exit::Config,
                InspectError::Stat { source, .. } => Exit::of_io(source),
            },
            Self::Refused(error) => error.exit(),
            Self::InTheWay(_) | Self::RaftLog(_) => Exit::Data,
            Self::Preflight(problems) => problems.exit(),
            Self::DiskFull { .. } | Self::Record { .. } => Exit::Io,
            Self::Replaced(_) => Exit::TemporaryFailure,
            Self::Source(error) => error.exit(),
            Self::Target(error) => error.exit(),
            Self::ForLegacy(error) => error.exit(),
            Self::Backup(error) => error.exit(),
            Self::Durable(error) => error.exit(),
            Self::Open(error) => error.exit(),
        }
    }

    /// The error from reading the source, if such an error ended the migration.
    #[must_use]
    pub fn source_error(&self) -> Option<&SourceError> {
        match self {
            Self::Source(error)
            | Self::Inspect(InspectError::Redb(error))
            | Self::Target(TargetError::Source(error)) => Some(error),
            _ => None,
        }
    }

    /// The file that cannot be migrated as it is, if an operator has to inspect one.
    #[must_use]
    pub fn source_path(&self) -> Option<&Path> {
        match self {
            Self::RaftLog(error) => Some(error.path()),
            error => error.source_error().and_then(SourceError::path),
        }
    }

    /// Whether the error says that the legacy release has left a member's Raft log out of order.
    pub(crate) fn has_lost_writes(&self) -> bool {
        matches!(self, Self::RaftLog(RaftLogError::LostWrites { .. }))
    }

    /// Whether the migration ended because a stop was requested.
    #[must_use]
    pub fn is_stop(&self) -> bool {
        matches!(
            self,
            Self::Stopped
                | Self::Source(SourceError::Stopped)
                | Self::Target(TargetError::Stopped | TargetError::Source(SourceError::Stopped))
                | Self::Backup(BackupError::Stopped)
        )
    }

    /// Normalizes the error for callers: a stop in any step becomes `Stopped`, and lack of space
    /// becomes `DiskFull`, with the bytes `needed` for `target` (0 if they are unknown).
    #[must_use]
    pub(crate) fn normalize(self, target: &Path, needed: u64) -> Self {
        if self.is_stop() {
            return Self::Stopped;
        }
        let Some(why) = self.exhausted_resource() else {
            return self;
        };
        let dir = durable::parent(target).to_owned();
        let free = durable::free_space(&dir).ok().flatten();
        Self::DiskFull {
            why,
            dir,
            needed,
            free,
            source: Box::new(self),
        }
    }

    pub(super) fn exhausted_resource(&self) -> Option<Exhausted> {
        use std::error::Error as _;
        let mut next: Option<&(dyn std::error::Error + 'static)> = self.source();
        // For a `transparent` variant, `source()` skips the inner error. Start at that error.
        if let Self::Durable(error) | Self::Backup(BackupError::Durable(error)) = self {
            next = Some(error);
        }
        while let Some(error) = next {
            // redb's errors are boxed and don't name the cause as their source.
            let redb = error.downcast_ref::<Box<redb::Error>>().map(|e| &**e);
            let io = match redb.or_else(|| error.downcast_ref()) {
                Some(redb::Error::Io(error)) => Some(error),
                _ => error.downcast_ref::<std::io::Error>(),
            };
            let sqlite_is_full = error.downcast_ref().is_some_and(sqlite::is_full);
            let reason = io
                .and_then(Exhausted::of)
                .filter(|reason| reason.is_space());
            if let Some(reason) = reason.or(sqlite_is_full.then(Exhausted::last_sqlite_shortage)) {
                return Some(reason);
            }
            next = error.source();
        }
        None
    }
}

/// Formats the needed and the free bytes, for the part of the message that follows `reason`.
fn space_details(reason: Exhausted, needed: u64, free: Option<u64>) -> String {
    let at_most = format!("; {needed} bytes were needed at most");
    match free {
        // Byte counts would mislead here. A disk without free inodes may have enough free bytes. A
        // file size limit applies to each file, while `needed` is the sum of all files.
        _ if matches!(reason, Exhausted::Inodes | Exhausted::FileSize) => String::new(),
        _ if needed == 0 => String::new(),
        Some(free) => format!("{at_most}, {free} are free now on the disk"),
        None => at_most,
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::ffi;

    use super::*;

    fn open_error(code: i32) -> MigrationError {
        let source = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
        let path = PathBuf::from("/data/state-machine.db.aspen-tmp");
        let error = TargetError::from(OpenError::Sqlite { path, source });
        MigrationError::Target(error).normalize(Path::new("/data/state-machine.db"), 1 << 20)
    }

    #[test]
    fn the_source_path_is_returned_whichever_step_failed() {
        let path = Path::new("/data/raft-log.redb");
        let missing = || SourceError::Missing(path.to_owned());
        for error in [
            MigrationError::Source(missing()),
            MigrationError::Inspect(InspectError::Redb(missing())),
            MigrationError::Target(TargetError::Source(missing())),
        ] {
            assert_eq!(error.source_path(), Some(path), "{error}");
        }
    }

    #[test]
    fn missing_inodes_are_reported_without_byte_counts() {
        let source = std::io::Error::new(std::io::ErrorKind::StorageFull, Exhausted::Inodes);
        let path = PathBuf::from("/data/state-machine.db.aspen-tmp");
        let error = MigrationError::Target(TargetError::from(OpenError::File { path, source }));
        let error = error.normalize(Path::new("/data/state-machine.db"), 1 << 20);
        assert_eq!(
            error.to_string(),
            "no room in /data: no inodes are left on the disk (df -i); remove some files, then try again"
        );
    }

    /// Regression test: the message said that 0 bytes were needed.
    #[test]
    fn a_need_that_is_unknown_is_not_reported() {
        let source = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let path = PathBuf::from("/data/raft-log.redb.aspen-tmp");
        let error = MigrationError::Target(TargetError::from(OpenError::File { path, source }));
        let text = error
            .normalize(Path::new("/data/raft-log.redb"), 0)
            .to_string();
        assert!(text.starts_with("no room in /data"), "{text}");
        assert!(!text.contains("bytes"), "{text}");
    }

    /// Regression test: the message gave the sum of all files as the limit that one file needs.
    #[test]
    fn a_file_size_limit_is_reported_without_byte_counts() {
        let source = std::io::Error::from(std::io::ErrorKind::FileTooLarge);
        let path = PathBuf::from("/data/state-machine.db.aspen-tmp");
        let error = MigrationError::Target(TargetError::from(OpenError::File { path, source }));
        let error = error.normalize(Path::new("/data/state-machine.db"), 1 << 20);
        let text = error.to_string();
        assert!(text.contains("LimitFSIZE="), "{text}");
        assert!(!text.contains("bytes"), "{text}");
    }

    /// Regression test: after minutes of sorting, the message said "was not started".
    #[test]
    fn a_lack_of_space_that_is_found_after_sorting_does_not_deny_the_start() {
        let problem = Problem::Space {
            dir: PathBuf::from("/data"),
            needed: 2,
            found: 1,
            by_quota: false,
            backup: None,
        };
        assert_eq!(
            MigrationError::Preflight(Problems(vec![problem])).to_string(),
            "the migration cannot be done, and no data was changed: not enough disk space in \
             /data: 2 bytes are needed, 1 are free; free some space (df -h). To take writes, a \
             node needs up to 100 MiB more"
        );
    }

    #[test]
    fn a_full_disk_when_the_copy_is_opened_is_reported_with_the_needed_bytes() {
        for code in [ffi::SQLITE_FULL, ffi::SQLITE_IOERR_SHMSIZE] {
            let error = open_error(code);
            assert!(matches!(error, MigrationError::DiskFull { .. }), "{error}");
        }
        let error = open_error(ffi::SQLITE_IOERR_READ);
        assert!(matches!(error, MigrationError::Target(_)), "{error}");
    }
}
