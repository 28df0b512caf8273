//! Opens a redb file in place. The file may be corrupt, or come from an untrusted source.
//!
//! A migration verifies all of its source before redb may read it. A node cannot do that for its
//! own files: it opens them at each start, and the time for a start must not grow with their size.
//! redb 5 enforces some bounds itself: no tree has more than 128 levels, and a repair reads no
//! more pages of a tree than the file has. This module enforces the other bounds, for the state
//! machine and for the Raft log:
//!
//! - A file could claim a size of gigabytes in its header, or make redb read the whole file again for
//!   each of thousands of tables. So before redb reads anything, this module checks the header, the
//!   list of tables, the first page of each table, and redb's own trees.
//! - A branch could refer to a page of gigabytes, for which redb allocates the memory before it reads.
//!   So every branch page is checked when redb reads it.
//! - A file could make redb panic. The panic becomes an error.
//!
//! So a malformed file causes an error, with little use of memory and stack. Opening a file that was
//! closed cleanly reads only a few pages, and does not verify the page checksums of the rows. If the
//! file was not closed, redb repairs it, and verifies all page checksums as it does so.

use std::io;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{BackendError, Builder, Database, ReadTransaction, StorageBackend, TableHandle as _};

use super::header::{HEADER_BYTES, Header, HeaderError};
use super::tree::{self, LONGEST_PAGE_BYTES, Scope, TreeError};
use aspen_base::os::exit::Exit;
use aspen_base::os::panics;

/// Pages up to this size are accepted without a check against the length of the file.
const SHORT_PAGE_BYTES: u64 = 1 << 20;

/// What is wrong with a file, apart from redb's own errors.
#[derive(Debug, thiserror::Error)]
enum FileCorruption {
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error("one of its pages refers to a page of {0} bytes")]
    HugePage(u64),
}

impl From<FileCorruption> for io::Error {
    fn from(corruption: FileCorruption) -> Self {
        match corruption {
            FileCorruption::Tree(TreeError::Read(error)) => error,
            corruption => Self::new(io::ErrorKind::InvalidData, corruption),
        }
    }
}

/// An open database that catches a panic of redb while it is closed or dropped. Closing writes to
/// the file, so redb may panic then if the file is corrupt.
pub struct Opened(ManuallyDrop<Database>);

impl Deref for Opened {
    type Target = Database;

    fn deref(&self) -> &Database {
        &self.0
    }
}

impl Opened {
    /// Closes the database so that the next open has nothing to repair.
    pub(crate) fn close(self) -> Result<(), redb::Error> {
        let mut database = ManuallyDrop::new(self);
        // SAFETY: the database is taken only once, because `Opened::drop` does not run.
        let database = unsafe { ManuallyDrop::take(&mut database.0) };
        contained(|| Ok(database.close()?))
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        // SAFETY: nothing uses `self.0` after `drop`.
        let database = unsafe { ManuallyDrop::take(&mut self.0) };
        let _ = contained(|| Ok(database.close()?));
    }
}

/// Opens the database in `file`, which must not be empty. Repairs it if it was not closed. Ends
/// with [`commit_empty`], so the caller may write at once.
pub fn open(file: impl StorageBackend, cache_bytes: usize) -> Result<Opened, redb::Error> {
    let opened = open_for_reading(file, cache_bytes)?;
    contained(|| commit_empty(&opened))?;
    Ok(opened)
}

/// Like [`open`], but needs no free space on the disk. The caller must call [`commit_empty`] before
/// it writes.
pub fn open_for_reading(
    file: impl StorageBackend,
    cache_bytes: usize,
) -> Result<Opened, redb::Error> {
    let opened = contained(|| {
        let file = CheckedFile {
            file,
            is_checked: AtomicBool::new(false),
        };
        let mut builder = Builder::new();
        let database = builder
            .set_cache_size(cache_bytes)
            .create_with_backend(file)?;
        Ok(Opened(ManuallyDrop::new(database)))
    });
    opened.map_err(|error| match error {
        // `CheckedFile` can report corruption only as an I/O error. Report it as corruption, because
        // the disk has not failed.
        redb::Error::Io(error)
            if error
                .get_ref()
                .is_some_and(|reason| reason.is::<FileCorruption>()) =>
        {
            redb::Error::Corrupted(error.to_string())
        }
        error => error,
    })
}

/// Makes an empty one-phase commit.
///
/// redb closes and repairs a file with a two-phase commit. A crash in the commit that follows can
/// leave a header that looks as if a bit had flipped. [`Header::commit`] refuses such a header,
/// unless the interrupted commit changed no data. So the first commit must be empty.
pub fn commit_empty(database: &Database) -> Result<(), redb::Error> {
    Ok(database.begin_write()?.commit()?)
}

/// Runs `work`, and turns a panic into an error. redb does not verify a file that was closed
/// cleanly, so it may panic on corruption in such a file.
pub fn contained<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, redb::Error> {
    // If `work` stops halfway, redb makes none of its unfinished changes durable.
    panics::contained(work)
        .unwrap_or_else(|reason| Err(redb::Error::Corrupted(format!("redb panicked: {reason}"))))
}

/// The first of `tables` that the database lacks, if any.
pub fn missing_table(
    read: &ReadTransaction,
    tables: [&'static str; 2],
) -> Result<Option<&'static str>, redb::Error> {
    let present: Vec<_> = read.list_tables()?.map(|t| t.name().to_owned()).collect();
    let is_missing = |table: &&str| !present.iter().any(|name| name.as_str() == *table);
    Ok(tables.into_iter().find(is_missing))
}

/// The operating system's error behind an error of redb, if there is one.
pub fn io_error(error: &redb::Error) -> Option<&io::Error> {
    match error {
        redb::Error::Io(error) => Some(error),
        _ => None,
    }
}

/// The exit code that fits an error of redb.
pub fn exit(error: &redb::Error) -> Exit {
    match error {
        // These errors come from a foreign, corrupt or truncated file.
        redb::Error::Io(error)
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
        {
            Exit::Data
        }
        redb::Error::Io(error) => Exit::of_io(error),
        redb::Error::DatabaseAlreadyOpen => Exit::TemporaryFailure,
        redb::Error::PreviousIo => Exit::Io,
        _ => Exit::Data,
    }
}

/// Runs all checks that must pass before redb reads `file`.
fn check(file: &dyn StorageBackend) -> io::Result<()> {
    let length = file.len()?;
    let mut bytes = [0; HEADER_BYTES];
    // If the header is incomplete or cannot be parsed, redb reports the error itself.
    if length < HEADER_BYTES as u64 {
        return Ok(());
    }
    file.read(0, &mut bytes)?;
    let Ok(header) = Header::parse(bytes, length) else {
        return Ok(());
    };
    let check = || -> Result<(), FileCorruption> {
        let commit = header.commit()?;
        if commit.version != 3 {
            // redb itself reports that the file needs an upgrade.
            return Ok(());
        }
        header.check_slot_versions()?;
        header.check_length()?;
        let mut read = |at, page: &mut [u8]| Ok(file.read(at, page)?);
        tree::walk_all(&header, &commit, Scope::OwnTables, &mut read)?;
        Ok(())
    };
    Ok(check()?)
}

/// Forwards the close and lock methods of a [`StorageBackend`] to the inner backend in `file`.
macro_rules! forward_close_and_locks {
    () => {
        fn close(&self) -> Result<(), ::redb::BackendError> {
            self.file.close()
        }

        forward_close_and_locks! {
            try_lock_range -> bool, try_lock_shared_range -> bool, query_lock_range -> bool,
            lock_range -> (), lock_shared_range -> (), unlock_range -> (),
        }
    };
    ($($method:ident -> $respond:ty,)+) => {$(
        fn $method(
            &self,
            start: std::ops::Bound<u64>,
            end: std::ops::Bound<u64>,
        ) -> Result<$respond, ::redb::BackendError> {
            self.file.$method(start, end)
        }
    )+};
}
pub(crate) use forward_close_and_locks;

/// A file that is checked before redb first reads it. Its branch pages are checked on each read.
#[derive(Debug)]
struct CheckedFile<F> {
    file: F,
    is_checked: AtomicBool,
}

impl<F: StorageBackend> StorageBackend for CheckedFile<F> {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        // redb locks a file before it reads from it, so no other process writes to it now.
        if !self.is_checked.swap(true, Ordering::Relaxed) {
            check(&self.file)?;
        }
        self.file.read(offset, out)?;
        let child_bytes = tree::longest_child(out);
        if child_bytes > SHORT_PAGE_BYTES && child_bytes > self.file.len()?.min(LONGEST_PAGE_BYTES)
        {
            return Err(io::Error::from(FileCorruption::HugePage(child_bytes)).into());
        }
        Ok(())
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

    forward_close_and_locks!();
}
