//! A file that is being made. It has a reserved name until it is complete and renamed. If it still
//! has that name when it is dropped, it is removed together with its SQLite companions.
//!
//! The process that makes the file holds a shared lock on it. So a file with a reserved name that nobody
//! has locked is the leftover of a killed program. On a network file system no lock is taken, because the
//! lock would block SQLite's own locks. There, and where locking fails, two processes can make the same
//! file at once: the later process replaces the file, and the earlier process fails before its rename.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::durable::{self, DurableError};
use super::{attributes_and_quota, names};

/// A file under its reserved name. Dropping this value removes the file, unless it has been renamed.
pub struct TemporaryFile {
    /// The reserved name.
    pub path: PathBuf,
    /// The open file, which holds the lock and identifies the inode that is to be renamed.
    pub file: File,
}

#[derive(Debug)]
pub enum TemporaryError {
    /// Another program is making a file of this reserved name.
    InUse(PathBuf),
    Failed(DurableError),
}

impl TemporaryFile {
    /// Makes an empty file under the reserved name for `target`. A leftover of that name is removed first.
    pub fn create(target: &Path) -> Result<Self, TemporaryError> {
        let path = names::temporary(target);
        remove_leftover(&path)?;
        let temporary = match durable::create_new(&path) {
            Ok(file) => Self { path, file },
            Err(error) if error.io().kind() == ErrorKind::AlreadyExists => {
                return Err(TemporaryError::InUse(path));
            }
            Err(error) => return Err(TemporaryError::Failed(error)),
        };
        temporary.lock_and_check_name()?;
        Ok(temporary)
    }

    /// Locks the file. Fails if another program has mistaken the file for a leftover, and has locked or
    /// removed it. Call this before the rename, and after redb had the file open: redb takes the same lock
    /// and releases it.
    pub fn lock_and_check_name(&self) -> Result<(), TemporaryError> {
        if !is_held(&self.file, fs2::FileExt::try_lock_shared) && self.has_its_name() {
            Ok(())
        } else {
            Err(TemporaryError::InUse(self.path.clone()))
        }
    }

    fn has_its_name(&self) -> bool {
        durable::is_name_of(&self.path, &self.file).unwrap_or(false)
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.has_its_name() {
            // What cannot be removed now is a leftover for the next run.
            let _ = remove_existing(names::with_companions(&self.path));
        }
    }
}

/// Removes the file with the reserved name `path`, unless the process that makes the file still runs.
pub fn remove_leftover(path: &Path) -> Result<(), TemporaryError> {
    match &durable::open_to_write(path) {
        Ok(file) if is_held(file, fs2::FileExt::try_lock_exclusive) => {
            Err(TemporaryError::InUse(path.to_owned()))
        }
        // Only the companions are removed: another program may be creating `path` at this moment.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            remove_existing(names::sqlite_companions(path))
        }
        _ => remove_existing(names::with_companions(path)),
    }
}

/// Tries `lock`, and returns whether another program's lock is in its way.
fn is_held(file: &File, lock: fn(&File) -> io::Result<()>) -> bool {
    !attributes_and_quota::is_on_network_fs(file)
        && lock(file).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn remove_existing(paths: impl IntoIterator<Item = PathBuf>) -> Result<(), TemporaryError> {
    for path in paths.into_iter().filter(|it| durable::metadata(it).is_ok()) {
        durable::remove(&path).map_err(TemporaryError::Failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_that_another_run_is_making_is_not_taken_for_a_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("state-machine.db");
        let first = TemporaryFile::create(&target).unwrap();
        let second = TemporaryFile::create(&target);
        assert!(matches!(second, Err(TemporaryError::InUse(_))));
        first.lock_and_check_name().unwrap();
    }
}
