//! Tells Aspen's files from those of a program that embeds the library.
//!
//! SQLite has one table of system calls for the whole process. So Aspen's connections use a VFS of their
//! own. It behaves like SQLite's Unix VFS, but *marks* the thread, by setting a thread-local flag, for the
//! duration of each call. A replaced system call reads that flag. The journal, the write-ahead log and its
//! index, temporary files and attached databases all use their connection's VFS.
//!
//! Invariants:
//!
//! - Each method that can reach a replaced system call marks the thread. Closing and locking reach none.
//! - No other VFS is changed, and the default stays the same.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::atomic::{AtomicUsize, Ordering};

use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};

thread_local! {
    static IS_IN_CALL: Cell<bool> = const { Cell::new(false) };
}

/// The offset of the [`Methods`] within a `sqlite3_file`. They follow SQLite's own part, which has the same
/// size in every Unix VFS.
static METHODS_AT: AtomicUsize = AtomicUsize::new(0);

/// Whether SQLite is working on one of Aspen's files on this thread.
pub(super) fn is_in_call() -> bool {
    IS_IN_CALL.get()
}

fn marked(call: impl FnOnce() -> Option<c_int>) -> c_int {
    let outer = IS_IN_CALL.replace(true);
    let code = call();
    IS_IN_CALL.set(outer);
    code.unwrap_or(ffi::SQLITE_IOERR)
}

#[repr(C)]
struct Vfs {
    /// Comes first, so that SQLite's pointer to the VFS points to this struct.
    marking: sqlite3_vfs,
    original: *mut sqlite3_vfs,
}

/// The methods of one open file: the wrappers that mark the thread, and the methods that they call.
struct Methods {
    marking: sqlite3_io_methods,
    original: &'static sqlite3_io_methods,
}

/// Registers a copy of the Unix VFS `original` as `name`. If that fails, no database opens with `name`.
pub(super) fn register(name: &'static CStr, original: &CStr) {
    // SAFETY: SQLite's VFS objects are static, and the copy is never freed.
    unsafe {
        let original = ffi::sqlite3_vfs_find(original.as_ptr());
        let Some(mut marking) = original.as_ref().copied() else {
            return;
        };
        let at = (marking.szOsFile.unsigned_abs() as usize).next_multiple_of(align_of::<Methods>());
        METHODS_AT.store(at, Ordering::Relaxed);
        marking.szOsFile = c_int::try_from(at + size_of::<Methods>()).unwrap_or(c_int::MAX);
        marking.zName = name.as_ptr();
        marking.xFullPathname = Some(super::full_path);
        marking.xOpen = Some(open);
        marking.xDelete = Some(delete);
        ffi::sqlite3_vfs_register(Box::into_raw(Box::new(Vfs { marking, original })).cast(), 0);
    }
}

/// Finds the [`Methods`] of `file` by their offset. The file's own pointer to its methods cannot be used
/// for this, because `checked_pages` replaces that pointer.
fn methods_of(file: *mut sqlite3_file) -> *mut Methods {
    file.wrapping_byte_add(METHODS_AT.load(Ordering::Relaxed))
        .cast()
}

/// A copy of `original` whose methods mark the thread. Only for a file that has its [`Methods`].
fn marking(original: &sqlite3_io_methods) -> sqlite3_io_methods {
    let mut methods = *original;
    macro_rules! mark {
        ($method:ident($($argument:ident: $type:ty),*)) => {{
            unsafe extern "C" fn call(file: *mut sqlite3_file, $($argument: $type),*) -> c_int {
                // SAFETY: `open` has stored the file's methods. The arguments are passed on unchanged.
                marked(|| unsafe { Some((*methods_of(file)).original.$method?(file, $($argument),*)) })
            }
            if methods.$method.is_some() {
                methods.$method = Some(call);
            }
        }};
    }
    mark!(xRead(out: *mut c_void, bytes: c_int, at: i64));
    mark!(xWrite(from: *const c_void, bytes: c_int, at: i64));
    mark!(xTruncate(length: i64));
    mark!(xSync(flags: c_int));
    mark!(xFileControl(operation: c_int, argument: *mut c_void));
    mark!(xShmMap(region: c_int, bytes: c_int, extend: c_int, out: *mut *mut c_void));
    mark!(xShmUnmap(remove: c_int));
    methods
}

unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    path: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: `register` has made `vfs`, so `file` has room for its methods. SQLite aligns a file to
    // eight bytes, and does not move it while it is open. Its own tables of methods are static.
    marked(|| unsafe {
        let vfs = (*vfs.cast::<Vfs>()).original;
        let code = (*vfs).xOpen?(vfs, path, file, flags, out_flags);
        if let Some(original) = (*file).pMethods.as_ref() {
            let (methods, marking) = (methods_of(file), marking(original));
            methods.write(Methods { marking, original });
            (*file).pMethods = &raw const (*methods).marking;
        }
        Some(code)
    })
}

unsafe extern "C" fn delete(vfs: *mut sqlite3_vfs, path: *const c_char, sync: c_int) -> c_int {
    // SAFETY: `register` has made `vfs`. The other arguments are passed on unchanged.
    marked(|| unsafe {
        let vfs = (*vfs.cast::<Vfs>()).original;
        Some((*vfs).xDelete?(vfs, path, sync))
    })
}
