//! Cleans up after an interrupted run: removes its leftovers, and restores a half-retired source.

use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::MigrationError;
use super::convert::backup;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};

/// If a run was killed while it retired the redb state machine, gives that file its original name again.
/// This start can then inspect the file and decide again.
pub(super) fn undo_partial_retire(dir: &DataDir) -> Result<(), MigrationError> {
    let (path, retired) = (dir.redb(), names::retired(&dir.redb()));
    // A symbolic link is not a source: it stays, and the start reports it if it is in the way.
    if !durable::metadata(&retired).is_ok_and(|metadata| metadata.is_file()) {
        return Ok(());
    }
    if durable::exists(&path) {
        // Another file now has the original name. Keep the half-retired source as a backup.
        durable::rename_new(&retired, &free_backup_name(&path))?
    } else {
        durable::rename_new(&retired, &path)?
    }
    Ok(durable::fsync_parent(&path)?)
}

/// Removes `leftovers`. One exception: a leftover that is another program's displaced file (see
/// [`backup::was_displaced`]) is renamed to a backup.
pub(super) fn remove(dir: &DataDir, leftovers: &[PathBuf]) -> Result<(), MigrationError> {
    for path in leftovers {
        let target = [dir.redb(), dir.raft_log()]
            .into_iter()
            .find(|target| names::temporary(target) == *path);
        // A purge copies the Raft log under the same name, and only a legacy log is ever exchanged.
        let is_legacy = || backup::identify_redb(path).is_some_and(|(_, it)| it.is_legacy());
        let target = target.filter(|target| *target == dir.redb() || is_legacy());
        match target.filter(|target| backup::was_displaced(target, path)) {
            Some(target) => durable::rename_new(path, &free_backup_name(&target))?,
            None => {
                make_backup_private(path);
                durable::remove(path)?;
            }
        }
    }
    if let Some(path) = leftovers.first() {
        durable::fsync_parent(path)?;
    }
    Ok(())
}

fn free_backup_name(path: &Path) -> PathBuf {
    backup::free_name(path, OffsetDateTime::now_utc())
}

/// Makes the leftover `path` private if it is a legacy redb file with a second hard link. Such a
/// leftover is a source that was replaced by its copy. The second link is the source's backup,
/// which other users must not read. Any other leftover keeps its mode: if it has a second link, the
/// operator made that link.
fn make_backup_private(path: &Path) {
    if let Some((handle, identity)) = backup::identify_redb(path)
        && identity.is_legacy()
        && handle.link_count().is_ok_and(|links| links > 1)
    {
        let _ = handle.keep_private(path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_copy_that_a_purge_of_the_log_has_left_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::new(root.path());
        let leftover = names::temporary(&dir.raft_log());
        drop(redb::Database::create(dir.raft_log()).unwrap());
        let copy = redb::Database::create(&leftover).unwrap();
        let writing = copy.begin_write().unwrap();
        drop(writing.open_table(redb::TableDefinition::<u64, u64>::new("entries")));
        writing.commit().unwrap();
        drop(copy);
        remove(&dir, &[leftover]).unwrap();
        assert_eq!(durable::list(root.path()).unwrap(), ["raft-log.redb"]);
    }

    #[test]
    fn a_backup_that_a_leftover_is_a_second_name_of_becomes_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let [leftover, backup] = ["leftover", "backup"].map(|name| dir.path().join(name));
        drop(redb2::Database::create(&leftover).unwrap());
        std::fs::set_permissions(&leftover, std::fs::Permissions::from_mode(0o644)).unwrap();
        std::fs::hard_link(&leftover, &backup).unwrap();
        remove(&DataDir::new(dir.path()), &[leftover]).unwrap();
        let mode = backup.metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
