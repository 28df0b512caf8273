//! How long backups of a source are kept, and which ones are removed.
//!
//! The age of a backup comes from the wall clock, so a wrong clock can make a backup look old enough to
//! remove.

use std::path::{Path, PathBuf};

use time::{Duration, OffsetDateTime};

use super::{identify_redb, list};
use crate::migration::error::step::BackupError;
use aspen_base::fs::durable;

/// A backup is kept at least this long after the time stamp in its name. The operators' migration guide
/// advises 7 days. One day is added because time stamps are read as UTC, while manual backups are named
/// in local time.
pub(crate) const KEEP_AT_LEAST: Duration = Duration::days(8);

/// Removes all but the `keep` newest backups of `source`, and calls `on_removed` after each
/// removal. Never removes:
///
/// - a backup that is younger than [`KEEP_AT_LEAST`] at `now`;
/// - a backup of the source that was migrated last, whose fingerprint is `current`, however old
///   the time stamp in its name is;
/// - a file that is not a redb file.
///
/// # Errors
/// When the directory cannot be read or synced, or a file cannot be removed. Some backups may have
/// been removed by then.
pub(crate) fn prune(
    source: &Path,
    keep: u32,
    current: &str,
    now: OffsetDateTime,
    mut on_removed: impl FnMut(PathBuf),
) -> Result<(), BackupError> {
    let keep = usize::try_from(keep).unwrap_or(usize::MAX);
    let mut backups = list(source)?;
    backups.retain(|(_, path)| identify_redb(path).is_some());
    let mut has_removed = false;
    for (at, path) in backups.into_iter().skip(keep) {
        let old = now - at >= KEEP_AT_LEAST;
        if old && identify_redb(&path).is_some_and(|(_, found)| found.fingerprint != current) {
            durable::remove(&path)?;
            has_removed = true;
            on_removed(path);
        }
    }
    if has_removed {
        durable::fsync_parent(source)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::datafile::reader::identify;
    use time::macros::datetime;

    /// Makes a redb file that holds `value`, and returns its fingerprint.
    fn write(path: &Path, value: &str) -> String {
        let database = redb::Database::create(path).unwrap();
        let write = database.begin_write().unwrap();
        let table = redb::TableDefinition::<&str, &str>::new("table");
        let mut table = write.open_table(table).unwrap();
        table.insert("key", value).unwrap();
        drop(table);
        write.commit().unwrap();
        drop(database);
        identify(path).unwrap().1.fingerprint
    }

    #[test]
    fn pruning_removes_only_old_surplus_backups() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let backup = |stamp| path(&format!("state-machine.redb.backup-{stamp}"));
        for stamp in ["20260101-000000", "20260201-000000", "20260301-000000"] {
            write(&backup(stamp), stamp);
        }
        write(&backup("20260310-120000"), "young");
        let current = write(&backup("19700101-000005"), "current");
        for no_backup in ["manual", "20261399-000000", "20250101-000000"] {
            std::fs::write(backup(no_backup), "SQLite format 3\0").unwrap();
        }
        std::os::unix::fs::symlink(backup("manual"), backup("20240101-000000")).unwrap();
        write(&path("other.redb.backup-20200101-000000"), "another's");

        let source = path("state-machine.redb");
        let pruned = |keep, now| {
            let mut removed = Vec::new();
            prune(&source, keep, &current, now, |path| removed.push(path)).unwrap();
            removed
        };
        let removed = pruned(2, datetime!(2026-03-10 12:00 UTC));
        assert_eq!(
            removed,
            [backup("20260201-000000"), backup("20260101-000000")]
        );
        let earlier = datetime!(2026-03-05 12:00 UTC);
        assert!(pruned(1, earlier).is_empty());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 8);
    }

    /// Regression: after an error, the backups that were already removed were not reported.
    #[test]
    fn a_removed_backup_is_reported_even_if_pruning_then_fails() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        std::fs::create_dir(&dir).unwrap();
        let backup = dir.join("state-machine.redb.backup-20260101-000000");
        write(&backup, "old");

        let source = dir.join("state-machine.redb");
        let now = datetime!(2026-03-10 12:00 UTC);
        let mut removed = Vec::new();
        let result = prune(&source, 0, "another fingerprint", now, |path| {
            removed.push(path);
            // This makes the sync of the directory fail.
            std::fs::remove_dir(&dir).unwrap();
        });
        assert!(result.is_err());
        assert_eq!(removed, [backup]);
    }
}
