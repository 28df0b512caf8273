//! File leases, which show whether a file is open through another descriptor.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::libc::{F_SETLEASE, F_UNLCK, F_WRLCK, SIGURG, c_int, fcntl};

use super::attributes_and_quota::is_on_network_fs;

/// The `fcntl` command that chooses the signal which the holder of a lease gets when another
/// process opens the file (`asm-generic/fcntl.h`).
const F_SETSIG: c_int = 10;

/// Whether the file is open elsewhere, in any process; copies of the descriptor `file` do not count.
/// SQLite's locks do not show this: a connection holds no lock before its first read.
///
/// False if this process may not take a lease: the file is another user's, or the file system has
/// no leases. Also false on a network file system, which refuses leases for other reasons, too.
#[must_use]
pub fn is_open_elsewhere(file: &File) -> bool {
    match set_lease(file, F_WRLCK) {
        Ok(()) => set_lease(file, F_UNLCK).is_err(),
        Err(error) => error == Errno::EAGAIN && !is_on_network_fs(file),
    }
}

fn set_lease(file: &File, lease: c_int) -> nix::Result<()> {
    let file = file.as_raw_fd();
    // SAFETY: plain system calls on an open descriptor. If a process opens the file while the lease
    // is held, the kernel sends a signal. The default, SIGIO, would end this process, so SIGURG is
    // chosen, which is ignored by default.
    Errno::result(unsafe {
        fcntl(file, F_SETSIG, SIGURG);
        fcntl(file, F_SETLEASE, lease)
    })
    .map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;
    use crate::fs::durable;

    #[test]
    fn a_file_is_open_elsewhere_even_if_it_is_only_read_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "data").unwrap();
        let file = File::open(&path).unwrap();
        let _copy = file.try_clone().unwrap();
        assert!(!is_open_elsewhere(&file));
        let other = File::open(&path).unwrap();
        assert!(is_open_elsewhere(&file));
        drop(other);
        assert!(!is_open_elsewhere(&file));
    }

    /// Samba and NFS servers have leases, and give them up when the kernel asks.
    #[test]
    fn a_leased_file_is_opened_when_the_other_program_releases_the_lease() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "data").unwrap();
        let served = File::open(&path).unwrap();
        set_lease(&served, F_WRLCK).unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(served);
        });
        durable::open_to_write(&path).unwrap();
    }
}
