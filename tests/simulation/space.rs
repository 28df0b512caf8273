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

/// How much of a volume is free. A node's reserve on it is about 96 MiB.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Space {
    /// No room even for deletes.
    Nothing = 1,
    /// Room for deletes only, on a leader and on a follower.
    Deletes = 24,
    /// 90 % of the reserve.
    Low = 86,
    /// A little more than the reserve.
    Enough = 110,
}

/// The data directories that are short of space, with their backends.
static SHORT: Mutex<BTreeMap<PathBuf, (Backend, Space)>> = Mutex::new(BTreeMap::new());

pub(crate) fn set(dir: &Path, backend: Backend, space: Space) {
    SHORT.lock().insert(dir.to_owned(), (backend, space));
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
    let free = match SHORT.lock().get(path) {
        // redb would wait for room on the thread that applies entries, which is the simulation's own.
        Some((Backend::Redb, _)) if std::thread::current().name() != Some("space") => BLOCKS / 2,
        Some((_, space)) => *space as u64,
        None => BLOCKS / 2,
    };
    // SAFETY: the caller's promise; all fields are numbers.
    let stat = unsafe {
        to.write_bytes(0, 1);
        &mut *to
    };
    stat.f_frsize = 1 << 20;
    stat.f_blocks = BLOCKS;
    stat.f_bavail = free;
    0
}
