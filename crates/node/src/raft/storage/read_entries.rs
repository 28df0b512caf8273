//! Reads entries of the Raft log without blocking the event loop.

use std::io;
use std::ops::Range;

use crate::raft::types::{RaftEntry, from_entry};
use aspen_base::os::blocking_pool::blocking;
use aspen_migration::raft_log::Log;

/// Entries in memory are read on the event loop up to this total size, because decoding them is
/// quick.
const SMALL_BYTES: u64 = 1 << 20;

/// Larger entries, and entries that are not in memory, are read on a blocking thread.
pub(super) async fn read_entries(
    log: &Log,
    range: Range<u64>,
    max_bytes: u64,
) -> io::Result<Vec<RaftEntry>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let entries = if let Some(recent) = log.read_recent(&range, max_bytes.min(SMALL_BYTES)) {
        recent
    } else {
        let log = log.clone();
        blocking(move || log.read(range, max_bytes))
            .await
            .map_err(io::Error::other)?
    };
    let entries = entries.map_err(io::Error::other)?;
    entries.into_iter().map(from_entry).collect()
}
