//! Closes files that Aspen has not made itself to other users.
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

/// Leaves the node's files to their owner alone, also those in the directories right below `dir`, where
/// operators keep old copies. Returns the files that every user can still use.
///
/// This process must not have a SQLite database open there: closing any descriptor of a file drops its locks.
pub(crate) fn close_data_dir(dir: &DataDir) -> Vec<PathBuf> {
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

/// Leaves the file to which `path` leads to its owner and its group, through which the node or `aspenctl`
/// may read it. Returns false if every user can still use it.
pub(crate) fn close_to_others(path: &Path) -> bool {
    durable::follow(path).map_or(true, |file| close(&file, OTHERS))
}

/// The same for a file that is open.
pub(crate) fn close_open_file(file: &File) -> io::Result<()> {
    remove_permissions(file, OTHERS)
}

/// For root: lets the node read a file through its `group` instead of as any user. A link is not followed,
/// and a file that a group other than root's reads stays as it is.
pub(crate) fn leave_to_group(path: &Path, group: u32) -> io::Result<()> {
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

/// Returns false if `path` is a regular file, and every user can still use it.
fn close(path: &Path, permissions: u32) -> bool {
    let has = |bits| durable::require_file(path).is_ok_and(|it| it.mode() & bits != 0);
    if has(permissions) {
        // The mode tells the result. Some file systems ignore the call.
        let _ = durable::open(path).and_then(|file| remove_permissions(&file, permissions));
    }
    !has(OTHERS)
}

fn remove_permissions(file: &File, permissions: u32) -> io::Result<()> {
    let found = file.metadata()?;
    // Another name may be in a snapshot that a backup program reads, or lead root to a file of the system.
    if !found.is_file() || found.nlink() > 1 || found.mode() & permissions == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(found.mode() & !permissions))
}

/// Hides files whose mode cannot be changed, such as a copy that root has made. Returns whether others
/// are kept out of `dir`. A directory that is root's, or is shared like `/tmp`, stays as it is.
fn close_directory(dir: &Path) -> io::Result<bool> {
    let opened = directory_handle::open_to_read(dir)?;
    let found = opened.metadata()?;
    if found.mode() & OTHERS != 0 && found.uid() != 0 && found.mode() & STICKY == 0 {
        opened.set_permissions(Permissions::from_mode(found.mode() & !OTHERS))?;
    }
    Ok(opened.metadata()?.mode() & OTHERS == 0)
}
