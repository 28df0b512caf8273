//! The backups in a data directory that a repair can use: the source of a migration, and a SQLite
//! database from before it got page checksums.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::{free_name, list};
use crate::datafile::reader::Source;
use crate::fs::durable::{self, DurableError};
use crate::fs::names::{self, DataDir};
use crate::migration::history;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::sqlite::vfs::page_checksum;

/// A backup in the data directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalBackup {
    /// The index of its last entry.
    pub(crate) applied: u64,
    pub(crate) path: PathBuf,
}

/// The backup in `dir` that has the most entries.
pub(crate) fn newest(dir: &DataDir) -> Option<LocalBackup> {
    let of_migration = history::last_backup(dir);
    let of_migration = of_migration.map(|(applied, path)| LocalBackup { applied, path });
    of_migration.max(newest_database(dir))
}

fn newest_database(dir: &DataDir) -> Option<LocalBackup> {
    let (_, path) = list(&dir.sqlite()).ok()?.into_iter().next()?;
    // Closing a second name of the database would drop the locks that this process has on it.
    let inode = |path: &Path| durable::metadata(path).ok().map(|it| it.ino());
    if inode(&path) == inode(&dir.sqlite()) {
        return None;
    }
    let source = Source::peek(&path, FileRole::StateMachine).ok()?;
    let applied = source.metadata_without_ttls().ok()?.last_applied?.index;
    Some(LocalBackup { applied, path })
}

/// Ends an exchange that was to add page checksums, however far it has come. If the former database is at
/// [`DataDir::exchange_path`], it becomes a backup, whose name is returned. Anything else there is a copy,
/// and is removed. `is_exchanged` says whether the state machine has page checksums.
pub(crate) fn keep_former_database(
    dir: &DataDir,
    is_exchanged: bool,
) -> Result<Option<PathBuf>, DurableError> {
    let path = dir.exchange_path();
    if is_exchanged && lacks_page_checksums(&path) {
        let backup = free_name(&dir.sqlite(), OffsetDateTime::now_utc());
        durable::rename_new(&path, &backup)?;
        durable::fsync_parent(&backup)?;
        return Ok(Some(backup));
    }
    for file in names::with_companions(&path).iter().rev() {
        if durable::exists(file) {
            durable::remove(file)?;
        }
    }
    Ok(None)
}

fn lacks_page_checksums(path: &Path) -> bool {
    let mut header = [0; 100];
    durable::open(path).is_ok_and(|file| {
        FileKind::of(&file).is_ok_and(|kind| kind == FileKind::Sqlite)
            && file.read_exact_at(&mut header, 0).is_ok()
            && !page_checksum::is_kept(&header)
    })
}
