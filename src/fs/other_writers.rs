//! File leases, which show whether another descriptor has a file open for writing.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::libc::{F_RDLCK, F_SETLEASE, F_UNLCK, SIGURG, c_int, fcntl};

use super::attributes_and_quota::is_on_network_fs;

/// The `fcntl` command that chooses the signal which the holder of a lease gets when another
/// process opens the file (`asm-generic/fcntl.h`).
const F_SETSIG: c_int = 10;

/// Whether another descriptor has the file open for writing, in any process; `file` must be open
/// for reading only. SQLite's locks do not show this: a connection holds no lock before its first
/// read.
///
/// False if this process may not take a lease: the file is another user's, or the file system has
/// no leases. Also false on a network file system, which refuses leases for other reasons, too.
#[must_use]
pub fn is_written_elsewhere(file: &File) -> bool {
    match set_lease(file, F_RDLCK) {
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

    use nix::libc::F_WRLCK;

    use super::*;
    use crate::fs::durable;

    #[test]
    fn a_file_that_others_may_write_is_distinguished_from_one_that_they_only_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "data").unwrap();
        let file = File::open(&path).unwrap();
        let _reader = File::open(&path).unwrap();
        assert!(!is_written_elsewhere(&file));
        let other = File::options().write(true).open(&path).unwrap();
        assert!(is_written_elsewhere(&file));
        drop(other);
        assert!(!is_written_elsewhere(&file));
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
