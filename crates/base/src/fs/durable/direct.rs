//! Copies with direct I/O, which bypasses the page cache.
//!
//! A backup is written once and not read again. A copy through the page cache would need as much
//! memory as the backup has bytes. It would evict the source from the cache while the source is
//! still being read, and make every other writer wait for the dirty pages.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// The alignment of offsets, lengths and buffers. It fits the sector size of common disks.
const ALIGNMENT: usize = 4096;

/// Writes to a file with direct I/O, until this value is dropped.
pub(super) struct Direct<'a> {
    to: &'a File,
    /// The flags of `to` before `O_DIRECT` was set.
    flags: OFlag,
    buffer: Vec<u8>,
    /// Where the aligned part of the buffer begins.
    start: usize,
}

impl<'a> Direct<'a> {
    /// Returns `None` if the file system does not support direct I/O.
    pub(super) fn begin(to: &'a File, chunk: usize) -> Option<Self> {
        let flags = OFlag::from_bits_retain(fcntl(to, FcntlArg::F_GETFL).ok()?);
        fcntl(to, FcntlArg::F_SETFL(flags | OFlag::O_DIRECT)).ok()?;
        let buffer = vec![0; chunk + ALIGNMENT];
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        Some(Self {
            to,
            flags,
            buffer,
            start,
        })
    }

    /// Copies a range of at most one chunk. Returns false if direct I/O cannot copy the range, for
    /// example the incomplete last block of a file. The caller must then copy it another way.
    pub(super) fn copy(&mut self, from: &File, at: u64, length: u64) -> io::Result<bool> {
        let block = ALIGNMENT as u64;
        if !at.is_multiple_of(block) || !length.is_multiple_of(block) {
            return Ok(false);
        }
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let Some(bytes) = self.buffer.get_mut(self.start..self.start + length) else {
            return Ok(false);
        };
        from.read_exact_at(bytes, at)?;
        match self.to.write_all_at(bytes, at) {
            Ok(()) => Ok(true),
            // The disk needs a larger alignment, or the file system accepted `O_DIRECT` but does
            // not support it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Drop for Direct<'_> {
    fn drop(&mut self) {
        // If this call fails, the next unaligned write also fails, and that error is reported.
        let _ = fcntl(self.to, FcntlArg::F_SETFL(self.flags));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fs::durable::{COPY_CHUNK, copy};

    #[test]
    fn a_copy_has_every_byte_of_whole_chunks_holes_and_a_broken_last_block() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        let bytes: Vec<u8> = (0..5_000_u32).flat_map(u32::to_le_bytes).collect();
        let source = File::create(&from).unwrap();
        source.write_all_at(&bytes, 0).unwrap();
        source
            .write_all_at(&bytes, 2 * COPY_CHUNK + 12_345)
            .unwrap();
        let target = File::create(&to).unwrap();
        let mut reported = 0;
        let source = File::open(&from).unwrap();
        copy(&source, &target, &to, &mut |bytes| {
            reported += bytes;
            Ok(())
        })
        .unwrap();
        let (wanted, found) = (std::fs::read(&from).unwrap(), std::fs::read(&to).unwrap());
        assert!(wanted == found);
        assert_eq!(reported, wanted.len() as u64);
        let flags = OFlag::from_bits_retain(fcntl(&target, FcntlArg::F_GETFL).unwrap());
        assert!(!flags.contains(OFlag::O_DIRECT));
    }

    #[test]
    fn a_write_past_the_page_cache_that_fails_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [1; ALIGNMENT]).unwrap();
        let read_only = File::open(&file).unwrap();
        if let Some(mut direct) = Direct::begin(&read_only, ALIGNMENT) {
            assert!(direct.copy(file.as_file(), 0, ALIGNMENT as u64).is_err());
        }
    }
}
