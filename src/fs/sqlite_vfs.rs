//! Replacements for the functions with which SQLite opens, reads, writes and removes files.
//!
//! - SQLite opens files by path. Here it accesses them as all other code does: through the directory
//!   that holds them, and never through a link. As root it changes no file's owner.
//! - SQLite reads page by page, backwards too. Here a thread can make it read in pieces that suit a
//!   disk ([`in_large_pieces`]).
//! - SQLite recognizes only ENOSPC as a lack of space, and treats every other error as a broken disk.
//!   So an exhausted quota and a file size limit are reported as ENOSPC too. Where SQLite has no such
//!   error at all, [`Exhausted`] remembers why a file could not be made.

use std::cell::RefCell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::io;
use std::os::fd::{BorrowedFd, IntoRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Once;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc::{self, off_t};
use rusqlite::ffi;

use super::directory::{self, DirectoryEntry};
use super::durable::{self, FILE_MODE};
use crate::resources::Exhausted;

/// Devices that SQLite opens.
const DEVICES: [&[u8]; 2] = [b"/dev/urandom", b"/dev/null"];
/// Room for the longest suffix that SQLite appends to a database's path, and for the terminating NUL.
const SUFFIX_BYTES: usize = "-journal".len() + 1;

/// Bytes of the pieces of [`in_large_pieces`].
const PIECE_BYTES: usize = 1 << 20;
/// How many pieces a backward scan asks for in advance, so that the disk has several to read.
const PIECES_AHEAD: i64 = 8;
/// Maximum distance between two reads that count as a scan, in either direction. A thread that reads
/// only scattered pages needs no pieces.
const DENSE_BYTES: i64 = 64 << 10;

thread_local! {
    static PIECE: RefCell<Option<Piece>> = const { RefCell::new(None) };
}

/// Runs `work`, and makes SQLite read databases in large pieces meanwhile. No page that SQLite reads
/// may change: either there is no other writer, or all of `work` lies within a read transaction that
/// has already begun.
///
/// SQLite reads page by page, and its own check goes through a tree from the last page to the first. No
/// kernel reads ahead in that direction, so that a database that is not in memory would be read many
/// times slower than the disk allows. A database that is in memory is read in two thirds of the time.
pub fn in_large_pieces<T>(work: impl FnOnce() -> T) -> T {
    PIECE.set(Some(Piece::default()));
    let done = work();
    PIECE.set(None);
    done
}

/// Invalidates the cached piece, so that the next read goes to the file.
fn forget_piece() {
    PIECE.with_borrow_mut(|piece| piece.iter_mut().for_each(|piece| piece.file = None));
}

/// A part of a file, read at once.
#[derive(Default)]
struct Piece {
    /// `None` before the first piece is read, and once this thread has opened or written to a file.
    file: Option<c_int>,
    start: i64,
    bytes: Vec<u8>,
    /// The offset of SQLite's last read.
    last: i64,
}

impl Piece {
    /// The `length` bytes at `at`, or `None` if the caller must read them directly from the file.
    fn get(&mut self, file: c_int, length: usize, at: i64) -> Option<&[u8]> {
        let moved = at - std::mem::replace(&mut self.last, at);
        let range = |piece: &Self| {
            let start = usize::try_from(at - piece.start).ok()?;
            let end = start.checked_add(length)?;
            (piece.file == Some(file) && end <= piece.bytes.len()).then_some(start..end)
        };
        let found = match range(self) {
            None if moved.abs() <= DENSE_BYTES => {
                self.read(file, at);
                range(self)
            }
            found => found,
        };
        self.bytes.get(found?)
    }

    /// Reads the piece that contains `at`. In a backward scan, also asks the kernel to read an
    /// earlier piece ahead.
    fn read(&mut self, file: c_int, at: i64) {
        let length = PIECE_BYTES as i64;
        let before = std::mem::replace(&mut self.start, at - at % length);
        self.bytes.resize(PIECE_BYTES, 0);
        // SAFETY: the buffer has `PIECE_BYTES` bytes.
        let read = unsafe {
            let buffer = self.bytes.as_mut_ptr().cast();
            libc::pread(file, buffer, PIECE_BYTES, self.start)
        };
        self.bytes.truncate(usize::try_from(read).unwrap_or(0));
        self.file = Some(file);
        if self.start < before
            && let Ok(next) = u64::try_from(self.start - PIECES_AHEAD * length)
        {
            // SAFETY: SQLite has the file open.
            let file = unsafe { BorrowedFd::borrow_raw(file) };
            durable::read_ahead(file, next, PIECE_BYTES as u64);
        }
    }
}

/// Sets SQLite up, once for the process. [`LockedDir::take`](super::lock::LockedDir::take) does
/// it; a program that opens a database without a lock calls it first.
pub fn install() {
    static DONE: Once = Once::new();
    // SAFETY: `sqlite3_vfs_find` initializes SQLite and returns the first of its VFS objects, which are
    // all static and share one table of system calls. The functions set here have the types that
    // `os_unix.c` calls them by. Connections that are open already go on with either the old functions
    // or these.
    DONE.call_once(|| unsafe {
        let mut vfs = ffi::sqlite3_vfs_find(std::ptr::null());
        if let Some(set) = vfs.as_ref().and_then(|vfs| vfs.xSetSystemCall) {
            type Call = unsafe extern "C" fn();
            type Open = unsafe extern "C" fn(*const c_char, c_int, c_int) -> c_int;
            type OpenDirectory = unsafe extern "C" fn(*const c_char, *mut c_int) -> c_int;
            type Unlink = unsafe extern "C" fn(*const c_char) -> c_int;
            type ReadAt = unsafe extern "C" fn(c_int, *mut c_void, usize, off_t) -> isize;
            type Write = unsafe extern "C" fn(c_int, *const c_void, usize) -> isize;
            type WriteAt = unsafe extern "C" fn(c_int, *const c_void, usize, off_t) -> isize;
            type Truncate = unsafe extern "C" fn(c_int, off_t) -> c_int;
            type Chown = unsafe extern "C" fn(c_int, libc::uid_t, libc::gid_t) -> c_int;
            let keep_owner = std::mem::transmute::<Chown, Call>(keep_owner);
            let open = std::mem::transmute::<Open, Call>(open);
            let open_directory = std::mem::transmute::<OpenDirectory, Call>(open_directory);
            let unlink = std::mem::transmute::<Unlink, Call>(unlink);
            let read_at = std::mem::transmute::<ReadAt, Call>(read_at);
            let write = std::mem::transmute::<Write, Call>(write);
            let write_at = std::mem::transmute::<WriteAt, Call>(write_at);
            let truncate = std::mem::transmute::<Truncate, Call>(truncate);
            set(vfs, c"open".as_ptr(), Some(open));
            set(vfs, c"openDirectory".as_ptr(), Some(open_directory));
            set(vfs, c"unlink".as_ptr(), Some(unlink));
            set(vfs, c"write".as_ptr(), Some(write));
            set(vfs, c"ftruncate".as_ptr(), Some(truncate));
            set(vfs, c"fchown".as_ptr(), Some(keep_owner));
            // Of each pair this build of SQLite uses one; to set the other has no effect.
            set(vfs, c"pread".as_ptr(), Some(read_at));
            set(vfs, c"pread64".as_ptr(), Some(read_at));
            set(vfs, c"pwrite".as_ptr(), Some(write_at));
            set(vfs, c"pwrite64".as_ptr(), Some(write_at));
        }
        while let Some(one) = vfs.as_mut() {
            one.xFullPathname = Some(full_path);
            vfs = one.pNext;
        }
    });
}

/// # Safety
/// `path` is a C string that outlives the returned path.
unsafe fn path_of<'p>(path: *const c_char) -> &'p Path {
    // SAFETY: as above.
    Path::new(OsStr::from_bytes(
        unsafe { CStr::from_ptr(path) }.to_bytes(),
    ))
}

/// Replaces SQLite's `xFullPathname`, which would resolve symbolic links.
unsafe extern "C" fn full_path(
    _: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    room: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a C string.
    let path = unsafe { path_of(path) };
    let room = usize::try_from(room).unwrap_or(0);
    let Ok(full) = directory::lasting_path(path, room.saturating_sub(SUFFIX_BYTES)) else {
        return ffi::SQLITE_CANTOPEN;
    };
    let full = full.as_os_str().as_bytes();
    if full.len() + SUFFIX_BYTES > room {
        return ffi::SQLITE_CANTOPEN;
    }
    // SAFETY: `out` has `room` bytes, this writes fewer, and `full` does not overlap `out`.
    unsafe {
        std::ptr::copy_nonoverlapping(full.as_ptr().cast(), out, full.len());
        out.add(full.len()).write(0);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn open(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: SQLite passes a C string.
    let file = unsafe { path_of(path) };
    let access = OFlag::from_bits_retain(flags);
    if access.contains(OFlag::O_TMPFILE) || DEVICES.contains(&file.as_os_str().as_bytes()) {
        // SAFETY: a plain system call, on the same C string.
        return unsafe { libc::open(path, flags, mode) };
    }
    // The new file may reuse the descriptor number of a closed file.
    forget_piece();
    // SQLite itself then gives the file the database's mode.
    let mode = FILE_MODE;
    let make = access & (OFlag::O_CREAT | OFlag::O_EXCL);
    let opened = DirectoryEntry::of(file).and_then(|entry| match access - make {
        access if make.contains(OFlag::O_EXCL) => entry.create(access, mode),
        access if make.is_empty() => entry.open(access),
        access => entry.open_or_create(access, mode),
    });
    if make.contains(OFlag::O_CREAT) {
        // The code that inspects the error reports a lack of inodes itself.
        let has_inodes = || durable::free_inodes(durable::parent(file)) != Some(0);
        note_length(opened.as_ref().err().filter(|_| has_inodes()));
    }
    answer(opened.map(|file| file.into_raw_fd()))
}

/// See [`Exhausted::record_sqlite_resize`].
fn note_length(error: Option<&io::Error>) {
    let no_room = error.filter(|error| durable::is_full(error));
    let number = no_room.and_then(io::Error::raw_os_error);
    Exhausted::record_sqlite_resize(number.map(Errno::from_raw));
}

/// `ftruncate(2)`, which also makes files longer.
unsafe extern "C" fn truncate(file: c_int, length: off_t) -> c_int {
    // SAFETY: the caller's arguments, unchanged.
    let done = unsafe { libc::ftruncate(file, length) };
    let error = (done != 0).then(io::Error::last_os_error);
    note_length(error.as_ref());
    done
}

/// Replaces `fchown(2)`. As root, SQLite gives each file that it opens beside a database to the owner
/// of the database, even a hard link to a file elsewhere. [`open`] has given new files their owner.
extern "C" fn keep_owner(_: c_int, _: libc::uid_t, _: libc::gid_t) -> c_int {
    0
}

/// Opens the directory that holds a file, for SQLite to sync and close.
unsafe extern "C" fn open_directory(path: *const c_char, descriptor: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a C string, and a pointer for the descriptor.
    let (path, descriptor) = unsafe { (path_of(path), &mut *descriptor) };
    let opened = directory::open_to_read(super::durable::parent(path));
    *descriptor = answer(opened.map(|dir| dir.into_raw_fd()));
    match *descriptor {
        -1 => ffi::SQLITE_CANTOPEN,
        _ => ffi::SQLITE_OK,
    }
}

unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: SQLite passes a C string.
    let path = unsafe { path_of(path) };
    answer(
        DirectoryEntry::of(path)
            .and_then(|entry| entry.unlink())
            .map(|()| 0),
    )
}

unsafe extern "C" fn read_at(file: c_int, out: *mut c_void, length: usize, at: off_t) -> isize {
    PIECE.with_borrow_mut(|piece| {
        let piece = piece.as_mut().and_then(|piece| piece.get(file, length, at));
        let Some(bytes) = piece else {
            // SAFETY: a plain system call, on what SQLite passes.
            return unsafe { libc::pread(file, out, length, at) };
        };
        // SAFETY: `out` has `length` bytes, as `bytes` has, and does not overlap the piece.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), out.cast(), length) };
        length.cast_signed()
    })
}

/// `write(2)`, but reports every lack of space as ENOSPC.
unsafe extern "C" fn write(file: c_int, bytes: *const c_void, length: usize) -> isize {
    // SAFETY: the caller's arguments, unchanged.
    noted(unsafe { libc::write(file, bytes, length) })
}

/// `pwrite(2)`, but reports every lack of space as ENOSPC.
unsafe extern "C" fn write_at(
    file: c_int,
    bytes: *const c_void,
    length: usize,
    at: off_t,
) -> isize {
    forget_piece();
    // SAFETY: the caller's arguments, unchanged.
    noted(unsafe { libc::pwrite(file, bytes, length, at) })
}

fn noted(written: isize) -> isize {
    if written < 0 {
        let error = Errno::last();
        let why = Exhausted::of(&error.into());
        if why.is_some_and(Exhausted::is_space) {
            Exhausted::record_sqlite_space_error(error);
            Errno::ENOSPC.set();
        }
    }
    written
}

/// Converts `result` to the convention of system calls: the value, or -1 with `errno` set.
fn answer(result: io::Result<c_int>) -> c_int {
    result.unwrap_or_else(|error| {
        // Aspen's own errors, such as a refused link, have no error number.
        Errno::from_raw(error.raw_os_error().unwrap_or(libc::ELOOP)).set();
        -1
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sqlite_reads_through_the_function_that_is_set_here() {
        install();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.db");
        let database = rusqlite::Connection::open(&path).unwrap();
        database.execute_batch("CREATE TABLE t(x)").unwrap();
        let read = in_large_pieces(|| {
            let database = rusqlite::Connection::open(&path).unwrap();
            let count = "SELECT count(*) FROM sqlite_schema";
            database.query_row(count, [], |_| Ok(())).unwrap();
            PIECE.with_borrow(|piece| piece.as_ref().unwrap().bytes.len() as u64)
        });
        assert_eq!(read, path.metadata().unwrap().len());
    }

    #[test]
    fn a_piece_of_one_file_is_not_taken_for_that_of_another() {
        let texts = [b"first", b"other"];
        let files = texts.map(|text| {
            let mut file = tempfile::tempfile().unwrap();
            std::io::Write::write_all(&mut file, text).unwrap();
            file
        });
        let mut piece = Piece::default();
        for (file, text) in files.iter().zip(texts) {
            let file = std::os::fd::AsRawFd::as_raw_fd(file);
            assert_eq!(piece.get(file, text.len(), 0), Some(&text[..]));
        }
    }
}
