//! A file that is being made. It has a reserved name until it is complete. If it is not published,
//! it is removed together with its SQLite companions.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::preflight::{self, Problem};
use crate::format::Kind;
use crate::fs::durable::{self, DurableError};
use crate::fs::{attributes_and_quota, names};
use crate::migration::MigrationError;
use crate::migration::original_file::Original;
use crate::statefile::reader::{Source, SourceError};

/// A file that is not published yet.
pub(crate) struct Temporary {
    path: PathBuf,
    /// Held open: it holds the lock, and identifies the inode that is to be published.
    file: File,
    published: bool,
}

impl Temporary {
    /// Makes an empty file beside `target`. First removes the leftovers of a killed run. Fails if
    /// another run still holds the lock on its file.
    pub(crate) fn create(target: &Path) -> Result<Self, MigrationError> {
        let path = names::temporary(target);
        if let Ok(existing) = durable::open_to_write(&path) {
            lock(&existing, &path)?;
        }
        remove_with_companions(&path)?;
        let file = match durable::create_new(&path) {
            Err(error) if error.io().kind() == ErrorKind::AlreadyExists => {
                return Err(name_in_use(path));
            }
            created => created?,
        };
        let temporary = Self {
            path,
            file,
            published: false,
        };
        temporary.lock()?;
        Ok(temporary)
    }

    /// As [`create`](Self::create), for a copy of `source`.
    ///
    /// If root converts a node's data, the copy must belong to the node's user. Usually that user
    /// owns the directory, and `create` has already given the copy to the directory's owner. If
    /// root owns the directory and `source` is in the same directory, the copy gets the owner of
    /// `source`.
    pub(crate) fn for_copy_of(source: &Source, target: &Path) -> Result<Self, MigrationError> {
        let copy = Self::create(target)?;
        if copy.file.metadata().is_ok_and(|file| file.uid() == 0)
            && durable::is_same_dir(durable::parent(source.path()), durable::parent(&copy.path))
            && let Ok(owner) = source.file().metadata()
        {
            let _ = std::os::unix::fs::fchown(&copy.file, Some(owner.uid()), Some(owner.gid()));
        }
        Ok(copy)
    }

    /// Locks the file, so that other tools do not treat it as a leftover. Call this again after
    /// redb had the file open: redb takes the same lock and releases it.
    pub(crate) fn lock(&self) -> Result<(), MigrationError> {
        lock(&self.file, &self.path)
    }

    /// The reserved name.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Renames the file, whose content must be durable. It replaces `original`, if that is given.
    /// Otherwise it gets the name `target`, which must not exist. The rename is durable after
    /// [`durable::fsync_parent`].
    pub(crate) fn publish(
        &mut self,
        target: &Path,
        original: Option<&Original>,
    ) -> Result<(), MigrationError> {
        if !self.is_at_its_path() {
            // Another process removed the file, and may be making a new one.
            return Err(name_in_use(self.path.clone()));
        }
        let kind = Kind::of(&self.file).map_err(SourceError::read(&self.path))?;
        // The preflight checked this too, but a companion file may have appeared since then.
        if kind == Kind::Sqlite
            && let Some(path) = preflight::stray_companion(target)
        {
            return Err(MigrationError::InTheWay(Problem::InTheWay(path)));
        }
        match original {
            Some(original) => original.replace_with(&self.path)?,
            None => durable::rename_new(&self.path, target)?,
        }
        self.published = true;
        Ok(())
    }

    fn is_at_its_path(&self) -> bool {
        durable::is_name_of(&self.path, &self.file).unwrap_or(false)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.published && self.is_at_its_path() {
            // A leftover that cannot be removed now is removed by the next run.
            let _ = remove_with_companions(&self.path);
        }
    }
}

/// The error for a reserved name `path` that is in use: by a file that another tool is making, or
/// by something that only a person can have put there, such as a link.
fn name_in_use(path: PathBuf) -> MigrationError {
    MigrationError::Source(match durable::require_file(&path) {
        Err(source) if source.kind() == ErrorKind::PermissionDenied => {
            SourceError::Read { path, source }
        }
        _ => SourceError::InUse(path),
    })
}

fn lock(file: &File, path: &Path) -> Result<(), MigrationError> {
    if attributes_and_quota::is_on_network_fs(file) {
        // On a network file system, this lock would block SQLite's own locks. So take none:
        // `publish` checks that no other process has replaced the file.
        return Ok(());
    }
    match fs2::FileExt::try_lock_exclusive(file) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            Err(MigrationError::Source(SourceError::InUse(path.to_owned())))
        }
        // Other errors are ignored: not every file system has locks.
        _ => Ok(()),
    }
}

fn remove_with_companions(path: &Path) -> Result<(), DurableError> {
    for path in names::with_companions(path) {
        durable::remove(&path)?;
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
        let first = Temporary::create(&target).unwrap();
        let error = Temporary::create(&target).err().unwrap();
        assert!(
            matches!(error, MigrationError::Source(SourceError::InUse(_))),
            "{error}"
        );
        assert!(first.is_at_its_path());
    }
}
