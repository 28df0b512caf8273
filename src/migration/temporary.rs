//! A file that is being made: it has a reserved name until it is complete, and
//! is gone again, with whatever SQLite put beside it, when it is not published.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::MigrationError;
use super::examined_source::Original;
use super::preflight::{self, Problem};
use crate::format::Kind;
use crate::fs::durable::{self, DurableError};
use crate::fs::{names, obstacles};
use crate::statefile::reader::SourceError;

/// A file on its way to a name.
pub(super) struct Temporary {
    path: PathBuf,
    /// Held open: it has the lock, and the inode that shall get the name.
    file: File,
    published: bool,
}

impl Temporary {
    /// Makes an empty file beside `target`. What a killed run left there goes first.
    pub(super) fn create(target: &Path) -> Result<Self, MigrationError> {
        let path = names::temporary(target);
        if let Ok(existing) = durable::open_to_write(&path) {
            lock(&existing, &path)?;
        }
        remove_with_companions(&path)?;
        let file = match durable::create_new(&path) {
            Err(error) if error.io().kind() == ErrorKind::AlreadyExists => return Err(taken(path)),
            created => created?,
        };
        let made = Self {
            path,
            file,
            published: false,
        };
        made.lock()?;
        Ok(made)
    }

    /// Tells other tools that this file is no leftover. Again after redb had
    /// it open, which takes the same lock and gives it back.
    pub(super) fn lock(&self) -> Result<(), MigrationError> {
        lock(&self.file, &self.path)
    }

    /// The reserved name.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The file.
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Root converts a node's data: the copy must belong to the node's user. That is the owner of the
    /// directory, who has it already; where the directory is root's, it is the owner of the `source`
    /// in it. For others than root the call fails, and the files are theirs anyway.
    pub(super) fn give_to_owner_of(&self, path: &Path, source: &File) {
        let is_roots = self.file.metadata().is_ok_and(|about| about.uid() == 0);
        if is_roots
            && durable::is_same_dir(durable::parent(path), durable::parent(&self.path))
            && let Ok(about) = source.metadata()
        {
            let _ = std::os::unix::fs::fchown(&self.file, Some(about.uid()), Some(about.gid()));
        }
    }

    /// Gives the file its name, after its content has been made durable: that of
    /// `examined_source`, or else one that nothing may have. Durable after
    /// [`durable::fsync_parent`].
    pub(super) fn publish(
        &mut self,
        target: &Path,
        original: Option<&Original>,
    ) -> Result<(), MigrationError> {
        if !self.has_its_name() {
            // Somebody removed it, and may be making another.
            return Err(taken(self.path.clone()));
        }
        let kind = Kind::of(&self.file).map_err(|source| SourceError::Read {
            path: self.path.clone(),
            source,
        })?;
        // Looked at last: it may have come while the file was made.
        if kind == Kind::Sqlite
            && let Some(path) = preflight::in_the_way(target)
        {
            return Err(MigrationError::InTheWay(Problem::InTheWay(path)));
        }
        match original {
            Some(original) => original.give_name_to(&self.path)?,
            None => durable::rename_new(&self.path, target)?,
        }
        self.published = true;
        Ok(())
    }

    fn has_its_name(&self) -> bool {
        durable::is_name_of(&self.path, &self.file).unwrap_or(false)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.published && self.has_its_name() {
            // A leftover that cannot be removed now is removed by the next run.
            let _ = remove_with_companions(&self.path);
        }
    }
}

/// The error that something else has the reserved name `path`: a file that another tool is making, or
/// what only a person can have put there, such as a link.
fn taken(path: PathBuf) -> MigrationError {
    MigrationError::Source(match durable::require_file(&path) {
        Err(source) if source.kind() == ErrorKind::PermissionDenied => {
            SourceError::Read { path, source }
        }
        _ => SourceError::InUse(path),
    })
}

fn lock(file: &File, path: &Path) -> Result<(), MigrationError> {
    if obstacles::is_on_network_fs(file) {
        // It would keep SQLite out. `publish` looks whose file it is.
        return Ok(());
    }
    match fs2::FileExt::try_lock_exclusive(file) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            Err(MigrationError::Source(SourceError::InUse(path.to_owned())))
        }
        // Nor does every file system have locks.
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
        assert!(first.has_its_name());
    }
}
