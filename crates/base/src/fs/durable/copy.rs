//! Copies a file's content. Also tells the kernel what to read ahead, to write back, and to drop
//! from the page cache.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;

use super::direct::Direct;
use super::{Result, context, crash_point, reflink};

/// Bytes copied in one step. After each step, the copy starts writeback, reports progress and can
/// be stopped. A step is large enough that this costs little, and small enough that a stop or a
/// final fsync never waits long.
pub const COPY_CHUNK: u64 = 8 << 20;
/// Bytes of a hole that are checked at once.
const ZERO_CHECK_BYTES: usize = 1 << 20;
static ZEROS: [u8; ZERO_CHECK_BYTES] = [0; ZERO_CHECK_BYTES];
/// Lengths of read-ahead requests. The kernel shortens a request to the disk's `max_sectors_kb`.
/// Most disks accept the first of these lengths, and all accept the second.
const READ_AHEAD_BYTES: [u64; 2] = [1 << 20, 128 << 10];

/// How [`copy`] made its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// Shared blocks: no data was moved.
    Reflink,
    /// The bytes were copied; holes stayed holes.
    Bytes,
}

/// Copies all of `from` into the empty file `to`: by reflink where the file system has it, else by
/// copying its data and keeping its holes. `path` is the name of `to`. `on_progress` gets the
/// number of bytes since its last call, and can stop the copy with an error. Not durable before
/// `fsync`.
///
/// # Errors
/// When reading or writing fails, or `on_progress` says to stop.
pub fn copy(
    from: &File,
    to: &File,
    path: &Path,
    on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
) -> Result<Copied> {
    crash_point("copy", path);
    let length = context(from.metadata(), "read the length of the source of", path)?.len();
    if reflink(from, to) {
        context(on_progress(length), "copy to", path)?;
        return Ok(Copied::Reflink);
    }
    context(to.set_len(length), "set the length of", path)?;
    context(
        copy_data(from, to, path, length, on_progress),
        "copy to",
        path,
    )?;
    Ok(Copied::Bytes)
}

fn copy_data(
    from: &File,
    to: &File,
    path: &Path,
    length: u64,
    on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let chunk = usize::try_from(COPY_CHUNK).map_err(io::Error::other)?;
    let mut direct = Direct::begin(to, chunk);
    let mut at = 0;
    while at < length {
        let (start, end) = next_data(from, at, length)?;
        on_progress(start - at)?;
        at = start;
        while at < end {
            crash_point("copy a chunk", path);
            let wanted = (end - at).min(COPY_CHUNK);
            let copied = match &mut direct {
                Some(direct) => direct.copy(from, at, wanted)?,
                None => false,
            };
            if !copied {
                direct = None;
                copy_range(from, to, at, wanted)?;
                start_writeback(to, at, wanted);
            }
            on_progress(wanted)?;
            at += wanted;
        }
    }
    Ok(())
}

/// The next range of data at or after `at`, as start and end. An empty range means that the file
/// has only a hole from `at` to the returned offset.
///
/// A reported hole is not trusted, but read and checked for zeros. File systems have reported holes
/// where a program had just written (ZFS has done so for years), and programs that trusted them
/// made copies full of zeros. Reading a hole needs no disk I/O but takes time, so one call reads at
/// most [`COPY_CHUNK`] bytes.
fn next_data(file: &File, at: u64, length: u64) -> io::Result<(u64, u64)> {
    let (start, end) = reported_data(file, at, length)?;
    let checked_end = start.min(at + COPY_CHUNK);
    Ok(match first_nonzero(file, at, checked_end)? {
        Some(found) => (found, checked_end),
        None if checked_end < start => (checked_end, checked_end),
        None => (start, end),
    })
}

/// Reads `at..end` in pieces of `ZERO_CHECK_BYTES`. Returns the start of the first piece that is
/// not all zeros.
fn first_nonzero(file: &File, mut at: u64, end: u64) -> io::Result<Option<u64>> {
    let mut piece = Vec::new();
    while at < end {
        let length = (end - at).min(ZERO_CHECK_BYTES as u64);
        piece.resize(usize::try_from(length).map_err(io::Error::other)?, 0);
        file.read_exact_at(&mut piece, at)?;
        if !ZEROS.starts_with(&piece) {
            return Ok(Some(at));
        }
        at += length;
    }
    Ok(None)
}

/// The next range of data at or after `at`, as the file system reports it.
fn reported_data(file: &File, at: u64, length: u64) -> io::Result<(u64, u64)> {
    use nix::unistd::{Whence, lseek};
    let seek = |position: u64, whence| -> io::Result<u64> {
        let position = i64::try_from(position).map_err(io::Error::other)?;
        let found = lseek(file, position, whence)?;
        u64::try_from(found).map_err(io::Error::other)
    };
    let start = match seek(at, Whence::SeekData) {
        Ok(start) => start.min(length),
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {
            return Ok((length, length));
        }
        // A file system that cannot tell holes from data: all is data.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok((at, length)),
        Err(error) => return Err(error),
    };
    let end = seek(start, Whence::SeekHole)?.min(length);
    Ok((start, end))
}

fn copy_range(from: &File, to: &File, at: u64, length: u64) -> io::Result<()> {
    let end = at + length;
    let mut at = at;
    while at < end {
        let mut source = i64::try_from(at).map_err(io::Error::other)?;
        let mut target = source;
        let wanted = usize::try_from(end - at).map_err(io::Error::other)?;
        match nix::fcntl::copy_file_range(from, Some(&mut source), to, Some(&mut target), wanted) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(copied) => at += copied as u64,
            Err(nix::Error::EINTR) => {}
            // Between different file systems or file system types: copy through a buffer.
            Err(
                nix::Error::EXDEV
                | nix::Error::EINVAL
                | nix::Error::ENOSYS
                | nix::Error::EOPNOTSUPP,
            ) => {
                let mut buffer = vec![0; wanted.min(1 << 20)];
                from.read_exact_at(&mut buffer, at)?;
                to.write_all_at(&buffer, at)?;
                at += buffer.len() as u64;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Asks the kernel to start writing a range, without waiting: a later fsync
/// then has little left to do. A hint: failure changes nothing.
pub fn start_writeback(file: &File, offset: u64, length: u64) {
    let _ = sync_file_range(file, offset, length, libc::SYNC_FILE_RANGE_WRITE);
}

/// As [`start_writeback`], and waits until the range is written. It is durable only after an fsync.
///
/// # Errors
/// When the disk has failed or is full. A later fsync of `file` does not report that error again.
pub fn write_back_and_wait(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    match sync_file_range(file, offset, length, flags) {
        Err(error @ (nix::Error::EIO | nix::Error::ENOSPC | nix::Error::EDQUOT)) => {
            Err(error.into())
        }
        // Not every file system supports this call.
        _ => Ok(()),
    }
}

/// Tells the kernel to read far ahead: the file is read from end to end. This is only a hint, so
/// errors are ignored. Prefer it to [`read_ahead`] for a whole file: the kernel's own read-ahead is
/// faster, because it caches the file in larger units (folios).
pub fn advise_sequential(file: &File) {
    advise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_SEQUENTIAL);
}

/// Tells the kernel not to read ahead: reads jump between distant places. This is only a hint.
pub fn advise_random(file: &File) {
    advise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
}

/// Asks the kernel to start reading a range, without waiting. This is only a hint.
pub fn read_ahead(file: impl AsFd, offset: u64, length: u64) {
    let end = offset.saturating_add(length);
    // Request the range twice. Long requests come first, because they need fewer disk operations.
    // Short requests follow, and cover whatever the kernel cut from the long ones.
    for max_bytes in READ_AHEAD_BYTES {
        let mut at = offset;
        while at < end {
            let wanted = (end - at).min(max_bytes);
            advise(&file, at, wanted, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
            at += wanted;
        }
        if length <= READ_AHEAD_BYTES[1] {
            return;
        }
    }
}

/// Asks the kernel to drop a range from the page cache, because the range is not read again soon.
/// A `length` of 0 means up to the end of the file. This is only a hint.
pub fn drop_cached_range(file: &File, offset: u64, length: u64) {
    drop_cached_range_of(file.as_fd(), offset, length);
}

pub fn drop_cached_range_of(file: BorrowedFd<'_>, offset: u64, length: u64) {
    advise(
        file,
        offset,
        length,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    );
}

/// Asks the kernel to drop the file `path` from the page cache, so that later reads come from the
/// disk. After a failed sync, the page cache still holds data that has not reached the disk. Does
/// nothing if the file cannot be opened.
pub fn drop_page_cache(path: &Path) {
    if let Ok(file) = super::open(path) {
        drop_cached_range(&file, 0, 0);
    }
}

/// Like `drop_page_cache`, for a file that is about to be read and fits into memory. Also reads the
/// file ahead in sequence, which is faster than reading it page by page.
pub fn reload_page_cache(path: &Path) {
    if let Ok(file) = super::open(path) {
        drop_cached_range(&file, 0, 0);
        let (mut at, length) = (0, file.metadata().map_or(0, |metadata| metadata.len()));
        // Skip the holes: reading them would fill the page cache with zeros.
        while let Ok((start, end)) = reported_data(&file, at, length)
            && start < end
        {
            read_ahead(&file, start, end - start);
            at = end;
        }
    }
}

/// Whether `file` has at least `bytes` bytes of data, as the file system reports it. This seeks for
/// data instead of using the file's block count, which on ZFS is out of date for some seconds after
/// a write.
#[must_use]
pub fn has_data(file: &File, bytes: u64) -> bool {
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    let (mut at, mut found) = (0, 0);
    while found < bytes {
        match reported_data(file, at, length) {
            Ok((start, end)) if start < end => (at, found) = (end, found + end - start),
            Ok(_) => return false,
            // Unknown: assume that there is data.
            Err(_) => return true,
        }
    }
    true
}

fn advise(file: impl AsFd, offset: u64, length: u64, advice: PosixFadviseAdvice) {
    if let (Ok(offset), Ok(length)) = (i64::try_from(offset), i64::try_from(length)) {
        let _ = posix_fadvise(file, offset, length, advice);
    }
}

fn sync_file_range(file: &File, offset: u64, length: u64, flags: u32) -> nix::Result<()> {
    let (Ok(offset), Ok(length)) = (i64::try_from(offset), i64::try_from(length)) else {
        return Ok(());
    };
    // SAFETY: plain system call on an open descriptor; it touches no memory of ours.
    let written = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, flags) };
    nix::Error::result(written).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn first_nonzero_finds_data_after_zeros() {
        const MIB: u64 = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"data", 3 * MIB + 5).unwrap();
        assert_eq!(first_nonzero(&file, 0, 3 * MIB).unwrap(), None);
        assert_eq!(first_nonzero(&file, 0, 3 * MIB + 9).unwrap(), Some(3 * MIB));
        let (found, _) = next_data(&file, 0, 3 * MIB + 9).unwrap();
        assert!(found <= 3 * MIB + 5, "{found}");
    }

    /// Otherwise a copy could not stop or report progress inside a long hole.
    #[test]
    fn a_hole_is_not_read_all_at_once() {
        const LENGTH: u64 = 1 << 40;
        let file = tempfile::tempfile().unwrap();
        file.set_len(LENGTH).unwrap();
        assert!(next_data(&file, 0, LENGTH).unwrap().0 <= COPY_CHUNK);
    }

    #[test]
    fn a_hole_does_not_count_as_data() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[1; 8192], 1 << 20).unwrap();
        file.set_len(1 << 30).unwrap();
        assert!(has_data(&file, 8192) && !has_data(&file, 1 << 25));
    }

    #[test]
    fn a_long_hole_is_skipped_chunk_by_chunk() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4 * COPY_CHUNK).unwrap();
        // Not every file system reports holes.
        if !has_data(&file, 1) {
            let next = next_data(&file, COPY_CHUNK, 4 * COPY_CHUNK).unwrap();
            assert_eq!(next, (2 * COPY_CHUNK, 2 * COPY_CHUNK));
        }
    }

    #[test]
    fn a_search_for_data_that_fails_is_an_error() {
        let (pipe, _) = nix::unistd::pipe().unwrap();
        let error = reported_data(&pipe.into(), 0, 1).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ESPIPE));
    }

    /// Whether the kernel has the first page of `file` in memory.
    fn is_cached(file: &File) -> bool {
        let (descriptor, mut found) = (file.as_raw_fd(), 0);
        // SAFETY: a new mapping of one page, which is never read and is gone before this returns.
        // The kernel writes one byte for that page.
        unsafe {
            let anywhere = std::ptr::null_mut();
            let at = libc::mmap(
                anywhere,
                1,
                libc::PROT_READ,
                libc::MAP_SHARED,
                descriptor,
                0,
            );
            assert_eq!(libc::mincore(at, 1, &raw mut found), 0);
            libc::munmap(at, 1);
        }
        found & 1 != 0
    }

    /// After a failed sync, the page cache holds data that has not reached the disk.
    #[test]
    fn a_file_whose_cache_is_dropped_is_read_from_the_disk_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // The kernel keeps a page that is busy, so it is asked more than once.
        let is_dropped_by = |ask: &dyn Fn()| {
            (0..20).any(|_| {
                file.as_file().write_all_at(&[1; 4096], 0).unwrap();
                file.as_file().sync_all().unwrap();
                let was_cached = is_cached(file.as_file());
                ask();
                was_cached && !is_cached(file.as_file())
            })
        };
        // A file system in memory drops nothing.
        if is_dropped_by(&|| advise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)) {
            assert!(is_dropped_by(&|| drop_page_cache(file.path())));
        }
    }
}
