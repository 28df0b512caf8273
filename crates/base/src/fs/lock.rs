//! The data-directory lock: one process at a time, node or tool.
//!
//! The lock is `flock` on a file that is never unlinked, so that no two processes can hold locks on
//! different files of the same name. The file's content names the owner, for the error message of a
//! process that finds the lock taken. The owner also reads the content again, to detect that a
//! second process got the lock. That can happen because some file systems do not share locks
//! between machines or mounts.
//!
//! A legacy node knows nothing of this lock. But it needs an exclusive lock on its `metadata.redb`,
//! so a shared lock on that file excludes it, whichever of the two starts first.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc::{SEEK_SET, flock};

use crate::fs::directory_handle::{DirectoryEntry, HeldDirectory};
use crate::fs::durable::{self, FILE_MODE};
use crate::fs::names::DataDir;
use crate::os::exit::Exit;
use crate::os::system_resources::remedy;

/// Longest owner note that is read back.
const MAX_OWNER_BYTES: usize = 200;

/// Why the lock could not be taken.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another process holds the lock.
    #[error("{} is in use by another process ({owner}); stop it, then try again", path.display())]
    Held {
        /// The data directory.
        path: PathBuf,
        /// The process ID and program of the holder, or a text that says that the holder recorded neither.
        owner: String,
    },
    /// A file that is in use, or the whole directory, was taken away.
    #[error(
        "{} is gone, or another file is in its place. The node has stopped, so that no later write is \
         lost. If the file or its directory was moved, put it back. The next start checks what is left",
        path.display()
    )]
    Lost {
        /// The lock file or data file.
        path: PathBuf,
    },
    /// The file system has given the lock to another process, too.
    #[error(
        "another process ({owner}) uses {} although this one has its lock: the file system does not \
         share locks between the two. Stop that process, and keep the data directory on a local file \
         system; if a start then finds the data corrupt, restore it from a backup",
        path.display()
    )]
    NotShared {
        /// The data directory.
        path: PathBuf,
        /// Pid and program, as the other process wrote them.
        owner: String,
    },
    /// The lock file cannot be opened or locked.
    #[error("cannot lock {}{}", path.display(), advice(path, source))]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
}

fn advice(path: &Path, error: &io::Error) -> String {
    let advice = match error.kind() {
        // systemd's sandbox causes the same error for a directory that the unit may not write to.
        io::ErrorKind::ReadOnlyFilesystem => {
            "mount its file system for writing; under systemd, a directory other than the unit's own \
             needs ReadWritePaths= in a drop-in (systemctl edit)"
        }
        _ if error.raw_os_error() == Some(nix::libc::ENOLCK) => {
            "its file system has no locks: move the data directory to a local one, such as ext4 or XFS"
        }
        // Aspen's own errors already include advice.
        _ if error.get_ref().is_some() => return String::new(),
        io::ErrorKind::PermissionDenied
            if error.raw_os_error() == Some(nix::libc::EACCES)
                && nix::unistd::geteuid().is_root() =>
        {
            "root is bound by permissions here, as in a container without CAP_DAC_OVERRIDE or on \
             NFS: run as the owner of the directory and its files"
        }
        io::ErrorKind::PermissionDenied if durable::exists(path) => {
            "this user may not read it: make this user the owner of its directory and of all files \
             in it (chown -R)"
        }
        _ => remedy(error, "check that this user may write to its directory"),
    };
    format!("; {advice}")
}

impl LockError {
    /// Whether the lock failed because the file system is read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem)
    }

    /// The exit code that fits.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Held { .. } => Exit::TemporaryFailure,
            // A service manager must not start the node again. After `Lost`, the node could find an
            // empty directory and begin a new cluster. After `NotShared`, it would run beside the
            // other process.
            Self::Lost { .. } | Self::NotShared { .. } => Exit::NoInput,
            Self::Io { source, .. } => Exit::of_io(source),
        }
    }
}

/// A data directory that no other process uses as long as this value lives.
#[derive(Debug)]
pub struct LockedDir {
    dir: DataDir,
    file: File,
    /// The owner note that this process wrote into the lock file; `None` if the write failed.
    note: Option<String>,
    /// Every path in the directory is resolved through this handle.
    held: Arc<HeldDirectory>,
    /// A legacy node's `metadata.redb`, if it exists. Its shared lock keeps a legacy node from starting.
    _legacy_metadata: Option<File>,
}

impl LockedDir {
    /// The directory that is locked.
    #[must_use]
    pub fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// Checks that the directory is still the one that was locked, and that every
    /// watched data file in it (`durable::watch`) still has its name. No other operation would
    /// notice a removal: writes and syncs to a removed file succeed, but the data is lost when the
    /// process ends.
    ///
    /// # Errors
    /// When the directory, a watched file or the lock file is gone or was replaced, or another
    /// process has the lock, too. If a file cannot be checked for another reason, it counts as
    /// present.
    pub fn check(&self) -> Result<(), LockError> {
        let path = self.dir.lock();
        let is_at_its_path = self.held.is_at_its_path().unwrap_or(true);
        if !is_at_its_path || !durable::is_name_of(&path, &self.file).unwrap_or(true) {
            return Err(LockError::Lost { path });
        }
        if let Some(note) = &self.note
            && let Some(owner) = owner(&self.file).filter(|owner| owner != note)
            && owner.starts_with("pid ")
        {
            let path = self.dir.path().to_owned();
            return Err(LockError::NotShared { path, owner });
        }
        match self.held.lost() {
            Ok(Some(name)) => Err(LockError::Lost {
                path: self.dir.path().join(name),
            }),
            _ => Ok(()),
        }
    }

    /// Takes the lock of `dir`, which must exist, or fails at once.
    ///
    /// # Errors
    /// When another process has it, or the lock file cannot be used.
    pub fn take(dir: DataDir, program: &str) -> Result<Self, LockError> {
        let path = dir.lock();
        let io = |source| LockError::Io {
            path: path.clone(),
            source: durable::explained(source, &path),
        };
        let held = HeldDirectory::open(dir.path()).map_err(io)?;
        let legacy_metadata = exclude_legacy_node(&dir)?;
        let mut file = open(&path).map_err(io)?;
        match fs2::FileExt::try_lock_exclusive(&file) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(held_by_owner_of(&file, &dir));
            }
            Err(error) => return Err(io(error)),
        }
        // A failure to write the note is ignored: the lock is valid without it.
        let note = format!("pid {} {program}", std::process::id());
        let written = file
            .set_len(0)
            .and_then(|()| file.write_all(format!("{note}\n").as_bytes()));
        Ok(Self {
            dir,
            file,
            note: written.ok().map(|()| note),
            held,
            _legacy_metadata: legacy_metadata,
        })
    }
}

/// Fails as [`LockedDir::take`] would if another process uses `dir`, but changes nothing.
pub fn require_unused(dir: &DataDir) -> Result<(), LockError> {
    exclude_legacy_node(dir)?;
    match durable::open(&dir.lock()) {
        Ok(file) if !share(&file) => Err(held_by_owner_of(&file, dir)),
        _ => Ok(()),
    }
}

/// Fails if a legacy node runs in `dir`. No legacy node can start there while the returned file is open.
fn exclude_legacy_node(dir: &DataDir) -> Result<Option<File>, LockError> {
    let lock = |path: PathBuf| match durable::open(&path) {
        Ok(file) if !share(&file) => Err(LockError::Held {
            path: dir.path().to_owned(),
            owner: format!("a legacy node has {} open", path.display()),
        }),
        opened => Ok(opened.ok()),
    };
    let metadata = lock(dir.legacy_metadata())?;
    lock(dir.legacy_sqlite_log())?;
    Ok(metadata)
}

/// Tries to take a shared lock. Returns false only if another process has an exclusive lock.
fn share(file: &File) -> bool {
    !fs2::FileExt::try_lock_shared(file).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock)
}

fn held_by_owner_of(lock: &File, dir: &DataDir) -> LockError {
    LockError::Held {
        path: dir.path().to_owned(),
        owner: owner(lock).unwrap_or_else(|| "it did not record its name".to_owned()),
    }
}

/// Opens the lock file for writing, or for reading if this user may not write to it: that is enough
/// to lock it.
fn open(path: &Path) -> io::Result<File> {
    let entry = DirectoryEntry::of(path)?;
    match entry.open_or_create(OFlag::O_RDWR, FILE_MODE) {
        Err(denied) if denied.kind() == io::ErrorKind::PermissionDenied => {
            match entry.open(OFlag::O_RDONLY) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(denied),
                opened => opened,
            }
        }
        opened => opened,
    }
}

/// The owner note in the lock file. `None` if it is empty or cannot be read, which does not mean
/// that the lock is free.
fn owner(file: &File) -> Option<String> {
    let mut note = [0; MAX_OWNER_BYTES];
    let length = file.read_at(&mut note, 0).ok()?;
    let note = String::from_utf8_lossy(&note[..length]);
    let note: String = note.trim().chars().filter(|c| !c.is_control()).collect();
    Some(note).filter(|note| !note.is_empty())
}

/// Locks a byte range of a file, given as start and length, for as long as this descriptor is open.
/// `kind` is `F_RDLCK` or `F_WRLCK`. Returns `false` at once if a lock of another program, or of
/// another descriptor, is in the way.
///
/// # Errors
/// When the file system has no locks, or `file` is not open for the access that `kind` needs.
pub fn lock_range(file: &File, kind: i32, bytes: (i64, i64)) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&range(kind, bytes)?)) {
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        locked => Ok(locked.map(|_| true)?),
    }
}

/// The argument of `fcntl(2)` for a byte-range lock.
pub fn range(kind: i32, (start, length): (i64, i64)) -> io::Result<flock> {
    Ok(flock {
        l_type: i16::try_from(kind).map_err(io::Error::other)?,
        l_whence: i16::try_from(SEEK_SET).map_err(io::Error::other)?,
        l_start: start,
        l_len: length,
        l_pid: 0,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_error_for_a_second_owner_names_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = LockedDir::take(DataDir::new(dir.path()), "aspen-node").unwrap();
        let second = LockedDir::take(DataDir::new(dir.path()), "aspen-migrate").unwrap_err();
        let pid = std::process::id();
        assert!(
            second
                .to_string()
                .contains(&format!("pid {pid} aspen-node")),
            "{second}"
        );
        assert_eq!(second.exit(), Exit::TemporaryFailure);
        assert!(first.check().is_ok());
        drop(first);
        LockedDir::take(DataDir::new(dir.path()), "aspen-migrate").unwrap();
    }

    #[test]
    fn a_lock_whose_file_was_removed_or_replaced_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let lock = LockedDir::take(DataDir::new(dir.path()), "aspen-node").unwrap();
        std::fs::remove_file(dir.path().join("aspen.lock")).unwrap();
        let lost = lock.check().unwrap_err();
        assert!(matches!(lost, LockError::Lost { .. }), "{lost}");
        assert_eq!(lost.exit(), Exit::NoInput);
        // Another process now locks another file of the same name.
        let other = LockedDir::take(DataDir::new(dir.path()), "aspen-node").unwrap();
        assert!(matches!(lock.check(), Err(LockError::Lost { .. })));
        assert!(other.check().is_ok());
    }

    #[test]
    fn an_error_gets_advice_unless_it_has_its_own() {
        let denied = io::ErrorKind::PermissionDenied;
        assert!(advice(Path::new("missing"), &denied.into()).contains("may write"));
        assert_eq!(
            advice(
                Path::new("missing"),
                &io::Error::new(denied, "remove the link")
            ),
            ""
        );
    }

    #[test]
    fn a_user_who_may_not_write_opens_the_lock_file_read_only_or_gets_a_permission_error() {
        use std::os::unix::fs::PermissionsExt as _;

        use common::unprivileged;

        let dir = tempfile::tempdir().unwrap();
        let [there, missing] = ["there", "missing"].map(|name| dir.path().join(name));
        std::fs::write(&there, "").unwrap();
        for (path, mode) in [(dir.path(), 0o755), (&there, 0o644)] {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let Some((there, missing)) = unprivileged(4242, || (open(&there), open(&missing))) else {
            return;
        };
        there.unwrap();
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
