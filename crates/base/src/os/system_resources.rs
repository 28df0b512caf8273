//! Resources that a process can run out of: disk space, quota, file size, descriptors.
//!
//! This module defines, for all backends, which errors mean a lack of space and what to do about
//! them. [`prepare`] lets the process survive limits at which the kernel would otherwise kill it.

pub mod memory;
pub mod sigbus;

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use nix::errno::Errno;
use nix::libc;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use signal_hook::consts::SIGXFSZ;

use super::exit::Exit;

/// The minimum number of descriptors that an Aspen program needs: libraries, log, lock, source,
/// target, and the files that SQLite and redb open beside them.
pub(crate) const MIN_OPEN_FILES: u64 = 64;

/// The resource that has run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// Space on the disk.
    Disk,
    /// Inodes of the disk: no more files can be created, though there may be space.
    Inodes,
    /// Space in the quota of a user, a project or a subvolume.
    Quota,
    /// The size of one file, which has reached its limit.
    FileSize,
    /// File descriptors of this process.
    Files,
    /// File descriptors of all processes together.
    SystemFiles,
    /// Memory.
    Memory,
}

impl Exhausted {
    /// The resource whose exhaustion caused `error`, if any.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        if let Some(exhausted) = error
            .get_ref()
            .and_then(|reason| reason.downcast_ref::<Self>())
        {
            return Some(*exhausted);
        }
        match error.kind() {
            ErrorKind::StorageFull => Some(Self::Disk),
            ErrorKind::QuotaExceeded => Some(Self::Quota),
            ErrorKind::FileTooLarge => Some(Self::FileSize),
            ErrorKind::OutOfMemory => Some(Self::Memory),
            _ => match error.raw_os_error().map(Errno::from_raw)? {
                Errno::EMFILE => Some(Self::Files),
                Errno::ENFILE => Some(Self::SystemFiles),
                _ => None,
            },
        }
    }

    /// Records which kind of space SQLite ran out of. SQLite's own errors do not report that.
    pub fn record_sqlite_space_error(error: Errno) {
        SQLITE_SPACE_ERRNO.store(error as i32, Ordering::Relaxed);
    }

    /// Records whether SQLite lacked space to create or resize a file. SQLite's own error hides
    /// that cause: it says only that the file cannot be opened, or that I/O failed.
    pub fn record_sqlite_resize(space_error: Option<Errno>) {
        SQLITE_RESIZE_LACKED_SPACE.store(space_error.is_some(), Ordering::Relaxed);
        if let Some(error) = space_error {
            Self::record_sqlite_space_error(error);
        }
    }

    /// Whether SQLite lacked space when it last created or resized a file.
    #[must_use]
    pub fn sqlite_resize_lacked_space() -> bool {
        SQLITE_RESIZE_LACKED_SPACE.load(Ordering::Relaxed)
    }

    /// The kind of space that SQLite last ran out of; [`Self::Disk`] if none was recorded.
    #[must_use]
    pub fn last_sqlite_shortage() -> Self {
        let error = io::Error::from_raw_os_error(SQLITE_SPACE_ERRNO.load(Ordering::Relaxed));
        Self::of(&error).unwrap_or(Self::Disk)
    }

    /// Whether the resource is a kind of space: the operation succeeds once space is available.
    #[must_use]
    pub fn is_space(self) -> bool {
        matches!(
            self,
            Self::Disk | Self::Inodes | Self::Quota | Self::FileSize
        )
    }

    /// Advice for the operator.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Disk => "free some space (df -h)",
            Self::Inodes => "remove some files",
            Self::Quota => {
                "free some space, or raise the quota (quota, btrfs qgroup show, xfs_quota)"
            }
            Self::FileSize => {
                "raise LimitFSIZE= of the service (systemctl edit), or `ulimit -f` of the shell"
            }
            Self::Files => {
                "raise LimitNOFILE= of the service (systemctl edit), or `ulimit -n` of the shell"
            }
            Self::SystemFiles => {
                "raise fs.file-max (sysctl), or stop the processes that keep many files open"
            }
            Self::Memory => "free some memory, or raise MemoryMax= of the service",
        }
    }
}

/// Names the exhausted resource, as a sentence without a full stop.
impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "the disk is full",
            Self::Inodes => "no inodes are left on the disk (df -i)",
            Self::Quota => "the disk quota is used up",
            Self::FileSize => "a file has the largest size that this process may give it",
            Self::Files => "this process may open no more files",
            Self::SystemFiles => "this system may open no more files",
            Self::Memory => "there is no memory left",
        })
    }
}

/// An [`io::Error`] can carry this as its inner error when the errno does not identify the
/// resource. For example, `ENOSPC` may mean a lack of space or of inodes.
impl std::error::Error for Exhausted {}

/// Advice for the operator. If `error` means that a resource is exhausted, returns the advice for
/// that resource. If not, returns `otherwise`.
#[must_use]
pub fn remedy(error: &io::Error, otherwise: &'static str) -> &'static str {
    Exhausted::of(error).map_or(otherwise, Exhausted::remedy)
}

/// The process's limit of open files is below [`MIN_OPEN_FILES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this process may open {found} files, and needs {MIN_OPEN_FILES}; {}",
    Exhausted::Files.remedy()
)]
pub struct TooFewFiles {
    /// How many it may open.
    pub found: u64,
}

impl TooFewFiles {
    /// The exit code. It prevents an automatic restart, because a restart would not change the
    /// limit.
    #[must_use]
    pub fn exit(self) -> Exit {
        Exit::Config
    }
}

/// Prepares the process for its limits. All programs call it first, while they have one thread.
///
/// - The soft limit of open files is raised to the hard limit. The default soft limit is low only
///   for programs that use `select`, and Aspen does not use it.
/// - A write that reaches `ulimit -f` returns an error. By default, SIGXFSZ would kill the process.
/// - A thread that writes to a mapped file waits until there is space. By default, SIGBUS would
///   kill the process: see [`sigbus`].
///
/// # Errors
/// When the limit of open files is still below [`MIN_OPEN_FILES`].
pub fn prepare() -> Result<(), TooFewFiles> {
    // If a handler cannot be installed or a limit cannot be raised, the default behaviour remains.
    let _ = signal_hook::flag::register(SIGXFSZ, Arc::default());
    sigbus::handle_sigbus();
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return Ok(());
    };
    let raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    let found = if raised.is_ok() { hard } else { soft };
    if found < MIN_OPEN_FILES {
        Err(TooFewFiles { found })
    } else {
        Ok(())
    }
}

/// The errno of SQLite's last write that failed for lack of space.
static SQLITE_SPACE_ERRNO: AtomicI32 = AtomicI32::new(libc::ENOSPC);
/// See [`Exhausted::record_sqlite_resize`].
static SQLITE_RESIZE_LACKED_SPACE: AtomicBool = AtomicBool::new(false);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lack_of_space_is_recognised_and_has_advice() {
        for (number, reason, word) in [
            (libc::ENOSPC, Exhausted::Disk, "df -h"),
            (libc::EDQUOT, Exhausted::Quota, "quota"),
            (libc::EFBIG, Exhausted::FileSize, "LimitFSIZE="),
        ] {
            let error = io::Error::from_raw_os_error(number);
            assert_eq!(Exhausted::of(&error), Some(reason));
            assert!(
                reason.is_space() && reason.remedy().contains(word),
                "{reason:?}"
            );
        }
    }

    #[test]
    fn other_exhausted_resources_are_recognised_and_are_not_space() {
        for (number, reason, word) in [
            (libc::EMFILE, Exhausted::Files, "LimitNOFILE="),
            (libc::ENFILE, Exhausted::SystemFiles, "fs.file-max"),
            (libc::ENOMEM, Exhausted::Memory, "MemoryMax="),
        ] {
            let error = io::Error::from_raw_os_error(number);
            assert_eq!(Exhausted::of(&error), Some(reason));
            assert!(
                !reason.is_space() && reason.remedy().contains(word),
                "{reason:?}"
            );
        }
        for number in [libc::EACCES, libc::EIO, libc::ENOENT] {
            assert_eq!(Exhausted::of(&io::Error::from_raw_os_error(number)), None);
        }
    }
}
