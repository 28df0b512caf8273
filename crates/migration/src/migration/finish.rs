//! The steps after the commit point. Every start runs them again; a step that is already done has
//! no effect. The data is safe by now, so most failures do not stop the node: they are reported
//! prominently, and the next start tries again.

use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::convert::backup::{self, Backup, retention};
use super::convert::source_file::SourceFile;
use super::history::{self, Record};
use super::progress::{Control, MigrationEvent};
use super::{MigrationError, MigrationOptions};
use crate::datafile::reader::{identify, lock_shared};
use crate::sqlite::{self, Access};
use aspen_base::config::rewrite::{
    Migrated, RewriteFailure, RewriteOutcome, names_other_backend, record_migration,
};
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};

/// Retires the source when an earlier start or `aspen-migrate` has already published the copy.
/// Returns the record with the path of the backup.
///
/// An existing backup is compared with the source byte for byte, and its path is recorded before
/// the source is removed. Afterwards only the fingerprint could identify the backup, and a backup
/// that is corrupt in the middle has the same fingerprint.
///
/// # Errors
/// When the source cannot be read, is locked by another process, or is not the file that was
/// migrated; when the directory cannot be read or synced; or when `control` says to stop. If the
/// source cannot be retired, that is only reported: the node does not need the source, and the next
/// start tries again.
pub(super) fn resume_retiring(
    dir: &DataDir,
    mut record: Record,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    let redb = dir.redb();
    let (file, identity) = identify(&redb)?;
    lock_shared(&redb, &file)?;
    let original = SourceFile::new(&redb, Ok(file), &identity)?;
    original.require_unchanged()?;
    if original.fingerprint() != record.source_fingerprint {
        // The file is no longer the one from which the published copy was made.
        return Err(MigrationError::Replaced(redb));
    }
    // The process that renamed the copy may have died before the rename was durable.
    durable::fsync_parent(&redb)?;
    let existing_backup = backup::find(&original, control, &|| control.stopped())?;
    let path = match &existing_backup {
        Some(backup) => backup.path.clone(),
        None => backup::name_for(&redb, record.backup.as_deref(), OffsetDateTime::now_utc()),
    };
    record_backup(&dir.sqlite(), &mut record, path.clone(), control);
    let existing_path = existing_backup.as_ref().and_then(Backup::path_if_present);
    let backup_path = match original.retire(existing_path, || path) {
        Ok(path) => path,
        Err(error @ MigrationError::Replaced(_)) => return Err(error),
        Err(error) => {
            control.observer.event(&MigrationEvent::NotRetired {
                source: &redb,
                error: &error,
            });
            if existing_backup.is_none() {
                // Retiring failed, so the recorded backup may not exist. Remove its path.
                record.backup = None;
                update_record(&dir.sqlite(), &record, control);
            }
            return Ok(record);
        }
    };
    control.observer.event(&MigrationEvent::BackedUp {
        source: &redb,
        backup: &backup_path,
    });
    record_backup(&dir.sqlite(), &mut record, backup_path, control);
    Ok(record)
}

/// Stores `backup` as the path of the source's backup in the record in `database`.
pub(super) fn record_backup(
    database: &Path,
    record: &mut Record,
    backup: PathBuf,
    control: &Control<'_>,
) {
    if record.backup.as_ref() != Some(&backup) {
        record.backup = Some(backup);
        update_record(database, record, control);
    }
}

/// Completes the record, rewrites the configuration, appends the record to the history, and removes
/// old backups.
pub(super) fn rewrite_config_and_history(
    dir: &DataDir,
    mut record: Record,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Record {
    let observer = control.observer;
    // The record lacks the backup if its update failed when the source was retired, for example on
    // a full disk. Find the backup by its fingerprint.
    if record.backup.is_none()
        && let Some(path) = backup::with_fingerprint(&dir.redb(), &record.source_fingerprint)
    {
        record_backup(&dir.sqlite(), &mut record, path, control);
    }
    // A restore from a SQLite file leaves a record, too, but has not changed the backend.
    if record.from == "redb"
        && let Some(file) = &options.config_file
    {
        rewrite_config_once(dir, file, &record, control);
    }
    // A line in the history is never updated. So write it only when the backup's path is known or
    // the source is gone. If retiring failed halfway, the source still exists under another name.
    let source_exists =
        durable::exists(&dir.redb()) || durable::require_file(&names::retired(&dir.redb())).is_ok();
    if (record.backup.is_some() || !source_exists)
        && let Err(error) = history::append_once(&dir.history(), &record)
    {
        observer.event(&MigrationEvent::HistoryFailed(&error));
    }
    prune_backups(&dir.redb(), &record.source_fingerprint, options, control);
    record
}

/// Records the migration in the configuration `file`, but only once. A tool that manages the file would
/// undo the change, and every start would then rewrite the file again.
///
/// The migration's line in the history shows that an earlier start has tried, so the caller must append
/// that line after this call. An attempt is repeated only if it failed and may have left the old backend
/// in the file. The marker `configuration-pending` records such a failure.
fn rewrite_config_once(dir: &DataDir, file: &Path, record: &Record, control: &Control<'_>) {
    let observer = control.observer;
    let pending = dir.path().join(names::CONFIG_PENDING);
    let has_other_backend = || names_other_backend(file, Backend::Sqlite);
    let was_pending = durable::exists(&pending);
    if !history::contains(&dir.history(), record) || was_pending && has_other_backend() {
        match record_migration(file, &config_record(record)) {
            Ok(RewriteOutcome::Unchanged) => {}
            Ok(RewriteOutcome::Written) => observer.event(&MigrationEvent::ConfigRewritten(file)),
            Err(error) if has_other_backend() || is_unreadable(&error.failure) => {
                // If the marker cannot be made, later starts still warn that the file names the wrong
                // backend.
                if !was_pending {
                    let _ = durable::create_new(&pending).map(|_| durable::fsync_parent(&pending));
                }
                return observer.event(&MigrationEvent::ConfigFailed(&error));
            }
            Err(error) => match error.failure {
                // The file names the right backend, and is write-protected on purpose: report nothing.
                RewriteFailure::ReadOnly { .. } | RewriteFailure::Write { .. } => {}
                _ => observer.event(&MigrationEvent::ConfigLacksRecord(&error)),
            },
        }
    }
    if was_pending {
        let _ = durable::remove(&pending).and_then(|_| durable::fsync_parent(&pending));
    }
}

/// Whether `failure` means that the configuration file could not be read, so that its backend is unknown.
fn is_unreadable(failure: &RewriteFailure) -> bool {
    use RewriteFailure::{Find, Parse, Read};
    matches!(failure, Find { .. } | Read { .. } | Parse { .. })
}

/// Removes the surplus backups of `source`. Backups with the fingerprint `current` stay.
pub(super) fn prune_backups(
    source: &Path,
    current: &str,
    options: &MigrationOptions,
    control: &Control<'_>,
) {
    let now = OffsetDateTime::now_utc();
    let observer = control.observer;
    let keep = options.keep_backups;
    let mut removed = Vec::new();
    let result = retention::prune(source, keep, current, now, |path| removed.push(path));
    if !removed.is_empty() {
        observer.event(&MigrationEvent::BackupsRemoved(&removed));
    }
    if let Err(error) = result {
        observer.event(&MigrationEvent::PruneFailed(&error));
    }
}

/// Writes `record` into `database`. A failure is only reported.
fn update_record(database: &Path, record: &Record, control: &Control<'_>) {
    let updated = sqlite::open(database, Access::Write)
        .map_err(MigrationError::from)
        .and_then(|connection| {
            let path = database.to_owned();
            sqlite::migration_record::update(&connection, &record.id, record).map_err(|source| {
                MigrationError::Record {
                    path,
                    source: source.into(),
                }
            })
        });
    if let Err(error) = updated {
        control
            .observer
            .event(&MigrationEvent::RecordFailed(&error));
    }
}

fn config_record(record: &Record) -> Migrated {
    let version = record.program.rsplit(' ').next().unwrap_or_default();
    Migrated {
        from: Backend::Redb,
        to: Backend::Sqlite,
        at: record.completed_at.clone(),
        fingerprint: record.source_fingerprint.clone(),
        keys: record.keys,
        last_applied: record.last_applied.map(|id| id.index),
        backup: record.backup.clone().unwrap_or_default(),
        version: version.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::migration::progress::NoObserver;

    /// Regression: after retiring had failed halfway, the line lacked the backup's path for ever.
    #[test]
    fn the_history_gets_no_line_while_the_source_may_still_become_a_backup() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::new(root.path());
        let options = MigrationOptions::new("test");
        let control = Control::new(&NoObserver);
        let writes_line = || {
            let record = history::sample_record();
            rewrite_config_and_history(&dir, record, &options, &control);
            dir.history().exists()
        };
        for source in [dir.redb(), names::retired(&dir.redb())] {
            std::fs::write(&source, "source").unwrap();
            assert!(!writes_line(), "{source:?}");
            std::fs::remove_file(&source).unwrap();
        }
        assert!(writes_line());
    }
}
