//! Keeps some disk space free, so that every write that enters the Raft log can be completed. When
//! space is short, a write is refused before it enters the log.
//!
//! An entry in the log has to be applied, copied into snapshots and purged, and all of that takes
//! space. A node that accepted writes until the last block was used could do none of it. So a part
//! of the disk is reserved.
//!
//! A query for free space blocks if the file system hangs. So a background thread repeats the
//! query, and the checks before a write use its last result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use crate::telemetry::events;
use crate::telemetry::rate_limit::RateLimit;
use crate::threads::{self, NoThread};

/// Maximum size of the reserve. It is enough for some seconds of writing at full speed into the log
/// and the state machine, which is more than the requests in flight can write.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// On a small file system, the reserve is its size divided by this: 5 %, as in ext4.
pub const RESERVE_DIVISOR: u64 = 20;
/// How often free space is checked. The writes between two polls use a small part of the reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Shortest time between two messages that writes are refused, or accepted again.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Too little space to accept a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk is nearly full: {free} bytes are free in {}, {needed} must stay free; free some space \
     (df -h), and writes are taken again",
    dir.display()
)]
pub struct NoSpace {
    /// The data directory.
    pub dir: PathBuf,
    /// Bytes free.
    pub free: u64,
    /// Bytes that must stay free.
    pub needed: u64,
}

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Free {
    /// Free for users other than root.
    pub free: u64,
    /// What must stay free: with less, writes are refused.
    pub reserved: u64,
    /// The total size.
    pub size: u64,
}

/// The free space of a directory's file system, as it was a moment ago.
#[derive(Debug)]
pub struct Space {
    dir: PathBuf,
    /// The last result; `None` if the file system cannot be queried or does not know its size.
    latest: Mutex<Option<Free>>,
    messages: Mutex<FullDiskLogState>,
}

/// Decides when to report that writes are refused, or accepted again.
#[derive(Debug)]
struct FullDiskLogState {
    limit: RateLimit,
    /// Whether the last message said that writes are refused.
    reported_full: bool,
}

impl Space {
    /// Checks `dir` now, and then ten times a second until the returned value is dropped.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn watch(dir: &Path) -> Result<Arc<Self>, NoThread> {
        let space = Arc::new(Self {
            dir: dir.to_owned(),
            latest: Mutex::new(free(dir)),
            messages: Mutex::new(FullDiskLogState {
                limit: RateLimit::new(LOG_INTERVAL),
                reported_full: false,
            }),
        });
        let watched = Arc::downgrade(&space);
        threads::start("space", move || {
            while let Some(space) = watched.upgrade() {
                space.refresh();
                drop(space);
                std::thread::sleep(POLL_INTERVAL);
            }
        })?;
        Ok(space)
    }

    fn refresh(&self) {
        let space = free(&self.dir);
        *self.latest.lock() = space;
        self.log_change(self.check().as_ref().err());
    }

    /// Checks whether a write may enter the Raft log.
    ///
    /// # Errors
    /// When the file system has less than its reserve free.
    pub fn check(&self) -> Result<(), NoSpace> {
        // If the free space is unknown, the write is allowed. If the file system is broken, the
        // write then fails with a more precise error.
        match self.free() {
            Some(space) if space.free < space.reserved => Err(NoSpace {
                dir: self.dir.clone(),
                free: space.free,
                needed: space.reserved,
            }),
            _ => Ok(()),
        }
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether at least twice the reserve is free; also true if the free space is unknown. A node
    /// needs this margin to take over as leader, or to keep a longer Raft log while it sends a
    /// snapshot. With less, it would soon have to refuse writes.
    #[must_use]
    pub fn is_ample(&self) -> bool {
        self.free()
            .is_none_or(|space| space.free >= 2 * space.reserved)
    }

    /// The result of the last query; `None` if the query failed, or the file system does not know
    /// its size.
    #[must_use]
    pub fn free(&self) -> Option<Free> {
        *self.latest.lock()
    }

    /// Logs that writes are refused, or accepted again, when that changes. Free space may cross the
    /// limit again and again, so there is at most one message per `LOG_INTERVAL`.
    fn log_change(&self, full: Option<&NoSpace>) {
        let mut messages = self.messages.lock();
        if messages.reported_full == full.is_some() || messages.limit.allow().is_none() {
            return;
        }
        messages.reported_full = full.is_some();
        match full {
            Some(full) => tracing::error!(
                target: "aspen::storage",
                MESSAGE_ID = events::DISK_FULL,
                "No write is taken: {full}"
            ),
            None => tracing::info!(
                target: "aspen::storage",
                MESSAGE_ID = events::DISK_RECOVERED,
                "There is space again in {}: writes are taken",
                self.dir.display()
            ),
        }
    }
}

/// The space of the file system that holds `dir`; `None` where it cannot be asked or does not know
/// its size.
pub(super) fn free(dir: &Path) -> Option<Free> {
    let stat = statvfs(dir).ok().filter(|stat| stat.blocks() > 0)?;
    let size = stat.blocks() * stat.fragment_size();
    Some(Free {
        free: stat.blocks_available() * stat.fragment_size(),
        reserved: reserve(size),
        size,
    })
}

/// What must stay free of a file system of `total` bytes.
fn reserve(total: u64) -> u64 {
    RESERVE_BYTES.min(total / RESERVE_DIVISOR)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_reserve_is_5_percent_and_no_more_than_64_mib() {
        assert_eq!(reserve(100 << 20), 5 << 20);
        assert_eq!(reserve(1 << 40), 64 << 20);
    }

    #[test]
    fn a_directory_with_space_takes_writes_and_a_missing_one_is_not_called_full() {
        let dir = tempfile::tempdir().unwrap();
        let free = crate::fs::durable::free_space(dir.path()).unwrap().unwrap();
        let space = Space::watch(dir.path()).unwrap();
        assert_eq!(space.check().is_ok(), free >= RESERVE_BYTES);
        let missing = Space::watch(&dir.path().join("none")).unwrap();
        assert_eq!(missing.check(), Ok(()));
    }

    #[test]
    fn a_full_disk_is_checked_again_automatically() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::watch(dir.path()).unwrap();
        let full = Free {
            free: 1,
            reserved: 2,
            size: 40,
        };
        *space.latest.lock() = Some(full);
        let again = (0..60_000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            space.free() != Some(full)
        });
        assert!(again, "it was never looked at again");
    }

    #[test]
    fn the_message_names_directory_and_numbers() {
        let full = NoSpace {
            dir: "/var/lib/aspen".into(),
            free: 1,
            needed: 2,
        };
        let text = full.to_string();
        for part in ["/var/lib/aspen", "1 bytes are free", "2 must stay free"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
