//! Replaces a data file that has another hard link by a copy, before the node writes to the file.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::libc::F_WRLCK;

use super::MigrationError;
use super::convert::backup;
use super::convert::checks::RESERVE_BYTES;
use super::progress::{Control, MigrationEvent};
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::fs::{durable, lock, names};

/// Replaces a hard-linked file by a copy. Otherwise writes would also change the other link, which
/// may be an operator's backup.
pub(super) fn break_hard_link(path: &Path, control: &Control<'_>) -> Result<(), MigrationError> {
    break_hard_link_via(path, &names::temporary(path), 0, control)
}

/// Replaces a hard-linked file by a copy, which is first named `temporary`. Fails and changes
/// nothing if the copy would leave fewer than `extra_bytes` bytes free. A reflink needs no space,
/// so it is always made.
fn break_hard_link_via(
    path: &Path,
    temporary: &Path,
    extra_bytes: u64,
    control: &Control<'_>,
) -> Result<(), MigrationError> {
    let metadata = durable::metadata(path).ok();
    let Some(metadata) = metadata.filter(|file| file.is_file() && file.nlink() > 1) else {
        return Ok(());
    };
    let bytes = backup::allocated_bytes(&metadata);
    let free = durable::free_space(durable::parent(path)).ok().flatten();
    let lacks_space = free.is_some_and(|free| free < bytes + extra_bytes);
    let mut done = 0;
    let result = ExaminedFile::break_hard_link(path, temporary, &mut |more| {
        done += more;
        if control.stopped() {
            return Err(ErrorKind::Interrupted.into());
        }
        // A reflink copies everything in one step, and needs no space.
        if lacks_space && done < metadata.len() {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    });
    match result {
        Ok(true) => Ok(()),
        Ok(false) => Err(MigrationError::Replaced(path.to_owned())),
        Err(_) if control.stopped() => Err(MigrationError::Stopped),
        Err(error) => {
            Err(MigrationError::from(error).normalize(path, metadata.len() + extra_bytes))
        }
    }
}

/// As [`break_hard_link`], for a SQLite database and its write-ahead log. The write-ahead log stays
/// valid, because the copy of the database has the same bytes. Does nothing while another program
/// has the database open: that program would keep using the old file.
///
/// If the disk has no room for a copy, this function only reports that, and the node starts. That
/// is acceptable because the other link is never a backup that Aspen made.
pub(super) fn break_database_hard_links(
    database: &Path,
    control: &Control<'_>,
) -> Result<(), MigrationError> {
    /// The byte range that every open connection locks: <https://sqlite.org/src/file/crates/base/src/os.h>.
    const SHARED: (i64, i64) = (0x4000_0002, 510);
    let Ok(file) = durable::open_to_write(database) else {
        return Ok(());
    };
    if !lock::lock_range(&file, F_WRLCK, SHARED).is_ok_and(|locked| locked) {
        return Ok(());
    }
    let temporary = names::temporary(database);
    let [wal, ..] = names::sqlite_companions(database);
    let [temporary_wal, ..] = names::sqlite_companions(&temporary);
    // Copy the database only if there is room to copy its write-ahead log, too. Otherwise the other
    // links would name an old database and a write-ahead log that the node still changes, and those
    // two files would be unusable together.
    let extra_bytes = RESERVE_BYTES + durable::metadata(&wal).map_or(0, |metadata| metadata.len());
    let result = break_hard_link_via(database, &temporary, extra_bytes, control)
        .and_then(|()| break_hard_link_via(&wal, &temporary_wal, 0, control));
    match result {
        Err(error @ MigrationError::DiskFull { .. }) => {
            let error = &error;
            control
                .observer
                .event(&MigrationEvent::StaysShared { database, error });
            Ok(())
        }
        result => result,
    }
}
