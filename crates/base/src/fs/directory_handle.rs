//! All file access goes through an open handle of the directory and the file's name in that
//! directory.
//!
//! The owner of a data directory can put a symbolic link, a pipe or another user's file under any
//! name in it, at any moment, while root works there. So:
//!
//! - Every operation is relative to an open directory. A locked directory stays open until it is
//!   unlocked ([`HeldDirectory`]). Every path in that directory is resolved through the open
//!   handle, even if something else now has the directory's path. Any other directory is opened for
//!   one operation.
//! - A symbolic link as the last part of a path is never followed, and a data file must be a
//!   regular file. The directory's path may contain links: `/var/lib/aspen` may be on another disk.
//! - A file that root makes belongs to the owner of the directory.
//! - A data file that is in use is [watched](watch): a node notices when another program
//!   renames, replaces or removes it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::names::parent;
use crate::os::blocking_pool::assert_may_wait;
use crate::os::seccomp;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, RenameFlags, openat, readlinkat, renameat2};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use parking_lot::{Mutex, RwLock};

#[cfg(test)]
mod tests;

/// All held directories: an operation on a path looks up the handle of its directory here.
static HELD: RwLock<Vec<Weak<HeldDirectory>>> = RwLock::new(Vec::new());

/// How long to try to open a file on which another program has a lease. The kernel ends the lease
/// after 45 seconds (/proc/sys/fs/lease-break-time).
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two attempts to open a file that has a lease.
const LEASE_POLL: Duration = Duration::from_millis(5);

/// Device and inode: what a name leads to.
type FileId = (u64, u64);

fn identity(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

/// Maps each [watched](watch) name, with its directory, to the file that the name must lead to. An
/// operation that changes such a name holds the lock until it is done.
static WATCHED: Mutex<BTreeMap<(FileId, OsString), FileId>> = Mutex::new(BTreeMap::new());

/// A directory that stays open, and is used by every operation on a path in it.
#[derive(Debug)]
pub struct HeldDirectory {
    handle: File,
    /// Two absolute paths: the path as it was given, and the path with symbolic links resolved.
    paths: [PathBuf; 2],
}

impl HeldDirectory {
    /// Opens `dir`. Until the result is dropped, this handle resolves all paths in `dir`.
    #[allow(clippy::disallowed_methods)] // the path of a directory may contain links
    pub fn open(dir: &Path) -> io::Result<Arc<Self>> {
        let held = Arc::new(Self {
            handle: open_directory(dir)?,
            paths: [std::path::absolute(dir)?, dir.canonicalize()?],
        });
        let mut all = HELD.write();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&held));
        Ok(held)
    }

    /// Whether the path that was given to `open` still leads to this directory.
    #[allow(clippy::disallowed_methods)] // as above
    pub(super) fn is_at_its_path(&self) -> io::Result<bool> {
        assert_may_wait();
        let held = self.handle.metadata()?;
        match self.paths[0].metadata() {
            Ok(found) => Ok(identity(&found) == identity(&held)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// A watched name in this directory that no longer leads to the same file, if one is found.
    pub(super) fn lost(&self) -> io::Result<Option<OsString>> {
        let dir = identity(&self.handle.metadata()?);
        // If another thread is changing a name right now, skip this check. The next one will run.
        let Some(watched) = WATCHED.try_lock() else {
            return Ok(None);
        };
        for ((_, name), file) in watched.iter().filter(|((of, _), _)| *of == dir) {
            match metadata_at(self.handle.as_fd(), name) {
                Ok(found) if identity(&found) == *file => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => return Ok(Some(name.clone())),
            }
        }
        Ok(None)
    }

    fn of(dir: &Path) -> io::Result<Option<Arc<Self>>> {
        let dir = std::path::absolute(dir)?;
        let all = HELD.read();
        let mut all = all.iter().filter_map(Weak::upgrade);
        Ok(all.find(|held| held.paths.contains(&dir)))
    }
}

impl Drop for HeldDirectory {
    fn drop(&mut self) {
        if let Ok(metadata) = self.handle.metadata() {
            WATCHED
                .lock()
                .retain(|(dir, _), _| *dir != identity(&metadata));
        }
    }
}

/// Metadata of what `name` refers to. A symbolic link is not followed.
fn metadata_at(dir: BorrowedFd<'_>, name: &OsStr) -> io::Result<Metadata> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    File::from(openat(dir, name, flags, Mode::empty())?).metadata()
}

/// Watches a name: [`HeldDirectory::lost`] reports it once it leads to another file or to none,
/// unless an operation of this module made the change. Does nothing if the directory is not held or
/// the name does not exist.
pub(super) fn watch(path: &Path) -> io::Result<()> {
    let entry = DirectoryEntry::of(path)?;
    if let Directory::Held(_) = entry.directory {
        let mut watched = WATCHED.lock();
        match entry.metadata() {
            Ok(metadata) => watched.insert(entry.key()?, identity(&metadata)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
    }
    Ok(())
}

/// An absolute path for a library that opens files by path. If the directory is held, or the plain
/// path is longer than `max_bytes`, the result is `/proc/self/fd/N/name`. The directory handle N is
/// never closed, because the library may use the path until the process ends. Without `/proc`, the
/// result is the plain path, even if it is too long.
#[allow(clippy::disallowed_methods)] // the path of a directory may contain links, as /proc does
pub fn lasting_path(path: &Path, max_bytes: usize) -> io::Result<PathBuf> {
    static KEPT: Mutex<Vec<File>> = Mutex::new(Vec::new());
    let entry = DirectoryEntry::of(path)?;
    let full = parent(path).canonicalize()?.join(entry.name);
    if matches!(entry.directory, Directory::Opened(_)) && full.as_os_str().len() <= max_bytes {
        return Ok(full);
    }
    let dir = identity(&entry.directory.file().metadata()?);
    let mut kept = KEPT.lock();
    let is_same_dir = |other: &File| {
        other
            .metadata()
            .is_ok_and(|metadata| identity(&metadata) == dir)
    };
    let handle = match kept.iter().position(is_same_dir) {
        Some(at) => kept[at].as_raw_fd(),
        None => {
            let handle = entry.directory.file().try_clone()?;
            let number = handle.as_raw_fd();
            kept.push(handle);
            number
        }
    };
    let proc_path = PathBuf::from(format!("/proc/self/fd/{handle}"));
    match proc_path.metadata() {
        Ok(found) if identity(&found) == dir => Ok(proc_path.join(entry.name)),
        // There is no /proc.
        _ => Ok(full),
    }
}

/// Opens a directory with `O_PATH`: the handle can reach files in it, but cannot list or sync it.
pub(super) fn open_directory(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    Ok(nix::fcntl::open(path, flags, Mode::empty())?.into())
}

/// The directory of a path: either held open, or opened for this one operation.
enum Directory {
    Held(Arc<HeldDirectory>),
    Opened(File),
}

impl Directory {
    fn of(path: &Path) -> io::Result<Self> {
        assert_may_wait();
        Ok(match HeldDirectory::of(path)? {
            Some(held) => Self::Held(held),
            None => Self::Opened(open_directory(path)?),
        })
    }

    fn file(&self) -> &File {
        match self {
            Self::Held(held) => &held.handle,
            Self::Opened(file) => file,
        }
    }
}

/// Opens a directory itself, to sync or to list it.
pub fn open_to_read(dir: &Path) -> io::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let opened = openat(Directory::of(dir)?.file(), ".", flags, Mode::empty())?;
    Ok(opened.into())
}

/// Makes an unnamed file in `dir`. The file can never get a name.
pub(super) fn create_unnamed(dir: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlag::O_TMPFILE | OFlag::O_RDWR | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    let mode = Mode::from_bits_truncate(mode);
    Ok(openat(Directory::of(dir)?.file(), ".", flags, mode)?.into())
}

/// The names in a directory.
pub(super) fn list(dir: &Path) -> io::Result<Vec<OsString>> {
    use std::os::unix::ffi::OsStrExt as _;
    let mut names = Vec::new();
    for entry in nix::dir::Dir::from_fd(open_to_read(dir)?.into())? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// A name in a directory, whatever it leads to.
pub struct DirectoryEntry<'p> {
    directory: Directory,
    name: &'p OsStr,
}

impl<'p> DirectoryEntry<'p> {
    /// Finds the directory that holds `path`.
    pub fn of(path: &'p Path) -> io::Result<Self> {
        let name = path
            .file_name()
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the path names no file"))?;
        let directory = Directory::of(parent(path))?;
        Ok(Self { directory, name })
    }

    fn dir(&self) -> BorrowedFd<'_> {
        self.directory.file().as_fd()
    }

    /// Opens the regular file of this name. `access` must not contain `O_CREAT`.
    pub fn open(&self, access: OFlag) -> io::Result<File> {
        let file = self.open_any(access)?;
        if file.metadata()?.is_file() {
            Ok(file)
        } else {
            Err(not_regular())
        }
    }

    /// As [`open`](Self::open), but opens a device or a pipe too.
    pub(super) fn open_any(&self, access: OFlag) -> io::Result<File> {
        let safe = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
        let began = Instant::now();
        let opened = loop {
            match openat(self.dir(), self.name, access | safe, Mode::empty()) {
                // Samba or an NFS server has a lease on the file, and the kernel is taking it back.
                Err(nix::Error::EAGAIN) if began.elapsed() < LEASE_TIMEOUT => {
                    std::thread::sleep(LEASE_POLL)
                }
                opened => break opened,
            }
        };
        let file = match opened {
            Err(nix::Error::ELOOP) => return Err(self.link_error()),
            opened => File::from(opened?),
        };
        if access.intersects(OFlag::O_WRONLY | OFlag::O_RDWR) {
            self.refuse_foreign_hard_link(&file.metadata()?)?;
        }
        Ok(file)
    }

    /// Fails if this process is root, and the file has several hard links and does not belong to
    /// the directory's owner. That owner may have made the link so that root changes the file.
    pub(super) fn refuse_foreign_hard_link(&self, file: &Metadata) -> io::Result<()> {
        let is_link = file.is_file() && file.nlink() > 1 && nix::unistd::geteuid().is_root();
        if is_link && file.uid() != self.directory.file().metadata()?.uid() {
            return Err(refused(format!(
                "it is a hard link to a file of another user (uid {}); remove it",
                file.uid()
            )));
        }
        Ok(())
    }

    /// Fails unless the name is that of a regular file.
    pub(super) fn require_file(&self) -> io::Result<Metadata> {
        match self.metadata()? {
            metadata if metadata.is_file() => Ok(metadata),
            metadata if metadata.is_symlink() => Err(self.link_error()),
            _ => Err(not_regular()),
        }
    }

    /// Creates a new file with this mode. If root creates it, the directory's owner gets it.
    pub fn create(&self, access: OFlag, mode: u32) -> io::Result<File> {
        let flags = access | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let wanted = Mode::from_bits_truncate(mode);
        let file = File::from(openat(self.dir(), self.name, flags, wanted)?);
        self.give_to_owner(&file).inspect_err(|_| {
            let _ = self.unlink();
        })?;
        if file.metadata()?.mode() & 0o777 != mode {
            // The umask has taken some bits away. Or the mount has one mode for all files on it, as
            // with CIFS or FAT, and refuses to change it.
            match file.set_permissions(std::fs::Permissions::from_mode(mode)) {
                Err(error) if is_refusal(&error) => {}
                changed => changed?,
            }
        }
        Ok(file)
    }

    /// Makes a directory of this name, unless there is one. If root makes it, the owner of the
    /// parent directory gets it.
    pub(super) fn create_dir(&self, mode: u32) -> io::Result<()> {
        match nix::sys::stat::mkdirat(self.dir(), self.name, Mode::from_bits_truncate(mode)) {
            Err(nix::Error::EEXIST) => self.require_directory(),
            Err(error) => Err(error.into()),
            Ok(()) if !nix::unistd::geteuid().is_root() => Ok(()),
            Ok(()) => self.give_to_owner(&self.open_dir()?),
        }
    }

    /// Opens the directory of this name. Follows no link: a link may have replaced the new
    /// directory.
    fn open_dir(&self) -> io::Result<File> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        Ok(openat(self.dir(), self.name, flags, Mode::empty())?.into())
    }

    /// Fails unless this name is a directory, or a symbolic link to a directory.
    fn require_directory(&self) -> io::Result<()> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        match openat(self.dir(), self.name, flags, Mode::empty()) {
            Err(nix::Error::ENOENT) => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "it is a symbolic link to {}, and nothing is there; mount the disk that holds it, \
                     or correct the link",
                    self.target().unwrap_or_default().display()
                ),
            )),
            opened => Ok(opened.map(drop)?),
        }
    }

    /// Gives a file or directory that root has made to the owner of the directory. If root may not change
    /// owners (no `CAP_CHOWN`, or NFS's `root_squash`), root keeps the file, as any other user does.
    fn give_to_owner(&self, made: &File) -> io::Result<()> {
        let dir = self.directory.file().metadata()?;
        if !nix::unistd::geteuid().is_root() || dir.uid() == made.metadata()?.uid() {
            return Ok(());
        }
        match seccomp::fchown(made, dir.uid(), dir.gid()) {
            Err(error) if error.raw_os_error() == Some(nix::libc::EPERM) => Ok(()),
            Err(error) if error.raw_os_error() == Some(nix::libc::EINVAL) => Err(refused(
                "its directory belongs to a user that does not exist in this user namespace \
                 (container); map that user, or change the directory's owner"
                    .into(),
            )),
            given => given,
        }
    }

    /// Opens the regular file of this name. Creates the file if it does not exist.
    pub fn open_or_create(&self, access: OFlag, mode: u32) -> io::Result<File> {
        loop {
            match self.open(access) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                opened => return opened,
            }
            match self.create(access, mode) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => return made,
            }
        }
    }

    /// Metadata of this directory entry. A symbolic link is not followed.
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        metadata_at(self.dir(), self.name)
    }

    /// The key of this entry in [`WATCHED`].
    fn key(&self) -> io::Result<(FileId, OsString)> {
        let dir = identity(&self.directory.file().metadata()?);
        Ok((dir, self.name.to_owned()))
    }

    /// Renames this entry to `to`. If `to` exists: without flags it is replaced, `RENAME_NOREPLACE` fails,
    /// and `RENAME_EXCHANGE` swaps the two.
    pub(super) fn rename(&self, to: &DirectoryEntry<'_>, flags: RenameFlags) -> io::Result<()> {
        let (old, new, metadata) = (self.key()?, to.key()?, self.metadata()?);
        let mut watched = WATCHED.lock();
        renameat2(self.dir(), self.name, to.dir(), to.name, flags)?;
        watched.remove(&old);
        if let Some(file) = watched.get_mut(&new) {
            *file = identity(&metadata);
        }
        Ok(())
    }

    /// Creates this name as a hard link to an open file. Fails if the name exists.
    pub(super) fn link_to(&self, file: &File) -> io::Result<()> {
        let open = format!("/proc/self/fd/{}", file.as_raw_fd());
        let follow = AtFlags::AT_SYMLINK_FOLLOW;
        Ok(linkat(
            AT_FDCWD,
            open.as_str(),
            self.dir(),
            self.name,
            follow,
        )?)
    }

    /// Removes the name.
    pub fn unlink(&self) -> io::Result<()> {
        let key = self.key()?;
        let mut watched = WATCHED.lock();
        unlinkat(self.dir(), self.name, UnlinkatFlags::NoRemoveDir)?;
        watched.remove(&key);
        Ok(())
    }

    /// Fails if this user may not remove or rename the file. Changes nothing: it asks the system to
    /// remove a *directory* of this name. The system first checks the permission, and then refuses,
    /// because this is a file.
    pub(super) fn may_unlink(&self) -> io::Result<()> {
        self.require_file()?;
        match unlinkat(self.dir(), self.name, UnlinkatFlags::RemoveDir) {
            Err(nix::Error::ENOTDIR) => Ok(()),
            // Another process has just put an empty directory there.
            Ok(()) => Err(not_regular()),
            Err(error) => Err(error.into()),
        }
    }

    /// The target of the symbolic link that has this name.
    pub(super) fn target(&self) -> io::Result<OsString> {
        Ok(readlinkat(self.dir(), self.name)?)
    }

    /// Returns the error that says: root does not follow another user's link.
    pub(super) fn foreign_link_error(&self, user: u32) -> io::Error {
        let target = self.target().unwrap_or_default();
        refused(format!(
            "it is a symbolic link to {} that belongs to uid {user}, and root follows only its \
             own; if it is right, make the link again as root",
            target.display()
        ))
    }

    /// Returns the error that says: a link is not followed.
    pub(super) fn link_error(&self) -> io::Error {
        let target = self.target().unwrap_or_default();
        refused(format!(
            "it is not a regular file but a symbolic link to {}, and links to files are not \
             followed; put the file itself there, or remove the link",
            target.display()
        ))
    }
}

/// Whether the file system does not support an operation, or does not allow it to this user.
fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
    )
}

fn not_regular() -> io::Error {
    refused("it is not a regular file; remove it".into())
}

fn refused(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}
