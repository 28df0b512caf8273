//! The file below every database that redb 5 opens for Aspen. It keeps the legacy program out.
//!
//! redb 5 locks byte ranges, and the legacy program respects only `flock`. On a local file system the
//! two kinds of locks do not see each other, so this backend holds both while redb has the file open.
//! Aspen's own readers ask for `flock` too (`datafile::reader::lock`).
//!
//! redb tests for `flock` before its first range by taking and releasing it, which would also release
//! a lock that this open file held before. So `flock` is taken with the range that redb locks last: the
//! one at the start of the file. Where `flock` is itself a lock on all bytes, as on some network file
//! systems, the ranges are enough, and `flock` would conflict with them.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::{Bound, RangeBounds as _};
use std::sync::OnceLock;

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

/// One of the bytes that redb leaves to its backends, so no range of any process covers it.
const SPARE_BYTE: Bound<u64> = Bound::Included((1 << 62) + 896);

/// redb's backend for a file, with `flock` added to its exclusive lock.
#[derive(Debug)]
pub struct LockedFile {
    file: FileBackend,
    /// The same open file, for `flock`.
    whole: File,
    /// Found out before the first range is locked.
    needs_flock: OnceLock<bool>,
}

impl LockedFile {
    /// Locks nothing yet: redb does that when it opens the database.
    ///
    /// # Errors
    /// When the process has no free descriptor.
    pub fn new(file: File) -> io::Result<Self> {
        Ok(Self {
            whole: file.try_clone()?,
            file: FileBackend::new(file),
            needs_flock: OnceLock::new(),
        })
    }

    /// Whether this file system keeps `flock` apart from the locks of ranges.
    fn has_separate_flock(&self) -> bool {
        match self.whole.try_lock() {
            Ok(()) => {
                let is_covered = self.file.query_lock_range(SPARE_BYTE, SPARE_BYTE);
                let _ = self.whole.unlock();
                matches!(is_covered, Ok(false))
            }
            Err(TryLockError::WouldBlock) => true,
            Err(TryLockError::Error(_)) => false,
        }
    }
}

impl StorageBackend for LockedFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        StorageBackend::sync_data(&self.file)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.file.write(offset, data)
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        let needs_flock = *self.needs_flock.get_or_init(|| self.has_separate_flock());
        let is_locked = self.file.try_lock_range(start, end)?;
        if !is_locked || !needs_flock || !(start, end).contains(&0) {
            return Ok(is_locked);
        }
        match self.whole.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => self.file.unlock_range(start, end).map(|()| false),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    /// A reader that outlives the database keeps this backend, so dropping it would unlock too late.
    fn close(&self) -> Result<(), BackendError> {
        self.file.close()?;
        if self.needs_flock.get() == Some(&true) {
            self.whole.unlock()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;
    use std::path::Path;

    use super::*;

    fn open(path: &Path) -> Result<redb::Database, redb::DatabaseError> {
        let file = File::options().read(true).write(true).open(path).unwrap();
        redb::Builder::new().create_with_backend(LockedFile::new(file).unwrap())
    }

    #[test]
    fn the_legacy_program_is_kept_out_until_the_database_is_closed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let database = open(file.path()).unwrap();
        let legacy = redb2::Database::open(file.path());
        assert_matches!(legacy, Err(redb2::DatabaseError::DatabaseAlreadyOpen));
        assert_matches!(
            open(file.path()),
            Err(redb::DatabaseError::DatabaseAlreadyOpen)
        );
        // The refused attempts have released nothing.
        assert_matches!(
            file.as_file().try_lock_shared(),
            Err(TryLockError::WouldBlock)
        );
        database.close().unwrap();
        file.as_file().try_lock().unwrap();
    }

    #[test]
    fn a_reader_keeps_the_database_from_being_opened_until_it_is_done() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().try_lock_shared().unwrap();
        assert_matches!(
            open(file.path()),
            Err(redb::DatabaseError::DatabaseAlreadyOpen)
        );
        file.as_file().unlock().unwrap();
        open(file.path()).unwrap();
    }
}
