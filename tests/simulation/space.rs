//! The simulated free space. It replaces `statvfs`, so no run depends on the host's disk.

use std::collections::BTreeSet;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::libc;
use parking_lot::Mutex;

/// The size of every volume, in blocks of 1 MiB.
const BLOCKS: u64 = 100_000;

/// The data directories that have one block left.
static FULL: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(crate) fn fill(dir: &Path) {
    FULL.lock().insert(dir.to_owned());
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
    let is_full = FULL.lock().contains(path);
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
