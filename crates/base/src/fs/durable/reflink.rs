//! Copies that share their blocks with the original.

use std::fs::File;
use std::os::fd::AsRawFd as _;

/// Clones the content of `from` into the empty file `to`, without moving any data. Returns false
/// on any error, usually because the file system cannot clone (btrfs, XFS and bcachefs can). Not
/// durable before `fsync`.
#[must_use]
pub fn reflink(from: &File, to: &File) -> bool {
    nix::ioctl_write_int!(ficlone, 0x94, 9);
    // SAFETY: both descriptors are open for the whole call; FICLONE takes a
    // descriptor by value and touches no memory of ours.
    unsafe { ficlone(to.as_raw_fd(), from.as_raw_fd().unsigned_abs().into()) }.is_ok()
}
