//! Conditions that keep entries from being applied: a full disk, or a lock that another process
//! holds.
//!
//! The node waits until the condition ends. An error would stop the node, and waiting loses
//! nothing, since the entries are durable in the log. Writes that arrive meanwhile are refused
//! before they enter the log: at once if the disk is full, or when a lock has lasted for
//! [`LOCK_TIME`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::time::{Instant, timeout_at};

use super::disk_health::{HealthChannel, LOCK_TIME, Lock};
use crate::storage::enospc_retry::EnospcRetry;
use crate::storage::{StorageError, Work};

/// Counts the operations that a thread has received and completed, for `disk_stall`.
#[derive(Default)]
pub(super) struct WorkCounter {
    asked: AtomicU64,
    done: Arc<AtomicU64>,
}

/// Counts an operation as completed when it is dropped.
pub(super) struct WorkGuard(Arc<AtomicU64>);

impl WorkCounter {
    pub(super) fn begin(&self) -> WorkGuard {
        self.asked.fetch_add(1, Ordering::Relaxed);
        WorkGuard(Arc::clone(&self.done))
    }

    pub(super) fn work(&self) -> Work {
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

/// State that the state machine shares with the node directly, bypassing openraft.
pub(super) struct ApplyCondition {
    /// Retries an operation until the disk has space for it.
    space: EnospcRetry,
    pub(super) health: HealthChannel,
    /// Counts the batches of entries that are applied.
    pub(super) applying: WorkCounter,
    /// Counts the read transactions that `reads` runs.
    pub(super) reading: WorkCounter,
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// Set while this node contacts the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    about_to_stop: AtomicBool,
    /// Set by [`stop`](Self::stop).
    pub(super) stopping: AtomicBool,
}

impl ApplyCondition {
    pub(super) fn new(health: HealthChannel) -> Self {
        Self {
            space: EnospcRetry::default(),
            health,
            applying: WorkCounter::default(),
            reading: WorkCounter::default(),
            started: AtomicBool::default(),
            forming_cluster: AtomicBool::default(),
            about_to_stop: AtomicBool::default(),
            stopping: AtomicBool::default(),
        }
    }

    /// Why entries cannot be applied at the moment, if the disk is full.
    pub(super) fn full(&self) -> Option<String> {
        self.space.reason()
    }

    /// Returns once work that needs the disk has stalled, whatever the reason.
    pub(super) async fn until_hung(&self) {
        self.health.until(|it| it.hangs.then_some(())).await;
    }

    /// Whether writes should no longer wait for `lock`.
    pub(super) fn is_long(&self, lock: &Lock) -> bool {
        Instant::now() >= self.deadline(lock)
    }

    /// The time at which writes stop waiting for `lock`.
    fn deadline(&self, lock: &Lock) -> Instant {
        match self.is_about_to_stop() {
            true => lock.since,
            false => lock.since + LOCK_TIME,
        }
    }

    /// Ends the wait of writes for a lock now, since the node is about to stop.
    pub(super) fn prepare_to_stop(&self) {
        self.about_to_stop.store(true, Ordering::Relaxed);
        self.health.wake();
    }

    /// Whether the node is about to stop.
    pub(super) fn is_about_to_stop(&self) -> bool {
        self.about_to_stop.load(Ordering::Relaxed)
    }

    /// Waits until there is no lock. Fails with the lock once writes should no longer wait for it.
    pub(super) async fn unlocked(&self) -> Result<(), Lock> {
        let mut changes = self.health.subscribe();
        loop {
            let Some(lock) = changes.borrow_and_update().lock.clone() else {
                return Ok(());
            };
            let deadline = self.deadline(&lock);
            if Instant::now() >= deadline {
                return Err(lock);
            }
            // Whether the lock changed or the deadline passed, the loop checks the lock again.
            let _ = timeout_at(deadline, changes.changed()).await;
        }
    }

    /// Resolves with a lock once writes no longer wait for it.
    pub(super) async fn long_locked(&self) -> Lock {
        loop {
            self.health.until(|it| it.lock.as_ref().map(drop)).await;
            if let Err(lock) = self.unlocked().await {
                return lock;
            }
        }
    }

    /// Repeats `work` while it fails because of a full disk or a lock. After [`stop`](Self::stop),
    /// returns these errors too.
    pub(super) fn retry_while_blocked<T>(
        &self,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> io::Result<T> {
        let exhausted_resource = |error: &StorageError| error.is_full().then(|| error.exhausted());
        // Other threads may wait at the same time, for the same reason or another.
        let mut locked_since = None;
        let result = loop {
            match self.space.retry(&mut work, exhausted_resource) {
                Err(error) if self.stopping.load(Ordering::Relaxed) => break Err(error),
                Err(error) => {
                    let Some(database) = error.locked() else {
                        break Err(error);
                    };
                    // The retry needs no pause: `work` itself waits for the lock before it fails.
                    let lock = Lock {
                        since: *locked_since.get_or_insert_with(Instant::now),
                        database: database.to_owned(),
                        description: error.to_string(),
                    };
                    self.health.update(|health| health.lock = Some(lock));
                }
                done => break done,
            }
        };
        // After an error the node ends, and the lock may still be there.
        if locked_since.is_some() && result.is_ok() {
            self.health.update(|health| health.lock = None);
        }
        result.map_err(io::Error::other)
    }

    /// Ends all retries, because the node stops.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.space.end();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::raft::LockReport;

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_a_brief_lock_and_not_for_a_long_one() {
        let just_brief = LOCK_TIME - Duration::from_millis(1);
        for (lasts, is_brief) in [(just_brief, true), (LOCK_TIME, false)] {
            let health = HealthChannel::new(LockReport::default(), "/data".as_ref());
            let condition = ApplyCondition::new(health);
            let lock = Lock {
                since: Instant::now(),
                database: "/data/state-machine.db".into(),
                description: String::new(),
            };
            condition.health.update(|it| it.lock = Some(lock.clone()));
            let mut write = std::pin::pin!(condition.unlocked());
            assert!((&mut write).now_or_never().is_none());
            tokio::time::advance(lasts).await;
            assert_eq!(condition.is_long(&lock), !is_brief);
            if is_brief {
                assert!((&mut write).now_or_never().is_none());
                condition.health.update(|it| it.lock = None);
            }
            assert_eq!(write.await.is_ok(), is_brief);
        }
    }
}
