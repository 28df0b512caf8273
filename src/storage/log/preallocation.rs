//! Allocates the blocks of the log's file before they are needed.
//!
//! redb extends its file without allocating blocks. The file system then allocates them page by
//! page, and each fdatasync has to write the file system's journal too, which makes it 50% slower.
//! So the file is filled with zeros one chunk ahead of the last page: only one fdatasync in
//! hundreds pays for the allocation. Pages that are freed and reused already have their blocks.
//!
//! Invariant: no byte at or after `filled` was ever written, so there is nothing to overwrite. If
//! that position is not known, `filled` is too high rather than too low, which only costs time.
//! File systems have reported it wrongly (ZFS has reported holes in files that had just been
//! written). So a range is filled only if it already reads as zeros.

use std::fs::File;
use std::io;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use redb::StorageBackend;

use crate::fs::durable;

/// How much is filled at once: some milliseconds of writing, for thousands of entries.
const CHUNK_BYTES: usize = 1 << 20;
static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// How far a file is filled.
#[derive(Debug)]
pub(super) struct Preallocation {
    filled: Mutex<u64>,
}

/// The offset after the last byte that was written to `file`, or the file's length if the file
/// system cannot report that offset.
pub(super) fn written(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let mut end = 0;
    loop {
        let hole = match lseek(file, end, Whence::SeekHole) {
            Ok(hole) => hole,
            Err(_) => return Ok(length),
        };
        match lseek(file, hole, Whence::SeekData) {
            Ok(data) => end = data,
            // No data from there on.
            Err(Errno::ENXIO) => return Ok(u64::try_from(hole).unwrap_or(length)),
            Err(_) => return Ok(length),
        }
    }
}

impl Preallocation {
    /// Nothing at or after the offset `written` was ever written to the file.
    pub(super) fn new(written: u64) -> Self {
        Self {
            filled: Mutex::new(written),
        }
    }

    pub(super) fn set_len(&self, file: &dyn StorageBackend, len: u64) -> io::Result<()> {
        let mut filled = self.filled.lock();
        file.set_len(len)?;
        *filled = (*filled).min(len);
        Ok(())
    }

    pub(super) fn write(
        &self,
        file: &dyn StorageBackend,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        let mut filled = self.filled.lock();
        fill(file, &mut filled, offset + data.len() as u64)?;
        file.write(offset, data)
    }
}

/// Fills the file up to one chunk beyond `end`, unless it is filled up to `end` already.
fn fill(file: &dyn StorageBackend, filled: &mut u64, end: u64) -> io::Result<()> {
    if end <= *filled {
        return Ok(());
    }
    let upto = file.len()?.min(end + CHUNK_BYTES as u64);
    // A page far beyond the others leaves a hole before it.
    let from = (*filled).max(upto.saturating_sub(2 * CHUNK_BYTES as u64));
    *filled = upto.max(end);
    let (mut at, mut there) = (from, Vec::new());
    while at < upto {
        let length = (upto - at).min(CHUNK_BYTES as u64);
        let zeros = usize::try_from(length).map_or(&ZEROS[..], |length| &ZEROS[..length]);
        there.resize(zeros.len(), 0);
        file.read(at, &mut there)?;
        if there == zeros {
            match file.write(at, zeros) {
                // There may still be room for the page itself.
                Err(error) if durable::is_full(&error) => return Ok(()),
                result => result?,
            }
        }
        at += length;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use redb::backends::FileBackend;

    use super::*;

    const LENGTH: u64 = 16 << 20;

    fn file(dir: &tempfile::TempDir) -> File {
        let path = dir.path().join("file");
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(false);
        file.open(path).unwrap()
    }

    /// A file and how far it is filled.
    struct Filled(FileBackend, Preallocation);

    impl Filled {
        fn of(file: &File) -> Self {
            let backend = FileBackend::new(file.try_clone().unwrap()).unwrap();
            Self(backend, Preallocation::new(written(file).unwrap()))
        }

        fn set_len(&self, len: u64) {
            self.1.set_len(&self.0, len).unwrap();
        }

        fn write(&self, offset: u64, data: &[u8]) {
            self.1.write(&self.0, offset, data).unwrap();
        }
    }

    #[test]
    fn zeros_never_take_the_place_of_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut model = vec![0_u8; usize::try_from(LENGTH).unwrap()];
        let places: [u64; 7] = [0, 4096, 9 << 20, 5 << 20, 8192, LENGTH - 4096, 3 << 20];
        for (n, place) in places.into_iter().enumerate() {
            // Opened anew each time, as after a restart.
            let file = file(&dir);
            let preallocation = Filled::of(&file);
            if n == 0 {
                preallocation.set_len(LENGTH);
            }
            let page = [u8::try_from(n).unwrap() + 1; 4096];
            preallocation.write(place, &page);
            let at = usize::try_from(place).unwrap();
            model[at..at + page.len()].copy_from_slice(&page);
            let mut found = vec![0; model.len()];
            file.read_exact_at(&mut found, 0).unwrap();
            assert!(found == model, "after page {n}");
        }
    }

    #[test]
    fn data_that_is_misreported_as_a_hole_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(&dir);
        file.set_len(LENGTH).unwrap();
        let (page, place) = ([7; 4096], 3 * 4096);
        file.write_all_at(&page, place).unwrap();
        let backend = FileBackend::new(file.try_clone().unwrap()).unwrap();
        let misreported = Filled(backend, Preallocation::new(0));
        misreported.write(0, &[1; 4096]);
        let mut found = [0; 4096];
        file.read_exact_at(&mut found, place).unwrap();
        assert_eq!(found, page);
    }

    #[test]
    fn a_write_past_the_filled_range_preallocates_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(&dir);
        let preallocation = Filled::of(&file);
        preallocation.set_len(LENGTH);
        assert_eq!(written(&file).unwrap(), 0);
        preallocation.write(0, &[1; 4096]);
        file.sync_all().unwrap();
        let blocks = file.metadata().unwrap().blocks();
        assert!(blocks * 512 >= CHUNK_BYTES as u64, "{blocks} blocks");
        preallocation.write(4096, &[1; 4096]);
        file.sync_all().unwrap();
        assert_eq!(file.metadata().unwrap().blocks(), blocks);
    }

    #[test]
    fn what_was_cut_off_is_filled_again() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(&dir);
        let preallocation = Filled::of(&file);
        preallocation.set_len(LENGTH);
        preallocation.write(8 << 20, &[1; 4096]);
        preallocation.set_len(4096);
        preallocation.set_len(LENGTH);
        preallocation.write(4096, &[1; 4096]);
        assert!(written(&file).unwrap() > CHUNK_BYTES as u64);
    }
}
