//! Takes away other users' access to files that Aspen has not made itself. To *close* a file here means to
//! remove permission bits from its mode.
//!
//! A change is not synced, because every start repeats it.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use super::names::{self, DataDir};
use super::{directory_handle, durable};

/// The permissions of all users but the owner and the group.
const OTHERS: u32 = 0o007;
const GROUP_AND_OTHERS: u32 = 0o077;
const STICKY: u32 = 0o1000;

/// Restricts the node's data files to their owner. That includes the data files in the directories right
/// below `dir`, where operators keep old copies. Returns the files that every user can still access.
///
/// This process must not have a SQLite database open in `dir`: this function opens files, and closing any
/// descriptor of a file releases the process's POSIX locks on that file.
pub fn close_data_dir(dir: &DataDir) -> Vec<PathBuf> {
    let mut files = entries(dir.path());
    let is_dir = |path: &&PathBuf| durable::metadata(path).is_ok_and(|it| it.is_dir());
    let below = Vec::from_iter(files.iter().filter(is_dir).flat_map(|dir| entries(dir)));
    files.extend(below);
    files.retain(|file| holds_data(file) && !close(file, GROUP_AND_OTHERS));
    if !files.is_empty() && close_directory(dir.path()).unwrap_or(false) {
        files.clear();
    }
    files
}

/// Restricts the file that `path` leads to, so that only its owner and its group can access it. The node or
/// `aspenctl` may read the file through the group. Returns false if every user can still access the file.
pub fn close_to_others(path: &Path) -> bool {
    durable::follow(path).map_or(true, |file| close(&file, OTHERS))
}

/// Like [`close_to_others`], for a file that is already open.
pub(crate) fn close_open_file(file: &File) -> io::Result<()> {
    remove_permissions(file, OTHERS)
}

/// For root: gives a world-readable file to the node's `group`, and takes away the access of other users. A
/// symbolic link is not followed. A file stays as it is if it has several hard links, or if its group is
/// neither root's nor `group`.
pub fn leave_to_group(path: &Path, group: u32) -> io::Result<()> {
    let file = durable::open(path)?;
    let found = file.metadata()?;
    let is_read_by_all = found.mode() & 0o044 == 0o044;
    if is_read_by_all && found.nlink() == 1 && [0, group].contains(&found.gid()) {
        fchown(&file, None, Some(group))?;
        close_open_file(&file)?;
    }
    Ok(())
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let names = durable::list(dir).unwrap_or_default();
    names.iter().map(|name| dir.join(name)).collect()
}

fn holds_data(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    names::is_data_file(&name)
        || name.starts_with("state-machine")
        || name == names::LEGACY_METADATA
}

/// Removes the bits `permissions` from the mode of `path`. Returns false if `path` is a regular file that
/// every user can still access.
fn close(path: &Path, permissions: u32) -> bool {
    let has = |bits| durable::require_file(path).is_ok_and(|it| it.mode() & bits != 0);
    if has(permissions) {
        // The error is ignored, and the mode is read again below: some file systems ignore the call.
        let _ = durable::open(path).and_then(|file| remove_permissions(&file, permissions));
    }
    !has(OTHERS)
}

fn remove_permissions(file: &File, permissions: u32) -> io::Result<()> {
    let found = file.metadata()?;
    // A file with several hard links is left alone. Another link may be in a snapshot that a backup program
    // reads, or may have been made so that root changes a system file.
    if !found.is_file() || found.nlink() > 1 || found.mode() & permissions == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(found.mode() & !permissions))
}

/// Keeps other users out of `dir`, to hide files whose mode cannot be changed, such as a copy that root has
/// made. Returns whether they are kept out. A directory that is root's, or is shared like `/tmp`, stays as
/// it is.
fn close_directory(dir: &Path) -> io::Result<bool> {
    let opened = directory_handle::open_to_read(dir)?;
    let found = opened.metadata()?;
    if found.mode() & OTHERS != 0 && found.uid() != 0 && found.mode() & STICKY == 0 {
        opened.set_permissions(Permissions::from_mode(found.mode() & !OTHERS))?;
    }
    Ok(opened.metadata()?.mode() & OTHERS == 0)
}
