//! Replacements for the functions with which SQLite opens, reads, writes and removes files. They act only
//! on the connections that this library opens (`own_files`).
//!
//! - SQLite opens files by path. The replacements access files as all other code does: through the
//!   directory that holds them, and never through a link. They also keep SQLite from changing a file's
//!   owner.
//! - SQLite reads and writes page by page. A thread that reads a whole database, or makes a new database,
//!   can ask for larger pieces instead ([`with_large_reads`], [`with_large_writes`]).
//! - SQLite recognizes only ENOSPC as a lack of space, and treats every other error as a broken disk. So an
//!   exhausted quota and a file size limit are reported as ENOSPC too. When SQLite cannot create or resize
//!   a file, its error never shows a lack of space, so [`Exhausted`] records the cause.
//! - SQLite calls a file corrupt if the disk fails a read. `take_failed_read` tells the two apart.
//! - SQLite trusts each page that it reads. `checked_pages` gives pages a checksum, and verifies it.
//!
//! The submodules:
//!
//! - `own_files`: registers Aspen's VFS, and tells Aspen's files from those of an embedding program.
//! - `page_checksum`: the format of a page checksum.
//! - `checked_pages`: writes and verifies page checksums below a connection.
//! - `arriving_pages`: verifies the page checksums of a database while it is received.
//! - `large_reads`, `large_writes`: read and write a database in pieces of 1 MiB.
//! - `queued_writes`: the thread that performs the writes of `large_writes`.

pub mod arriving_pages;
pub mod checked_pages;
mod large_reads;
mod large_writes;
mod own_files;
pub mod page_checksum;
mod queued_writes;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::io;
use std::mem::transmute;
use std::os::fd::IntoRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Once, OnceLock};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc::{self, off_t};
use rusqlite::ffi;

pub use self::large_reads::with_large_reads;
pub(crate) use self::large_reads::{ScanRole, with_large_scan};
pub use self::large_writes::with_large_writes;
use aspen_base::fs::directory_handle::{self, DirectoryEntry};
use aspen_base::fs::durable::{self, FILE_MODE};
use aspen_base::os::system_resources::Exhausted;

const VFS: &CStr = c"aspen";
const VFS_WITHOUT_LOCKS: &CStr = c"aspen-none";
/// Devices that SQLite opens.
const DEVICES: [&[u8]; 2] = [b"/dev/urandom", b"/dev/null"];
/// Room for the longest suffix that SQLite appends to a database's path, and for the terminating
/// NUL.
const SUFFIX_BYTES: usize = "-journal".len() + 1;

thread_local! {
    static HAS_FAILED_READ: Cell<bool> = const { Cell::new(false) };
}

/// Whether a read of SQLite has failed on this thread since the last call.
pub fn take_failed_read() -> bool {
    HAS_FAILED_READ.take()
}

/// The name of the VFS for Aspen's connections. Only connections that use it get the replacements.
pub(crate) fn vfs() -> &'static CStr {
    install();
    VFS
}

/// Like [`vfs`], for a connection that takes no locks.
pub(crate) fn vfs_without_locks() -> &'static CStr {
    install();
    VFS_WITHOUT_LOCKS
}

/// Installs the replacements, once per process. Connections that an embedding program opens itself
/// are not affected.
fn install() {
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        if replace_system_calls().is_some() {
            own_files::register(VFS, c"unix");
            own_files::register(VFS_WITHOUT_LOCKS, c"unix-none");
        }
    });
}

/// Replaces the entries in SQLite's table of system calls. A call on a file that is not Aspen's goes on to
/// the function that SQLite had before, which may be the embedding program's own replacement. `None` if
/// this build of SQLite does not let system calls be replaced.
fn replace_system_calls() -> Option<()> {
    type Untyped = unsafe extern "C" fn();
    // SAFETY: `sqlite3_vfs_find` initializes SQLite, whose VFS objects are static.
    let (unix, get, set) = unsafe {
        let unix = ffi::sqlite3_vfs_find(c"unix".as_ptr());
        let vfs = unix.as_ref()?;
        (unix, vfs.xGetSystemCall?, vfs.xSetSystemCall?)
    };
    macro_rules! replace {
        ($name:literal, $ours:ident($($argument:ident: $type:ty),*) -> $result:ty) => {{
            type Call = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: OnceLock<Call> = OnceLock::new();
            unsafe extern "C" fn choose($($argument: $type),*) -> $result {
                let call: Call = if own_files::is_in_call() { $ours } else { *ORIGINAL.wait() };
                // SAFETY: the caller's arguments, unchanged.
                unsafe { call($($argument),*) }
            }
            // SAFETY: `Call` is the type that `os_unix.c` calls the function by. Connections that are
            // open already reach the original, either directly or through `choose`.
            unsafe {
                if let Some(original) = get(unix, $name.as_ptr()) {
                    let _ = ORIGINAL.set(transmute::<Untyped, Call>(original));
                    set(unix, $name.as_ptr(), Some(transmute::<Call, Untyped>(choose)));
                }
            }
        }};
    }
    replace!(
        c"open",
        open(path: *const c_char, flags: c_int, mode: c_int) -> c_int
    );
    replace!(
        c"openDirectory",
        open_directory(path: *const c_char, out: *mut c_int) -> c_int
    );
    replace!(c"unlink", unlink(path: *const c_char) -> c_int);
    replace!(
        c"write",
        write(file: c_int, from: *const c_void, bytes: usize) -> isize
    );
    replace!(c"ftruncate", truncate(file: c_int, length: off_t) -> c_int);
    replace!(
        c"fchown",
        keep_owner(file: c_int, user: libc::uid_t, group: libc::gid_t) -> c_int
    );
    // A build of SQLite uses either `pread` or `pread64`, and either `pwrite` or `pwrite64`.
    replace!(
        c"pread",
        read_at(file: c_int, out: *mut c_void, bytes: usize, at: off_t) -> isize
    );
    replace!(
        c"pread64",
        read_at(file: c_int, out: *mut c_void, bytes: usize, at: off_t) -> isize
    );
    replace!(
        c"pwrite",
        write_at(file: c_int, from: *const c_void, bytes: usize, at: off_t) -> isize
    );
    replace!(
        c"pwrite64",
        write_at(file: c_int, from: *const c_void, bytes: usize, at: off_t) -> isize
    );
    Some(())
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
    let Ok(full) = directory_handle::lasting_path(path, room.saturating_sub(SUFFIX_BYTES)) else {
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
    // SQLite itself then gives the file the database's mode.
    let mode = FILE_MODE;
    let make = access & (OFlag::O_CREAT | OFlag::O_EXCL);
    let opened = DirectoryEntry::of(file).and_then(|entry| match access - make {
        access if make.contains(OFlag::O_EXCL) => entry.create(access, mode),
        access if make.is_empty() => entry.open(access),
        access => entry.open_or_create(access, mode),
    });
    if make.contains(OFlag::O_CREAT) {
        // A lack of inodes is not recorded: the code that reports the error checks for it.
        let has_inodes = || durable::free_inodes(durable::parent(file)) != Some(0);
        record_resize(opened.as_ref().err().filter(|_| has_inodes()));
    }
    let opened = opened.map(|file| file.into_raw_fd());
    // The new file may reuse the descriptor number of a closed file.
    to_syscall_result(opened.inspect(|file| large_reads::forget_piece_of(*file)))
}

/// See [`Exhausted::record_sqlite_resize`].
fn record_resize(error: Option<&io::Error>) {
    let no_room = error.filter(|error| durable::is_full(error));
    let number = no_room.and_then(io::Error::raw_os_error);
    Exhausted::record_sqlite_resize(number.map(Errno::from_raw));
}

/// `ftruncate(2)`, but records a lack of space: SQLite also uses this call to make files longer.
unsafe extern "C" fn truncate(file: c_int, length: off_t) -> c_int {
    // SAFETY: the caller's arguments, unchanged.
    let done = unsafe { libc::ftruncate(file, length) };
    let error = (done != 0).then(io::Error::last_os_error);
    record_resize(error.as_ref());
    done
}

/// Replaces `fchown(2)`. As root, SQLite gives each file that it opens beside a database to the
/// owner of the database, even a hard link to a file elsewhere. [`open`] has given new files their
/// owner.
extern "C" fn keep_owner(_: c_int, _: libc::uid_t, _: libc::gid_t) -> c_int {
    0
}

/// Opens the directory that holds a file, for SQLite to sync and close.
unsafe extern "C" fn open_directory(path: *const c_char, descriptor: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a C string, and a pointer for the descriptor.
    let (path, descriptor) = unsafe { (path_of(path), &mut *descriptor) };
    let opened = directory_handle::open_to_read(aspen_base::fs::durable::parent(path));
    *descriptor = to_syscall_result(opened.map(|dir| dir.into_raw_fd()));
    match *descriptor {
        -1 => ffi::SQLITE_CANTOPEN,
        _ => ffi::SQLITE_OK,
    }
}

unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: SQLite passes a C string.
    let path = unsafe { path_of(path) };
    to_syscall_result(
        DirectoryEntry::of(path)
            .and_then(|entry| entry.unlink())
            .map(|()| 0),
    )
}

unsafe extern "C" fn read_at(file: c_int, out: *mut c_void, length: usize, at: off_t) -> isize {
    if let Err(error) = large_writes::flush_before(file, at.cast_unsigned() + length as u64) {
        return to_syscall_result(Err(error)) as isize;
    }
    // SAFETY: SQLite passes a buffer of `length` bytes, which nothing else uses meanwhile.
    let buffer = unsafe { std::slice::from_raw_parts_mut(out.cast(), length) };
    if large_reads::read(file, buffer, at) {
        return length.cast_signed();
    }
    // SAFETY: the caller's arguments, unchanged.
    let read = unsafe { libc::pread(file, out, length, at) };
    if read < 0 && Errno::last() == Errno::EIO {
        HAS_FAILED_READ.set(true);
    }
    read
}

/// `write(2)`, but reports every lack of space as ENOSPC.
unsafe extern "C" fn write(file: c_int, bytes: *const c_void, length: usize) -> isize {
    // SAFETY: the caller's arguments, unchanged.
    normalize_errno(unsafe { libc::write(file, bytes, length) })
}

/// `pwrite(2)`, but reports every lack of space as ENOSPC. Inside [`with_large_writes`], the bytes
/// may only be buffered.
unsafe extern "C" fn write_at(
    file: c_int,
    bytes: *const c_void,
    length: usize,
    at: off_t,
) -> isize {
    // SAFETY: SQLite passes `length` bytes.
    let page = unsafe { std::slice::from_raw_parts(bytes.cast(), length) };
    large_reads::forget_piece_of(file);
    normalize_errno(match large_writes::append(file, page, at.cast_unsigned()) {
        Ok(true) => length.cast_signed(),
        Ok(false) => {
            // SAFETY: the caller's arguments, unchanged.
            unsafe { libc::pwrite(file, bytes, length, at) }
        }
        Err(error) => to_syscall_result(Err(error)) as isize,
    })
}

/// Returns the result of a write unchanged. If the write lacked space, sets `errno` to ENOSPC.
fn normalize_errno(written: isize) -> isize {
    if written < 0 && is_lack_of_space(&io::Error::last_os_error()) {
        Errno::ENOSPC.set();
    }
    written
}

/// Whether a write failed for a lack of space. If so, records its kind, which SQLite's error lacks.
fn is_lack_of_space(error: &io::Error) -> bool {
    let lacks_space = Exhausted::of(error).is_some_and(Exhausted::is_space);
    if let Some(number) = error.raw_os_error().filter(|_| lacks_space) {
        Exhausted::record_sqlite_space_error(Errno::from_raw(number));
    }
    lacks_space
}

/// Converts `result` to the convention of system calls: the value, or -1 with `errno` set.
fn to_syscall_result(result: io::Result<c_int>) -> c_int {
    result.unwrap_or_else(|error| {
        // Aspen's own errors, such as a refused link, have no error number.
        Errno::from_raw(error.raw_os_error().unwrap_or(libc::ELOOP)).set();
        -1
    })
}
