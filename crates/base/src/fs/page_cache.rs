//! Lets a check of a file see the disk, and not only what the kernel has cached of it.
//!
//! Dropping the file's whole cache would achieve that, but a serving node would then have to wait for the
//! disk. So the cached pages are compared with the disk piece by piece, and only a piece that differs is
//! dropped. A race with a writer drops a piece needlessly, which does no harm.
//!
//! A scrub still reads SQLite's write-ahead log through the page cache, and the whole state machine on a file
//! system without direct I/O.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::libc;
use rustix::io::{ReadWriteFlags, preadv2};

use super::directory_handle::DirectoryEntry;
use super::durable;
use crate::os::buffer::ALIGNMENT;
use crate::os::seccomp;

/// Bytes that are compared and dropped at once. This is a multiple of the largest page that the kernel
/// caches, because the kernel drops a page only as a whole.
const PIECE_BYTES: usize = 2 << 20;

/// Opens `path` for reads that bypass the page cache. `None` if that fails, for example because the file
/// system has no direct I/O.
pub fn open_direct(path: &Path) -> Option<File> {
    let entry = DirectoryEntry::of(path).ok()?;
    entry.open(OFlag::O_RDONLY | OFlag::O_DIRECT).ok()
}

/// Whether the kernel has cached the byte at `offset`; false if the file system cannot tell. This uses
/// `preadv2`, which systemd's `@system-service` filter allows, unlike `mincore`.
pub fn is_cached(file: &File, offset: u64) -> bool {
    let mut byte = [0];
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    preadv2(file, buffers, offset, ReadWriteFlags::NOWAIT) == Ok(1)
}

/// Drops from the page cache each piece that differs from the disk, or that the disk cannot read. Returns
/// whether there was such a piece. `cached` and `direct` are the same file, opened normally and with
/// [`open_direct`]. `stopped` is called before each piece.
pub fn drop_stale(cached: &File, direct: &File, stopped: &dyn Fn() -> bool) -> bool {
    let mut buffer = vec![0; PIECE_BYTES + ALIGNMENT];
    let start = buffer.as_ptr().align_offset(ALIGNMENT);
    let on_disk = &mut buffer[start..start + PIECE_BYTES];
    let mut in_cache = vec![0; PIECE_BYTES];
    let length = cached.metadata().map_or(0, |it| it.len());
    let mut was_stale = false;
    for at in (0..length).step_by(PIECE_BYTES) {
        if stopped() {
            break;
        }
        // The caller's check reads a piece that is not cached from the disk anyway.
        if !has_cached_page(cached, at) {
            continue;
        }
        let is_same = match (
            direct.read_at(on_disk, at),
            cached.read_at(&mut in_cache, at),
        ) {
            (Ok(read), Ok(other)) => {
                let common = read.min(other);
                on_disk[..common] == in_cache[..common]
            }
            // The file system accepted `O_DIRECT`, but does not support direct I/O.
            (Err(error), _) if error.kind() == std::io::ErrorKind::InvalidInput => return false,
            _ => false,
        };
        if !is_same {
            durable::drop_cached_range(cached, at, PIECE_BYTES as u64);
            was_stale = true;
        }
    }
    was_stale
}

/// Whether the page cache holds any page of the piece at `at`. Also true if the kernel cannot be asked.
fn has_cached_page(file: &File, at: u64) -> bool {
    // systemd's `@system-service` filter does not allow `mincore`.
    if seccomp::is_active() {
        return true;
    }
    let mut pages = [0_u8; PIECE_BYTES / ALIGNMENT];
    // SAFETY: the mapping is never accessed, and is removed here. `pages` has a byte for each of its
    // pages.
    unsafe {
        let map = libc::mmap(
            std::ptr::null_mut(),
            PIECE_BYTES,
            libc::PROT_NONE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            at.cast_signed(),
        );
        if map == libc::MAP_FAILED {
            return true;
        }
        let has_failed = libc::mincore(map, PIECE_BYTES, pages.as_mut_ptr()) != 0;
        libc::munmap(map, PIECE_BYTES);
        has_failed || pages.iter().any(|page| page & 1 == 1)
    }
}
