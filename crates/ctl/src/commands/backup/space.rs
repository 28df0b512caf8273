//! Keeps a backup from taking the disk space that its node needs to accept writes.
//!
//! The node makes a copy in its data directory, and keeps it until the download ends. So a backup to the
//! node's own file system needs room for two copies, and leaves the room of one for the node to grow.

use std::path::Path;

use indicatif::DecimalBytes;

use crate::connection::client::Client;
use crate::connection::discover_members::{gauges_of, status_of};
use crate::error::CtlError;
use aspen_base::fs::reserve::volume;
use aspen_base::os::exit::Exit;
use aspen_node::store::disk_reserve::needed_for_backup;

/// A margin for what is written after the download, such as the record of its contents.
const OVERHEAD_BYTES: u64 = 128 << 10;

/// The bytes to free in `dir` for a download of this `length`, on whichever file system it is.
pub(super) fn missing_for_file(dir: &Path, length: u64) -> u64 {
    let needed = length.saturating_add(OVERHEAD_BYTES);
    volume(dir).map_or(0, |(free, _)| needed.saturating_sub(free))
}

/// The file system of a node's data directory, as the node reports it.
pub(super) struct NodeDisk {
    size: u64,
    free: u64,
    reserved: u64,
    /// About the size of a backup.
    live_bytes: u64,
    pub(super) cluster: Option<String>,
    /// Whether the node is likely to send a good backup.
    pub(super) is_healthy: bool,
}

impl NodeDisk {
    /// `None` if the node does not tell. That prevents no backup.
    pub(super) fn fetch(client: &Client, endpoint: &str) -> Option<Self> {
        let gauge = gauges_of(client, endpoint)?;
        let size = gauge("aspen_disk_size_bytes")?;
        let status = status_of(client, endpoint).ok()?;
        let storage = &status.storage;
        let file_bytes = storage.database_bytes + storage.wal_bytes.unwrap_or(0);
        Some(Self {
            size,
            free: gauge("aspen_disk_free_bytes")?,
            reserved: gauge("aspen_disk_reserved_bytes")?,
            live_bytes: file_bytes.saturating_sub(storage.reclaimable_bytes.unwrap_or(0)),
            is_healthy: status.integrity.damage.is_none() && status.members_differ.is_none(),
            cluster: status.cluster_id,
        })
    }

    /// Whether `dir` is on this file system. The size tells, because the data directory may be hidden from
    /// this process. Another file system of exactly that size merely keeps some space free, too.
    pub(super) fn holds(&self, dir: &Path) -> bool {
        volume(dir).is_some_and(|(_, size)| size == self.size)
    }

    /// The bytes to free for a backup to this file system.
    pub(super) fn missing_for_backup(&self, dir: &Path) -> u64 {
        needed_for_backup(self.live_bytes, 2, self.reserved).saturating_sub(self.free_now(dir))
    }

    /// Call it before the node makes its copy for a backup in `dir`.
    pub(super) fn require_room_for_copy(&self, dir: &Path) -> Result<(), CtlError> {
        self.require(self.live_bytes, self.free_now(dir))
    }

    /// Call it before the node's copy of this `length` is saved in `dir`.
    pub(super) fn require_room_in(&self, dir: &Path, length: u64) -> Result<(), CtlError> {
        if !self.holds(dir) {
            return Ok(());
        }
        self.require(length, self.free_now(dir))
    }

    /// The node's own figure is a moment old.
    fn free_now(&self, dir: &Path) -> u64 {
        match volume(dir) {
            Some((free, size)) if size == self.size => free,
            _ => self.free,
        }
    }

    fn require(&self, bytes: u64, free: u64) -> Result<(), CtlError> {
        let needed = needed_for_backup(bytes, 1, self.reserved);
        if free >= needed {
            return Ok(());
        }
        let message = format!(
            "no backup was made, because it would take space that the node needs: a copy takes {}, \
             {} are free on the node's disk, and {} must stay free. Free some space (df -h), or \
             back up to another disk, without --keep",
            DecimalBytes(bytes),
            DecimalBytes(free),
            DecimalBytes(needed - bytes)
        );
        Err(CtlError::Partial {
            message,
            exit: Exit::Io.code(),
        })
    }
}
