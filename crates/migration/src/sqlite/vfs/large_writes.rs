//! Joins the pages that SQLite appends to a new file into writes of 1 MiB.
//!
//! SQLite writes one page at a time. For such writes the kernel needs four to five times as much processor
//! time, which is up to half of the time of a copy. The joined writes are made on another thread, because
//! SQLite's single thread limits the speed of the copy.
//!
//! Invariants:
//!
//! - Only bytes beyond the end of the file are joined. So the zeros that fill a gap between two
//!   pages never replace data. A write to an earlier page is queued by itself, in order.
//! - SQLite reads what it wrote: the waiting bytes are written before SQLite reads the file.
//! - Nothing waits when [`with_large_writes`] returns. SQLite commits only afterwards, so the
//!   kernel has all data by the time of the commit.

use std::cell::RefCell;
use std::ffi::c_int;
use std::io;
use std::mem::DropGuard;
use std::os::fd::AsRawFd as _;

use rusqlite::ffi;

use super::is_lack_of_space;
use super::queued_writes::QueuedWrites;

/// Bytes that are written at once. A full piece ends at an offset that is a multiple of this size.
const PIECE_BYTES: u64 = 1 << 20;

thread_local! {
    /// `Some` during [`with_large_writes`].
    static TAIL: RefCell<Option<FileTail>> = const { RefCell::new(None) };
}

/// Runs `work`. Meanwhile the pages that SQLite appends are joined into large writes. That applies
/// only to the current thread, and only to the first of Aspen's files that SQLite writes to.
///
/// That file must be a new database without a journal, which nothing else uses, and which is thrown
/// away after an error. `work` must lie within a transaction and must not commit it: a commit asks
/// the kernel for the length of the file.
///
/// # Errors
/// When `work` fails, or a piece cannot be written.
pub fn with_large_writes<T>(work: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    // End the joining also after a panic: the descriptor may soon belong to another file.
    let _end = DropGuard::new((), |()| TAIL.set(None));
    TAIL.set(Some(FileTail::default()));
    let done = work();
    // A failed write takes precedence over the error of `work`. If a read triggered the write,
    // SQLite saw a failed read, and may report a corrupt database.
    if let Some(code) = with_tail(FileTail::finish).flatten() {
        let what = Some("a write at the end of the file failed".to_owned());
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), what));
    }
    done
}

/// Buffers `bytes` for the offset `at` of `file`. Returns false if it does not buffer them: the
/// caller must then write them.
pub(super) fn append(file: c_int, bytes: &[u8], at: u64) -> io::Result<bool> {
    with_tail(|tail| tail.append(file, bytes, at)).unwrap_or(Ok(false))
}

/// Makes sure that the kernel has all bytes of `file` before the offset `end`.
pub(super) fn flush_before(file: c_int, end: u64) -> io::Result<()> {
    with_tail(|tail| tail.flush_before(file, end)).unwrap_or(Ok(()))
}

/// Whether a write has arrived during this [`with_large_writes`].
#[cfg(test)]
pub(super) fn has_file() -> bool {
    with_tail(|tail| tail.writes.is_some()) == Some(true)
}

fn with_tail<T>(work: impl FnOnce(&mut FileTail) -> T) -> Option<T> {
    TAIL.with_borrow_mut(|tail| tail.as_mut().map(work))
}

/// The end of a growing file, which is not written yet.
#[derive(Default)]
struct FileTail {
    /// The queue of writes to the file; `None` before the first write.
    writes: Option<QueuedWrites>,
    /// The length of the file with the queued writes, and so the offset of `bytes`.
    start: u64,
    bytes: Vec<u8>,
    /// SQLite's code for the first write that failed.
    failure: Option<c_int>,
}

impl FileTail {
    fn append(&mut self, file: c_int, bytes: &[u8], at: u64) -> io::Result<bool> {
        if self.writes.is_none() {
            // SAFETY: SQLite keeps the file open during its transaction, which outlasts this tail.
            let writes = unsafe { QueuedWrites::new(file) };
            self.start = writes.file().metadata()?.len();
            self.writes = Some(writes);
        }
        if !self.belongs_to(file) {
            return Ok(false);
        }
        while at / PIECE_BYTES > self.start / PIECE_BYTES {
            self.extend_to((self.start + 1).next_multiple_of(PIECE_BYTES))?;
            self.queue_piece()?;
        }
        let end = at + bytes.len() as u64;
        if at < self.start {
            if end > self.start {
                self.queue_piece()?;
                self.start = self.start.max(end);
            }
            self.with_writes(|writes| writes.push(at, bytes.to_vec()))?;
            return Ok(true);
        }
        let length = self.extend_to(end)?;
        self.bytes[length - bytes.len()..length].copy_from_slice(bytes);
        Ok(true)
    }

    /// Adds zeros until the waiting bytes reach the file's offset `end`. Returns the index in
    /// `self.bytes` that corresponds to `end`.
    fn extend_to(&mut self, end: u64) -> io::Result<usize> {
        let length = usize::try_from(end - self.start).map_err(io::Error::other)?;
        self.bytes.resize(length.max(self.bytes.len()), 0);
        Ok(length)
    }

    fn belongs_to(&self, file: c_int) -> bool {
        let own = self.writes.as_ref().map(QueuedWrites::file);
        own.is_some_and(|own| own.as_raw_fd() == file)
    }

    fn flush_before(&mut self, file: c_int, end: u64) -> io::Result<()> {
        if !self.belongs_to(file) {
            return Ok(());
        }
        if end > self.start {
            self.queue_piece()?;
        }
        self.with_writes(QueuedWrites::wait)
    }

    fn queue_piece(&mut self) -> io::Result<()> {
        let at = self.start;
        let next = Vec::with_capacity(self.bytes.len());
        let piece = std::mem::replace(&mut self.bytes, next);
        self.start += piece.len() as u64;
        self.with_writes(|writes| writes.push(at, piece))
    }

    /// Does `work`, and remembers its failure.
    fn with_writes(
        &mut self,
        work: impl FnOnce(&mut QueuedWrites) -> io::Result<()>,
    ) -> io::Result<()> {
        let done = self.writes.as_mut().map_or(Ok(()), work);
        if let Err(error) = &done {
            let code = if is_lack_of_space(error) {
                ffi::SQLITE_FULL
            } else {
                ffi::SQLITE_IOERR_WRITE
            };
            self.failure.get_or_insert(code);
        }
        done
    }

    /// Writes the waiting bytes. Returns SQLite's code for the first write that failed, if any did.
    fn finish(&mut self) -> Option<c_int> {
        let _ = self.queue_piece();
        let _ = self.with_writes(QueuedWrites::wait);
        self.failure
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use proptest::prelude::*;

    use super::*;
    use crate::sqlite;

    proptest! {
        #![proptest_config(common::seed::cases(50))]

        /// Each step is a read or a write, with its offset and length in units of 64 KiB.
        #[test]
        fn a_file_has_the_same_bytes_as_if_each_write_had_gone_directly_to_it(
            before in 0..20_usize,
            steps in prop::collection::vec((prop::bool::weighted(0.2), 0..50_usize, 1..4_usize), 1..40),
        ) {
            const UNIT: usize = 64 << 10;
            let (file, mut model) = (tempfile::tempfile().unwrap(), vec![255; before * UNIT]);
            file.write_all_at(&model, 0).unwrap();
            let (descriptor, mut tail) = (file.as_raw_fd(), FileTail::default());
            for (n, (is_read, at, length)) in steps.into_iter().enumerate() {
                let (at, end) = (at * UNIT, (at + length) * UNIT);
                let mut bytes = vec![n as u8 + 1; end - at];
                if !is_read {
                    model.resize(model.len().max(end), 0);
                    model[at..end].copy_from_slice(&bytes);
                    prop_assert!(tail.append(descriptor, &bytes, at as u64).unwrap());
                } else if end <= model.len() {
                    tail.flush_before(descriptor, end as u64).unwrap();
                    file.read_exact_at(&mut bytes, at as u64).unwrap();
                    prop_assert!(bytes == model[at..end], "step {n}");
                }
            }
            prop_assert_eq!(tail.finish(), None);
            let mut found = Vec::new();
            io::Read::read_to_end(&mut &file, &mut found).unwrap();
            prop_assert!(found == model);
        }
    }

    /// Rows in random order and a small cache make SQLite read and change pages that it has
    /// written. It reads in large pieces, as it does for a snapshot.
    #[test]
    fn sqlite_makes_the_same_database_with_large_writes_as_without() {
        const FILL: &str =
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000)
            INSERT INTO t SELECT i * 7919 % 5003, zeroblob(i % 1500) FROM n";
        let dir = tempfile::tempdir().unwrap();
        let [plain, joined] = [false, true].map(|joins| {
            let path = dir.path().join(joins.to_string());
            let database = sqlite::connect(&path, rusqlite::OpenFlags::default()).unwrap();
            sqlite::without_journal(&database).unwrap();
            let create = "PRAGMA cache_size = 10; CREATE TABLE t(key UNIQUE, value); BEGIN";
            database.execute_batch(create).unwrap();
            let fill = || {
                database.execute_batch(FILL)?;
                assert_eq!(
                    with_tail(|tail| tail.writes.is_some()),
                    joins.then_some(true)
                );
                Ok(())
            };
            if joins {
                super::super::with_large_reads(|| with_large_writes(fill))
            } else {
                fill()
            }
            .unwrap();
            database.execute_batch("COMMIT").unwrap();
            std::fs::read(path).unwrap()
        });
        assert!(plain.len() as u64 > 3 * PIECE_BYTES && plain == joined);
    }

    /// The write fails on another thread, after SQLite was told that it has succeeded.
    #[test]
    fn an_early_piece_that_finds_no_space_fails_a_later_write() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let error = with_large_writes(|| {
            let write = |piece| append(full.as_raw_fd(), b"page", piece * PIECE_BYTES);
            assert!((0..20).map(write).any(|written| written.is_err()));
            Ok(())
        });
        let code = error.unwrap_err().sqlite_error_code();
        assert_eq!(code, Some(rusqlite::ErrorCode::DiskFull));
    }

    #[test]
    fn a_last_piece_that_finds_no_space_is_reported_as_a_full_disk() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let error = with_large_writes(|| Ok(append(full.as_raw_fd(), b"page", 0).unwrap()));
        let code = error.unwrap_err().sqlite_error_code();
        assert_eq!(code, Some(rusqlite::ErrorCode::DiskFull));
        assert!(!append(full.as_raw_fd(), b"page", 0).unwrap());
    }
}
