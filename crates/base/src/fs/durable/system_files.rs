//! The operations with which root sets a service up: writing its units and its configuration, and changing
//! the owner of its data.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use nix::unistd::{UnlinkatFlags, unlinkat};
use serde::{Deserialize, Serialize};

use super::{
    FILE_MODE, Result, context, crash_point, create_dir, create_new, fsync, fsync_parent, is_dir,
    open_to_write, parent, remove, rename_over,
};
use crate::fs::{directory_handle, names};

/// Mode of a directory of drop-ins, which `systemctl cat` reads for any user.
const PUBLIC_DIR_MODE: u32 = 0o755;
/// Mode of a directory that is made for a private file.
const PRIVATE_DIR_MODE: u32 = 0o700;

/// A user and a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOwner {
    pub uid: u32,
    pub gid: u32,
}

impl FileOwner {
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            uid: metadata.uid(),
            gid: metadata.gid(),
        }
    }

    /// The owner that a file gets when this user takes the file over from `former`. The file keeps its
    /// group, because other programs may have their access through that group. Only root's group is
    /// replaced.
    pub fn taking_from(self, former: Self) -> Self {
        let gid = if former.gid == 0 {
            self.gid
        } else {
            former.gid
        };
        Self { gid, ..self }
    }
}

/// Creates or atomically replaces the file `path`, and creates its directory if that is missing. Without an
/// `owner`, a file that root writes belongs to the owner of the directory.
pub fn write_file(path: &Path, bytes: &[u8], mode: u32, owner: Option<FileOwner>) -> Result<()> {
    let dir_mode = if mode == FILE_MODE {
        PRIVATE_DIR_MODE
    } else {
        PUBLIC_DIR_MODE
    };
    create_dir_with_mode(parent(path), dir_mode)?;
    let temporary = names::temporary(path);
    remove(&temporary)?;
    let mut file = create_new(&temporary)?;
    let mut fill = || {
        if let Some(owner) = owner {
            fchown(&file, Some(owner.uid), Some(owner.gid))?;
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)
    };
    let written = context(fill(), "write", path).and_then(|()| fsync(&file, &temporary));
    if written.is_err() {
        let _ = remove(&temporary);
    }
    written?;
    rename_over(&temporary, path)?;
    fsync_parent(path)
}

/// Creates the directory `dir` if it is missing, and gives it to `owner`. Missing parents are created with
/// a mode that lets every user traverse them.
pub fn create_dir_for(dir: &Path, owner: FileOwner) -> Result<()> {
    create_dir_with_mode(parent(dir), PUBLIC_DIR_MODE)?;
    create_dir(dir)?;
    set_dir_owner(dir, owner)
}

/// Creates the directory `dir` with `mode`; does nothing if `dir` exists. Missing parents are created with
/// a mode that lets every user traverse them.
fn create_dir_with_mode(dir: &Path, mode: u32) -> Result<()> {
    if is_dir(dir) {
        return Ok(());
    }
    create_dir_with_mode(parent(dir), PUBLIC_DIR_MODE)?;
    create_dir(dir)?;
    let opened = directory_handle::open_to_read(dir);
    let changed = opened.and_then(|it| it.set_permissions(Permissions::from_mode(mode)));
    context(changed, "set the mode of", dir)
}

/// Gives a regular file to `owner`. Durable after the next [`set_dir_owner`] on its directory.
pub fn set_file_owner(path: &Path, owner: FileOwner) -> Result<()> {
    set_owner(open_to_write(path), path, owner).map(drop)
}

/// Gives a directory to `owner`. The files in the directory keep their owners.
pub fn set_dir_owner(dir: &Path, owner: FileOwner) -> Result<()> {
    let opened = set_owner(directory_handle::open_to_read(dir), dir, owner)?;
    fsync(&opened, dir)
}

fn set_owner(opened: io::Result<File>, path: &Path, owner: FileOwner) -> Result<File> {
    crash_point("chown", path);
    let file = context(opened, "open", path)?;
    let changed = fchown(&file, Some(owner.uid), Some(owner.gid));
    context(changed, "change the owner of", path)?;
    Ok(file)
}

/// Removes an empty directory.
pub fn remove_dir(dir: &Path) -> Result<()> {
    crash_point("remove directory", dir);
    let name = dir.file_name().unwrap_or_default();
    let holder = directory_handle::open_to_read(parent(dir));
    let removed = holder.and_then(|it| Ok(unlinkat(it, name, UnlinkatFlags::RemoveDir)?));
    context(removed, "remove", dir)?;
    fsync_parent(dir)
}

/// A crash point before the step `number` of a command that changes the machine. `kind` is `step` or
/// `undo`. In a debug build, `ASPEN_TEST_FAIL_AT` makes the step fail instead.
pub fn step_point(kind: &str, number: usize) -> io::Result<()> {
    crash_point(kind, Path::new(&number.to_string()));
    if cfg!(debug_assertions)
        && std::env::var("ASPEN_TEST_FAIL_AT").is_ok_and(|at| at == format!("{kind} {number}"))
    {
        return Err(io::Error::other("a test asked for this"));
    }
    Ok(())
}
