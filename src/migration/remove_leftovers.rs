//! What an interrupted run left under the names that only Aspen uses.

use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::MigrationError;
use super::backup;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};

/// Gives the state machine in redb its name back, if a run died while it took it
/// out of the way: only then is it known which file that was.
///
/// # Errors
/// When the file system refuses.
pub(super) fn put_back(dir: &DataDir) -> Result<(), MigrationError> {
    let (path, retired) = (dir.redb(), names::retired(&dir.redb()));
    // A link is no source: it stays, and the start says so if that is in the way.
    if !durable::metadata(&retired).is_ok_and(|about| about.is_file()) {
        return Ok(());
    }
    match durable::exists(&path) {
        // There is another by now: this one is kept beside it.
        true => durable::rename_new(&retired, &free_name(&path))?,
        false => durable::rename_new(&retired, &path)?,
    }
    Ok(durable::fsync_parent(&path)?)
}

/// Removes half-made files.
///
/// # Errors
/// When the file system refuses.
pub(super) fn remove(dir: &DataDir, leftovers: &[PathBuf]) -> Result<(), MigrationError> {
    for path in leftovers {
        let of = [dir.redb(), dir.raft_log()];
        let of = of.into_iter().find(|of| names::temporary(of) == *path);
        match of.filter(|of| backup::was_displaced(of, path)) {
            Some(of) => durable::rename_new(path, &free_name(&of))?,
            None => {
                leave_private(path);
                durable::remove(path)?;
            }
        }
    }
    if let Some(path) = leftovers.first() {
        durable::fsync_parent(path)?;
    }
    Ok(())
}

fn free_name(path: &Path) -> PathBuf {
    backup::free_name(path, OffsetDateTime::now_utc())
}

/// A legacy source that had given its name to its copy, and died with a second name: that is its
/// backup's, which nobody else is to read. The second name of any other file is the operator's.
fn leave_private(path: &Path) {
    if let Some((held, identity)) = backup::identify_redb(path)
        && identity.is_legacy()
        && held.names().is_ok_and(|names| names > 1)
    {
        let _ = held.keep_private(path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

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
