//! Finds what would make a change fail in spite of write permission: file attributes, mounts,
//! quotas, and features that a file system lacks. Callers ask before they change anything.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::libc;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::directory_handle::{self, DirectoryEntry};
use super::durable::{FILE_MODE, parent, read_regular_following_links};
use crate::os::seccomp;

/// Why a file can be neither renamed, removed nor replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Something is mounted on the file.
    Mount,
    /// It has the attribute `i` (`chattr +i`).
    Immutable,
    /// It has the attribute `a` (`chattr +a`).
    AppendOnly,
    /// It belongs to another user, in a directory with the sticky bit.
    Sticky,
    /// The system refuses without a specific reason.
    Refused,
}

/// Whether `file` is on a network file system, where locks of `flock` and of `fcntl` exclude each
/// other (flock(2)).
#[must_use]
pub fn is_on_network_fs(file: &File) -> bool {
    /// The magic numbers of NFS, SMB, CIFS and SMB2, from linux/magic.h.
    const REMOTE: [u32; 4] = [0x6969, 0x517B, 0xFF53_4D42, 0xFE53_4D42];
    let metadata = nix::sys::statfs::fstatfs(file);
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // it has 32 bits
    metadata.is_ok_and(|metadata| REMOTE.contains(&(metadata.filesystem_type().0 as u32)))
}

/// Why `path` can be neither renamed nor removed although its directory can be written to. This
/// reads the file's attributes, and asks the kernel for the permission check that a rename makes.
/// `None` if no obstacle is found; the rename may still fail.
#[must_use]
pub fn of_file(path: &Path) -> Option<Obstacle> {
    let found = attributes(path)?;
    let flags = [
        (StatxAttributes::MOUNT_ROOT, Obstacle::Mount),
        (StatxAttributes::IMMUTABLE, Obstacle::Immutable),
        (StatxAttributes::APPEND, Obstacle::AppendOnly),
    ];
    let flag = flags.into_iter().find(|(flag, _)| found.contains(*flag));
    flag.map(|(_, reason)| reason)
        .or_else(|| removal_obstacle(path))
}

/// Whether something is mounted on `path`.
#[must_use]
pub fn is_mount(path: &Path) -> bool {
    attributes(path).is_some_and(|found| found.contains(StatxAttributes::MOUNT_ROOT))
}

/// Why no file in `dir` can be renamed or removed, whatever the mode of `dir` allows.
#[must_use]
pub fn of_directory(dir: &Path) -> Option<Obstacle> {
    let found = attributes(dir)?;
    match () {
        () if found.contains(StatxAttributes::IMMUTABLE) => Some(Obstacle::Immutable),
        () if found.contains(StatxAttributes::APPEND) => Some(Obstacle::AppendOnly),
        () => None,
    }
}

fn attributes(path: &Path) -> Option<StatxAttributes> {
    let metadata = statx(
        CWD,
        path,
        AtFlags::SYMLINK_NOFOLLOW,
        StatxFlags::BASIC_STATS,
    );
    metadata.ok().map(|metadata| metadata.stx_attributes)
}

/// The obstacle, if the kernel's permission check forbids this user to remove `path`.
fn removal_obstacle(path: &Path) -> Option<Obstacle> {
    let checked = DirectoryEntry::of(path).and_then(|entry| entry.may_unlink());
    // EACCES is about the directory, which is checked separately.
    let is_refused = checked.is_err_and(|error| error.raw_os_error() == Some(libc::EPERM));
    let dir = directory_handle::open_directory(parent(path)).and_then(|dir| dir.metadata());
    let is_sticky = dir.is_ok_and(|dir| dir.mode() & libc::S_ISVTX != 0);
    is_refused.then_some(if is_sticky {
        Obstacle::Sticky
    } else {
        Obstacle::Refused
    })
}

/// Why `file` cannot get a hard link in the directory of `spare`; `None` if it can, or if `spare`
/// exists already. Tests this by creating the link `spare` and removing it at once.
#[must_use]
pub fn link_error(file: &File, spare: &Path) -> Option<io::Error> {
    let tried = DirectoryEntry::of(spare).and_then(|spare| {
        spare.link_to(file)?;
        spare.unlink()
    });
    // If `spare` exists, a running node may be creating it, so it is left alone. The test then has
    // no result, and no error is reported.
    let reason = tried.err();
    reason.filter(|error| error.kind() != io::ErrorKind::AlreadyExists)
}

/// Bytes that this user and its group may still write in `dir` before a quota's hard limit. `None`
/// for root, if there is no hard limit, or if the system does not report quotas. A quota on the
/// directory itself (a project quota) is already included in [`super::durable::free_space`].
#[must_use]
pub fn quota_left(dir: &Path) -> Option<u64> {
    let dir = directory_handle::open_to_read(dir).ok()?;
    let metadata = dir.metadata().ok()?;
    let user = nix::unistd::geteuid();
    if user.is_root() {
        // Quotas do not apply to root.
        return None;
    }
    if !may_ask_for_quota() {
        return None;
    }
    let group = match metadata.mode() & libc::S_ISGID {
        0 => nix::unistd::getegid().as_raw(),
        _ => metadata.gid(),
    };
    let left = [(libc::USRQUOTA, user.as_raw()), (libc::GRPQUOTA, group)];
    left.into_iter()
        .filter_map(|(kind, id)| quota_left_of(&dir, kind, id))
        .min()
}

/// Whether calling `quotactl_fd` is safe and useful. The call is not in systemd's `@system-service` set, so
/// a seccomp filter may kill the process for it. Under a filter, it is used only if a mount has quotas and
/// a probe survives the call.
fn may_ask_for_quota() -> bool {
    const OPTIONS: [&str; 4] = ["usrquota", "grpquota", "usrjquota", "grpjquota"];
    const MAX_BYTES: u64 = 16 << 20;
    if !seccomp::is_active() {
        return true;
    }
    let mounts =
        read_regular_following_links(Path::new("/proc/self/mounts"), MAX_BYTES).unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    OPTIONS.iter().any(|option| mounts.contains(option))
        && seccomp::survives(libc::SYS_quotactl_fd).unwrap_or(false)
}

/// Bytes left before the hard limit of the user or group `id`; `kind` says which. See `quotactl_fd(2)`.
fn quota_left_of(dir: &File, kind: libc::c_int, id: u32) -> Option<u64> {
    /// The unit of a quota limit, in bytes.
    const BLOCK: u64 = 1024;
    // SAFETY: plain numbers, for which zeros are valid.
    let mut quota: libc::dqblk = unsafe { std::mem::zeroed() };
    let command = (libc::Q_GETQUOTA << 8) | kind;
    // SAFETY: the descriptor is open, and the kernel writes no more than this structure.
    let status = unsafe {
        let call = libc::SYS_quotactl_fd;
        libc::syscall(call, dir.as_raw_fd(), command, id, &raw mut quota)
    };
    let has_limit = status == 0 && quota.dqb_bhardlimit > 0;
    let limit = quota.dqb_bhardlimit.saturating_mul(BLOCK);
    has_limit.then(|| limit.saturating_sub(quota.dqb_curspace))
}

/// Whether several processes can map a file in `dir` into their memory, which SQLite's write-ahead
/// log needs. Tests this on an unnamed file. If the file system has no unnamed files, `spare` is
/// created and removed at once. True if no file can be created: the next write reports that error.
#[must_use]
#[allow(clippy::disallowed_methods)] // no name, or a new one: neither follows a link
pub fn shares_memory(dir: &Path, spare: &Path) -> bool {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(FILE_MODE);
    let unnamed = options.clone().custom_flags(libc::O_TMPFILE).open(dir);
    let file = unnamed.or_else(|_| {
        let file = options.create_new(true).open(spare)?;
        super::durable::remove_spare(spare).map_err(io::Error::other)?;
        Ok::<_, io::Error>(file)
    });
    file.map_or(true, |file| !refuses_to_share(&file))
}

/// Whether the file system does not support a shared, writable mapping of `file`.
fn refuses_to_share(file: &File) -> bool {
    const BYTES: usize = 4096;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping at an address that the kernel chooses, which is never read or written,
    // and which is gone before this returns.
    unsafe {
        let at = libc::mmap(
            std::ptr::null_mut(),
            BYTES,
            access,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        );
        if at == libc::MAP_FAILED {
            let reason = io::Error::last_os_error().raw_os_error();
            return matches!(reason, Some(libc::ENODEV | libc::EINVAL | libc::EOPNOTSUPP));
        }
        libc::munmap(at, BYTES);
    }
    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fs::durable;

    #[test]
    fn an_ordinary_file_has_nothing_in_its_way() {
        let dir = tempfile::tempdir().unwrap();
        let (path, spare) = (dir.path().join("file"), dir.path().join("spare"));
        std::fs::write(&path, "").unwrap();
        assert_eq!((of_file(&path), of_directory(dir.path())), (None, None));
        assert!(shares_memory(dir.path(), &spare) && !spare.exists());
        let file = File::open(&path).unwrap();
        assert!(link_error(&file, &spare).is_none() && !spare.exists());
        assert_eq!(std::fs::read(&path).unwrap(), b"");
        // A file that a running node is creating.
        std::fs::write(&spare, "kept").unwrap();
        assert!(link_error(&file, &spare).is_none());
        assert_eq!(std::fs::read(&spare).unwrap(), b"kept");
    }

    #[test]
    fn a_file_that_can_get_no_other_name_says_why() {
        let dir = tempfile::tempdir().unwrap();
        // An unnamed file cannot be linked, and neither can a file of another file system.
        let unnamed = durable::create_unnamed(dir.path()).unwrap();
        let elsewhere = File::open("/proc/self/comm").unwrap();
        for file in [unnamed, elsewhere] {
            let reason = link_error(&file, &dir.path().join("spare")).unwrap();
            assert!(reason.raw_os_error().is_some(), "{reason}");
        }
        assert!(durable::list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn a_mount_and_a_file_that_cannot_be_mapped_are_found_out() {
        assert_eq!(of_file(Path::new("/proc")), Some(Obstacle::Mount));
        // A kind of file that cannot be mapped.
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .open("/proc/self/comm")
            .unwrap();
        assert!(refuses_to_share(&file));
    }
}
