//! Finds the backups in a data directory that a repair can use. There are two kinds: the backup of a
//! migration's source, and the old SQLite database that was kept when page checksums were added.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::{free_name, list};
use crate::datafile::reader::Source;
use crate::migration::history;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::sqlite::vfs::page_checksum;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::names::{self, DataDir};

/// A backup in the data directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalBackup {
    /// The index of the last Raft entry that the backup has applied.
    pub applied: u64,
    pub path: PathBuf,
}

/// The backup in `dir` with the highest applied index.
pub fn newest(dir: &DataDir) -> Option<LocalBackup> {
    let of_migration = history::last_backup(dir);
    let of_migration = of_migration.map(|(applied, path)| LocalBackup { applied, path });
    of_migration.max(newest_database(dir))
}

fn newest_database(dir: &DataDir) -> Option<LocalBackup> {
    let (_, path) = list(&dir.sqlite()).ok()?.into_iter().next()?;
    // Do not open a hard link to the live database: closing it would drop the POSIX locks that this
    // process holds on the database.
    let inode = |path: &Path| durable::metadata(path).ok().map(|it| it.ino());
    if inode(&path) == inode(&dir.sqlite()) {
        return None;
    }
    let source = Source::peek(&path, FileRole::StateMachine).ok()?;
    let applied = source.metadata_without_ttls().ok()?.last_applied?.index;
    Some(LocalBackup { applied, path })
}

/// Cleans up after an attempt to add page checksums, however far the attempt came. It copies the database
/// to [`DataDir::exchange_path`], and then exchanges the names of the two files. `is_exchanged` says
/// whether the state machine has page checksums.
///
/// If the old database is at that path, it is renamed to a backup, and the backup's path is returned. Any
/// other file there is an unused copy, and is removed.
pub fn keep_former_database(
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
