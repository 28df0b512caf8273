//! The commit point: a copy gets its name, and the backup of its source becomes permanent.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use super::backup::Backup;
use super::checks::{self, Problem};
use super::source_file::SourceFile;
use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::migration::progress::{Control, MigrationEvent};
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use aspen_base::fs::durable;
use aspen_base::fs::temporary_file::TemporaryFile;
use aspen_base::os::seccomp;

/// Makes the empty file for a copy of `source`.
///
/// If root converts a node's data, the copy must belong to the node's user. Usually that user owns
/// the directory, and so every new file. If root owns the directory and `source` is in it, the copy
/// gets the owner of `source`.
pub(crate) fn file_for_copy(
    source: &Source,
    target: &Path,
) -> Result<TemporaryFile, MigrationError> {
    let copy = TemporaryFile::create(target)?;
    if copy.file.metadata().is_ok_and(|file| file.uid() == 0)
        && durable::is_same_dir(durable::parent(source.path()), durable::parent(&copy.path))
        && let Ok(owner) = source.file().metadata()
    {
        let _ = seccomp::fchown(&copy.file, owner.uid(), owner.gid());
    }
    Ok(copy)
}

/// Renames `copy` to `target`. The copy's content must be durable already. If `original` is given, the
/// copy replaces that file; otherwise `target` must not exist. The rename is durable after
/// [`durable::fsync_parent`].
pub(crate) fn rename_into_place(
    copy: &TemporaryFile,
    target: &Path,
    original: Option<&SourceFile>,
) -> Result<(), MigrationError> {
    copy.lock_and_check_name()?;
    // `checks::check` looked for this too, but a companion file may have appeared since then.
    if FileKind::of(&copy.file).map_err(SourceError::read(&copy.path))? == FileKind::Sqlite
        && let Some(path) = checks::stray_companion(target)
    {
        return Err(MigrationError::InTheWay(Problem::InTheWay(path)));
    }
    match original {
        Some(original) => original.replace_with(&copy.path),
        None => Ok(durable::rename_new(&copy.path, target)?),
    }
}

/// What publishing a copy does if its target exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    /// The target stays, and the copy is not published.
    Fail,
    /// The target is the source, and the copy takes its place.
    Replace,
}

/// A complete, durable copy that still has its temporary name, together with its source and the
/// source's backup.
pub(crate) struct Unpublished {
    pub(crate) original: Arc<SourceFile>,
    pub(crate) backup: Option<NewBackup>,
    pub(crate) temporary: TemporaryFile,
}

impl Unpublished {
    /// See [`super::Converted::publish_to`].
    pub(crate) fn publish(
        mut self,
        target: &Path,
        if_exists: IfExists,
        control: &Control<'_>,
    ) -> Result<Option<Backup>, MigrationError> {
        if control.stopped() {
            return Err(MigrationError::Stopped);
        }
        self.check()?;
        let replaced = match if_exists {
            IfExists::Fail => None,
            IfExists::Replace => Some(&*self.original),
        };
        rename_into_place(&self.temporary, target, replaced)?;
        if let Err(error) = durable::fsync_parent(target) {
            if if_exists == IfExists::Fail && self.original.is_at_its_path()? {
                // The source is still there, so the copy can be removed.
                let _ = durable::remove(target);
            }
            return Err(error.into());
        }
        let backup = self.backup.take().map(NewBackup::keep);
        if let Some(Backup { path: backup, .. }) = &backup {
            let source = self.original.path();
            control
                .observer
                .event(&MigrationEvent::BackedUp { source, backup });
        }
        control.observer.event(&MigrationEvent::Published(target));
        Ok(backup)
    }

    /// Fails if the source has changed. A source with a backup is about to be retired, so the
    /// source and its backup must then also still have their names.
    fn check(&self) -> Result<(), MigrationError> {
        match &self.backup {
            None => self.original.check_content(),
            Some(NewBackup { backup, .. }) => {
                backup.require_present()?;
                self.original.require_unchanged()
            }
        }
    }
}

/// A guard that removes the backup if the migration fails, because a full disk may have caused the
/// failure. The backup stays if this run did not make it, or if the source has changed or lost its
/// name.
pub(crate) struct NewBackup {
    pub(super) backup: Backup,
    original: Arc<SourceFile>,
    /// Whether the backup stays when the guard is dropped.
    kept: bool,
}

impl NewBackup {
    pub(crate) fn new(backup: Backup, original: &Arc<SourceFile>, control: &Control<'_>) -> Self {
        control.observer.event(&MigrationEvent::BackupMade {
            source: original.path(),
            backup: &backup.path,
        });
        Self {
            kept: !backup.new,
            backup,
            original: Arc::clone(original),
        }
    }

    fn keep(mut self) -> Backup {
        self.kept = true;
        self.backup.clone()
    }
}

impl Drop for NewBackup {
    fn drop(&mut self) {
        if !self.kept && self.backup.is_redundant(&self.original) {
            let _ = self.backup.discard();
        }
    }
}
