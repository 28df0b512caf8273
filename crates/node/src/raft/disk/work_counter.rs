//! Counts work on the disk, so that a stall can be told from an idle node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aspen_migration::raft_log::work::Work;

/// Counts the operations that a thread has received and completed, for `disk_stall`.
#[derive(Default)]
pub(crate) struct WorkCounter {
    asked: AtomicU64,
    done: Arc<AtomicU64>,
}

/// Counts an operation as completed when it is dropped.
pub(crate) struct WorkGuard(Arc<AtomicU64>);

impl WorkCounter {
    pub(crate) fn begin(&self) -> WorkGuard {
        self.asked.fetch_add(1, Ordering::Relaxed);
        WorkGuard(Arc::clone(&self.done))
    }

    pub(crate) fn work(&self) -> Work {
        let done = self.done.load(Ordering::Relaxed);
        let asked = self.asked.load(Ordering::Relaxed);
        Work { asked, done }
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
