//! The simulated free space. It replaces `statvfs`, so no run depends on the host's disk.

use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use aspen::Backend;
use nix::libc;
use parking_lot::Mutex;

/// The size of every volume, in blocks of 1 MiB.
const BLOCKS: u64 = 100_000;

/// The data directories that have one block left, with their backends.
static FULL: Mutex<BTreeMap<PathBuf, Backend>> = Mutex::new(BTreeMap::new());

pub(crate) fn fill(dir: &Path, backend: Backend) {
    FULL.lock().insert(dir.to_owned(), backend);
}

/// The C library's function of that name, for this program.
///
/// # Safety
/// `path` is a C string, and `to` has room for the result.
#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(path: *const libc::c_char, to: *mut libc::statvfs) -> libc::c_int {
    // SAFETY: the caller's promise.
    let path = Path::new(OsStr::from_bytes(
        unsafe { CStr::from_ptr(path) }.to_bytes(),
    ));
    let is_full = match FULL.lock().get(path) {
        // redb would wait for room on the thread that applies entries, which is the simulation's own.
        Some(Backend::Redb) => std::thread::current().name() == Some("space"),
        backend => backend.is_some(),
    };
    // SAFETY: the caller's promise; all fields are numbers.
    let stat = unsafe {
        to.write_bytes(0, 1);
        &mut *to
    };
    stat.f_frsize = 1 << 20;
    stat.f_blocks = BLOCKS;
    stat.f_bavail = if is_full { 1 } else { BLOCKS / 2 };
    0
}
