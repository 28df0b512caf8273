//! Temporary directories in memory.

use nix::sys::statvfs::statvfs;

/// What a test may need at once.
const NEEDED_BYTES: u64 = 2 << 30;

/// A directory in `/dev/shm` if that has enough space, else an ordinary temporary one. All tests
/// share the machine's disk, where a sync can take seconds. A leader then steps down, which is
/// correct but fails tests of other things.
pub fn quick_dir() -> tempfile::TempDir {
    let shared = std::path::Path::new("/dev/shm");
    let stat = statvfs(shared).ok();
    let free = stat.map_or(0, |stat| stat.blocks_available() * stat.fragment_size());
    match free >= NEEDED_BYTES {
        true => tempfile::tempdir_in(shared),
        false => tempfile::tempdir(),
    }
    .unwrap()
}
