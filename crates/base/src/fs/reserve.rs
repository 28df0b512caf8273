//! The space that a node keeps free on its volume, as far as it is known before the node runs.
//! `store::disk_reserve` has the exact figure.

use std::path::Path;

use indicatif::DecimalBytes;
use nix::sys::statvfs::statvfs;

use super::RESERVE_BYTES;

/// On a small file system, two [`unit()`]s are the file system's size divided by this number. That is 5 %,
/// as much as ext4 reserves.
const DIVISOR: u64 = 20;
/// The smallest `unit`. The reserve then has room for the largest batch of deletes.
pub const MIN_UNIT_BYTES: u64 = 4 << 20;

/// The free bytes and the size of the file system that holds `dir`; `None` if the file system cannot be
/// queried or does not know its size.
pub fn volume(dir: &Path) -> Option<(u64, u64)> {
    let stat = statvfs(dir).ok().filter(|stat| stat.blocks() > 0)?;
    let block = stat.fragment_size();
    Some((stat.blocks_available() * block, stat.blocks() * block))
}

/// The unit in which the reserve is measured on a volume of `size` bytes: 2.5 % of the volume, but at least
/// 4 MiB and at most 32 MiB.
pub fn unit(size: u64) -> u64 {
    (RESERVE_BYTES.min(size / DIVISOR) / 2).max(MIN_UNIT_BYTES)
}

/// A warning if a node in `dir` would refuse writes once `bytes` more are in use there.
pub fn warning_after(dir: &Path, bytes: u64) -> Option<String> {
    let (free, size) = volume(dir)?;
    // A new node reserves three units. On a large volume, half a unit more covers the Raft log's
    // write-ahead log.
    let reserve = unit(size) * 7 / 2;
    let left = free.saturating_sub(bytes);
    (left < reserve).then(|| {
        format!(
            "The space is enough for the copy, but leaves only about {} free. The node keeps up to {} \
             free, and refuses writes (507) with less. Free {} more",
            DecimalBytes(left),
            DecimalBytes(reserve),
            DecimalBytes(reserve - left)
        )
    })
}
