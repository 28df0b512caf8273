//! The state that the writer reports to the checkpointing thread and to `disk_reserve`. In this
//! module, "the log" is SQLite's write-ahead log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::store::disk_reserve::Pages;

/// The checkpointing thread is woken each time the log has grown by this much, and starts the writeback
/// of the new part. The Raft log's next sync waits for that writeback, so the step is small. With half
/// this step, the many small disk writes cost a single client more time than the shorter waits save.
const STEP_BYTES: u64 = 128 << 10;

/// The length of the write-ahead log as of the last commit.
#[derive(Default)]
pub(super) struct WalMonitor {
    page_bytes: AtomicU64,
    /// Pages in the log, whether or not they are in the database as well.
    pages: AtomicU64,
    /// The database's total number of pages, and its number of free pages.
    database_pages: Mutex<(u32, u32)>,
    /// The number of commits so far. While it does not change, the node is idle.
    commits: AtomicU64,
    stop: Mutex<bool>,
    changed: Condvar,
    threshold_bytes: u64,
}

impl WalMonitor {
    pub(super) fn new(threshold_bytes: u64) -> Self {
        Self {
            threshold_bytes,
            ..Self::default()
        }
    }

    /// Records that a database was opened. The length of its log is unknown, so one page is
    /// assumed: the checkpointing thread would ignore an empty log.
    pub(super) fn record_open(&self, page_bytes: u64) {
        self.page_bytes.store(page_bytes, Ordering::Relaxed);
        self.record_commit(1);
    }

    /// Records a commit, after which the log has `pages` pages.
    pub(super) fn record_commit(&self, pages: u64) {
        let bytes = |pages| pages * self.page_bytes.load(Ordering::Relaxed);
        let pages_before = self.pages.swap(pages, Ordering::Relaxed);
        self.commits.fetch_add(1, Ordering::Relaxed);
        let (before_bytes, bytes) = (bytes(pages_before), bytes(pages));
        let threshold = self.threshold_bytes;
        let crossed_limit = if bytes < threshold {
            before_bytes / STEP_BYTES < bytes / STEP_BYTES
        } else {
            before_bytes < threshold
        };
        if pages_before == 0 || crossed_limit {
            // Notify under the lock. Otherwise a thread that is between its check and its wait
            // would miss the notification.
            let _stop = self.stop.lock();
            self.changed.notify_all();
        }
    }

    pub(super) fn record_database(&self, all_and_unused_pages: (u32, u32)) {
        *self.database_pages.lock() = all_and_unused_pages;
    }

    pub(super) fn pages(&self) -> Pages {
        let (all, unused) = *self.database_pages.lock();
        Pages {
            all: u64::from(all) * self.page_bytes(),
            unused: u64::from(unused) * self.page_bytes(),
            in_wal: self.bytes(),
            ..Pages::default()
        }
    }

    /// The length of the log at which a checkpoint begins.
    pub(super) fn threshold(&self) -> u64 {
        self.threshold_bytes
    }

    /// Records that the log was reset. The caller blocks commits meanwhile.
    pub(super) fn record_reset(&self) {
        self.pages.store(0, Ordering::Relaxed);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.pages.load(Ordering::Relaxed) * self.page_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn page_bytes(&self) -> u64 {
        self.page_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        *self.stop.lock() = true;
        self.changed.notify_all();
    }

    pub(super) fn stopped(&self) -> bool {
        *self.stop.lock()
    }

    /// Waits until the log has grown by another step (see [`STEP_BYTES`]), or until `at_most` has
    /// passed. While the log is empty, waits for the next commit, without a time limit. Does not
    /// wait if the log has reached the threshold, unless `pinned` says that the last checkpoint did
    /// not complete. Returns false once the monitor is stopped.
    pub(super) fn wait(&self, at_most: Duration, pinned: bool) -> bool {
        let mut stop = self.stop.lock();
        if *stop {
            return false;
        }
        if pinned || self.bytes() < self.threshold_bytes {
            match self.bytes() {
                0 => self.changed.wait(&mut stop),
                _ => drop(self.changed.wait_for(&mut stop, at_most)),
            }
        }
        !*stop
    }
}
