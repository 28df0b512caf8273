//! Locks a source, so that no legacy node or other program writes to the file while it is read.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};

use crate::rows::read_error::SourceError;
use crate::sqlite::read::hot_journal;
use aspen_base::fs::{durable, lock};

/// Where SQLite's locks lie in a database file: one pending, one reserved and 510 shared bytes
/// (<https://sqlite.org/src/file/crates/base/src/os.h>). SQLite always locks all 510 shared bytes at once, to
/// read and to write.
const LOCK_BYTES: (i64, i64) = (0x4000_0000, 512);

/// Takes a shared lock until `file` is closed. This keeps out a legacy node, which needs an exclusive
/// lock.
///
/// # Errors
/// When another process holds an exclusive lock on the source, or the lock cannot be taken.
pub(crate) fn lock_shared(path: &Path, file: &File) -> Result<(), SourceError> {
    match fs2::FileExt::try_lock_shared(file) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(SourceError::InUse(path.to_owned()))
        }
        Err(source) => Err(SourceError::read(path)(source)),
    }
}

/// Locks a SQLite database until `file` is closed. Fails if another program holds a SQLite lock on it,
/// or if a companion file (such as the write-ahead log) is not a plain file. Also fails if there is a
/// hot rollback journal: SQLite would have to change the database before it could read it.
pub(super) fn lock_sqlite(path: &Path, file: &File) -> Result<(), SourceError> {
    let read = SourceError::read(path);
    if !lock_as_reader(file).map_err(read)? {
        return Err(SourceError::InUse(path.to_owned()));
    }
    require_readable_sqlite(path)
}

/// The checks of [`lock_sqlite`] that concern the database's companions.
pub(super) fn require_readable_sqlite(path: &Path) -> Result<(), SourceError> {
    durable::require_plain_companions(path)
        .map_err(|(path, source)| SourceError::Read { path, source })?;
    match hot_journal(path).map_err(SourceError::read(path))? {
        None => Ok(()),
        Some(journal) => Err(SourceError::HotJournal {
            path: path.to_owned(),
            journal,
        }),
    }
}

/// Takes SQLite's shared lock on the database for as long as `file` is open: other programs cannot
/// write to that file meanwhile. Returns false if another program holds a SQLite lock on it.
///
/// This lock belongs to the descriptor (an OFD lock). SQLite's own locks would not be enough: a
/// process loses them when it closes any descriptor of the file. This function locks only the last
/// shared byte, which is enough to block a writer. It tests the other bytes for locks, to detect
/// other programs. So two of Aspen's readers do not exclude each other.
fn lock_as_reader(file: &File) -> io::Result<bool> {
    let (start, length) = LOCK_BYTES;
    if !lock::lock_range(file, nix::libc::F_RDLCK, (start + length - 1, 1))? {
        return Ok(false);
    }
    let mut others = lock::range(nix::libc::F_WRLCK, (start, length - 1))?;
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut others))?;
    Ok(i32::from(others.l_type) == nix::libc::F_UNLCK)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn two_readers_admit_each_other_and_each_keeps_a_writer_out() {
        let database = tempfile::NamedTempFile::new().unwrap();
        let [one, other, writer] = [(); 3].map(|()| database.reopen().unwrap());
        assert!(lock_as_reader(&one).unwrap());
        assert!(!lock::lock_range(&writer, nix::libc::F_WRLCK, LOCK_BYTES).unwrap());
        assert!(lock_as_reader(&other).unwrap());
        drop(one);
        assert!(!lock::lock_range(&writer, nix::libc::F_WRLCK, LOCK_BYTES).unwrap());
    }
}
