//! Guards the file that is migrated against other programs. The file that was first examined is held open
//! until it is retired, even if another file has taken its name by then.
//!
//! Other programs ignore our locks: an operator may rename a newer file over the source, or copy
//! one into it, during the migration. A file other than the examined one is never removed, replaced
//! or permanently renamed. If such a change is found before the commit point, the migration fails.
//! If it is found later, the next start finds two state machines and decides what to do.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::datafile::reader::{Identity, Source};
use crate::migration::MigrationError;
use crate::redb::header::{Header, HeaderError};
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::names;
use aspen_base::fs::same_file::ExaminedFile;

/// A source, identified by its open file and its fingerprint, not only by its path.
#[derive(Debug)]
pub(crate) struct SourceFile {
    path: PathBuf,
    handle: ExaminedFile,
    kind: FileKind,
    fingerprint: String,
}

impl SourceFile {
    /// The file that `source` reads.
    pub(crate) fn of(source: &Source) -> Result<Self, SourceError> {
        let file = source.file().try_clone();
        Self::new(source.path(), file, source.identity())
    }

    /// Wraps the file that was opened as `path` and identified as `identity`.
    pub(crate) fn new(
        path: &Path,
        file: io::Result<std::fs::File>,
        identity: &Identity,
    ) -> Result<Self, SourceError> {
        let handle = file
            .and_then(ExaminedFile::new)
            .map_err(SourceError::read(path))?;
        Ok(Self {
            path: path.to_owned(),
            handle,
            kind: identity.kind,
            fingerprint: identity.fingerprint.clone(),
        })
    }

    /// The file's path when it was examined.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The file.
    pub(crate) fn handle(&self) -> &ExaminedFile {
        &self.handle
    }

    /// The fingerprint that the file had when it was examined.
    pub(crate) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Whether the path at which the file was examined still names this file.
    pub(crate) fn is_at_its_path(&self) -> Result<bool, SourceError> {
        let found = self.handle.is_at(&self.path);
        found.map_err(SourceError::read(&self.path))
    }

    /// Fails if the content has changed since it was examined, or the disk cannot read it. A SQLite file
    /// is not compared: SQLite's own locks protect it, and its WAL may be checkpointed meanwhile.
    pub(crate) fn check_content(&self) -> Result<(), MigrationError> {
        if self.kind == FileKind::Sqlite {
            // A SQLite source reports unreadable pages as corrupt. Read one byte to get the disk's own
            // error.
            let read = self.handle.file().read_at(&mut [0], 0);
            read.map_err(SourceError::read(&self.path))?;
            return Ok(());
        }
        let unchanged = self.handle.is_unchanged();
        if !unchanged.map_err(SourceError::read(&self.path))? {
            return Err(self.replaced());
        }
        match Header::read(self.handle.file()) {
            Ok(header) if header.fingerprint() == self.fingerprint => Ok(()),
            // A failed read says nothing about the content.
            Err(HeaderError::Read(error)) => Err(SourceError::read(&self.path)(error).into()),
            _ => Err(self.replaced()),
        }
    }

    /// Fails if its path no longer names this file, or its content has changed.
    pub(crate) fn require_unchanged(&self) -> Result<(), MigrationError> {
        if self.is_at_its_path()? {
            self.check_content()
        } else {
            Err(self.replaced())
        }
    }

    /// Returns [`MigrationError::Replaced`] instead of `error` if another program wrote to the
    /// file, because that write probably caused `error`. With `will_be_retired`, the same applies
    /// when the file has lost its name. If this check itself fails, its error is returned. A stop
    /// request is always returned unchanged.
    pub(crate) fn explain(&self, error: MigrationError, will_be_retired: bool) -> MigrationError {
        let checked = if will_be_retired {
            self.require_unchanged()
        } else {
            self.check_content()
        };
        match checked {
            Err(cause) if !error.is_stop() => cause,
            _ => error,
        }
    }

    fn replaced(&self) -> MigrationError {
        MigrationError::Replaced(self.path.clone())
    }

    /// Replaces this file by the file at `new`. The two files exchange their names, and then this file,
    /// which has the name `new` by then, is removed.
    pub(crate) fn replace_with(&self, new: &Path) -> Result<(), MigrationError> {
        if !self.handle.replace(&self.path, new)? {
            return Err(self.replaced());
        }
        // If the removal fails, the next start removes the leftover.
        let _ = self.remove(new);
        Ok(())
    }

    /// Retires the source once its copy is published. If there is a `backup`, the source is
    /// removed; otherwise it is renamed to the backup path that `backup_name` returns. Returns the
    /// path of the backup.
    ///
    /// # Errors
    /// When another file has the source's name (that file keeps the name), the source's content has
    /// changed (the source gets its name back), or the file system refuses.
    pub(crate) fn retire(
        &self,
        backup: Option<&Path>,
        backup_name: impl FnOnce() -> PathBuf,
    ) -> Result<PathBuf, MigrationError> {
        let retired = names::retired(&self.path);
        match (self.handle.rename(&self.path, &retired), backup) {
            (Ok(true), _) => {}
            (Ok(false), _) => return Err(self.replaced()),
            // Another program has removed the source, so nothing is left to do.
            (Err(error), Some(backup)) if error.io().kind() == io::ErrorKind::NotFound => {
                return Ok(backup.to_owned());
            }
            (Err(error), _) => return Err(error.into()),
        }
        if let Err(changed) = self.check_content() {
            durable::rename_new(&retired, &self.path)?;
            return Err(changed);
        }
        let backup_path = match backup {
            Some(backup) => {
                self.remove(&retired)?;
                backup.to_owned()
            }
            None => {
                let path = backup_name();
                // This fails for a file of another user, which then keeps its mode.
                let _ = self.handle.keep_private(&retired);
                durable::rename_new(&retired, &path)?;
                path
            }
        };
        durable::fsync_parent(&self.path)?;
        Ok(backup_path)
    }

    /// Removes `name`, a name of this file. If the file has another hard link, that link may be its
    /// backup, so the file is first made private: legacy nodes make their files world-readable.
    fn remove(&self, name: &Path) -> Result<(), DurableError> {
        // On a file system that cannot exchange two names, `name` is gone already.
        let links_to_remove = u64::from(durable::exists(name));
        if self
            .handle
            .link_count()
            .is_ok_and(|links| links > links_to_remove)
        {
            let _ = self.handle.keep_private(name);
        }
        durable::remove(name).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::datafile::reader::identify;

    #[test]
    fn an_error_is_returned_unchanged_unless_the_source_was_modified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("source");
        drop(redb::Database::create(&path).unwrap());
        let (file, identity) = identify(&path).unwrap();
        let original = SourceFile::new(&path, Ok(file), &identity).unwrap();
        let error = || MigrationError::Source(SourceError::Missing("other".into()));
        let explained = |error| original.explain(error, false);
        assert!(matches!(explained(error()), MigrationError::Source(_)));
        std::fs::write(&path, "of somebody else").unwrap();
        assert!(matches!(explained(error()), MigrationError::Replaced(_)));
        // A requested stop is still reported as a stop.
        let stopped = explained(MigrationError::Stopped);
        assert!(matches!(stopped, MigrationError::Stopped));
    }

    #[test]
    fn a_source_that_cannot_be_renamed_is_not_retired_and_one_that_is_gone_is() {
        let dir = tempfile::tempdir().unwrap();
        let [path, backup] = ["source", "backup"].map(|name| dir.path().join(name));
        drop(redb::Database::create(&path).unwrap());
        let (file, identity) = identify(&path).unwrap();
        let original = SourceFile::new(&path, Ok(file), &identity).unwrap();
        let retire = || original.retire(Some(&backup), PathBuf::new);
        std::fs::create_dir(names::retired(&path)).unwrap();
        assert!(retire().is_err() && path.exists());
        std::fs::remove_dir(names::retired(&path)).unwrap();
        std::fs::rename(&path, &backup).unwrap();
        assert_eq!(retire().unwrap(), backup);
    }
}
