//! The state that the node shares with its state machine, and the retries of work that a full disk or
//! another process's lock blocks.
//!
//! The node waits until the disk has space or the lock is gone. An error would stop the node, and waiting
//! loses nothing, since the entries are durable in the log. Writes that arrive meanwhile are refused before
//! they enter the log: at once if the disk is full, or when a lock has lasted for [`LOCK_TIME`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};
use tokio::time::{Instant, timeout_at};

use super::disk::health::{HealthChannel, Lock};
use super::disk::waits::Waits;
use super::disk::work_counter::WorkCounter;
use crate::raft::corruption::state::CorruptionState;
use crate::raft::run_state::RunState;
use crate::raft::timing::LOCK_TIME;
use crate::store::{Fault, StorageError};
use aspen_base::fs::enospc_retry::EnospcRetry;

/// After a fault that may be transient ([`Fault::MayPass`]), the work is retried after each of these
/// pauses. If the last retry fails too, the fault counts as corruption.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];

/// State that the state machine shares with the node directly, bypassing openraft.
pub(crate) struct SharedState {
    /// Retries an operation until the disk has space for it.
    space: EnospcRetry,
    pub(crate) health: HealthChannel,
    pub(crate) corruption: Arc<CorruptionState>,
    /// Counts the batches of entries that are applied, and the flushes.
    pub(crate) applying: WorkCounter,
    /// Tells the flusher that the write buffer has entries.
    pub(crate) buffered: Notify,
    /// Counts the read transactions that `read_batcher` runs.
    pub(crate) reading: WorkCounter,
    /// The waits for the disk and for commits, as `liveness::disk_stall` last measured them.
    pub(crate) waits: Mutex<Waits>,
    /// Counts the batches of writes that have added data while this node led.
    pub(crate) adding_writes: AtomicU64,
    /// A leadership transfer holds this for writing, to keep new writes out of the log.
    pub(crate) transfer: RwLock<()>,
    pub(crate) run: RunState,
}

impl SharedState {
    pub(crate) fn new(health: HealthChannel) -> Self {
        Self {
            space: EnospcRetry::default(),
            health,
            corruption: Arc::default(),
            applying: WorkCounter::default(),
            buffered: Notify::new(),
            reading: WorkCounter::default(),
            waits: Mutex::default(),
            adding_writes: AtomicU64::new(0),
            transfer: RwLock::default(),
            run: RunState::default(),
        }
    }

    /// Why entries cannot be applied at the moment, if the disk is full.
    pub(crate) fn full(&self) -> Option<String> {
        self.space.reason()
    }

    /// Returns once work that needs the disk has stalled, whatever the reason.
    pub(crate) async fn until_hung(&self) {
        self.health.until(|it| it.hangs.then_some(())).await;
    }

    /// Whether writes should no longer wait for `lock`.
    pub(crate) fn is_long(&self, lock: &Lock) -> bool {
        Instant::now() >= self.deadline(lock)
    }

    /// The time at which writes stop waiting for `lock`.
    fn deadline(&self, lock: &Lock) -> Instant {
        if self.run.is_about_to_stop() {
            lock.since
        } else {
            lock.since + LOCK_TIME
        }
    }

    /// Ends the wait of writes for a lock now, since the node is about to stop.
    pub(crate) fn prepare_to_stop(&self) {
        self.run.about_to_stop.store(true, Ordering::Relaxed);
        self.health.wake();
    }

    /// Waits until there is no lock. Fails with the lock once writes should no longer wait for it.
    pub(crate) async fn unlocked(&self) -> Result<(), Lock> {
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

    /// Resolves with another process's lock, once that lock has lasted so long that writes are refused.
    pub(crate) async fn long_locked(&self) -> Lock {
        loop {
            self.health.until(|it| it.lock.as_ref().map(drop)).await;
            if let Err(lock) = self.unlocked().await {
                return lock;
            }
        }
    }

    /// Repeats `work` while it fails because of a full disk or a lock. After [`stop`](Self::stop),
    /// returns these errors too.
    pub(crate) fn retry_while_blocked<T>(
        &self,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> io::Result<T> {
        let exhausted_resource = |error: &StorageError| error.is_full().then(|| error.exhausted());
        // Other threads may wait at the same time, for the same reason or another.
        let mut was_locked = false;
        let result = loop {
            match self.space.retry(&mut work, exhausted_resource) {
                Err(error) if self.run.stopping.load(Ordering::Relaxed) => break Err(error),
                Err(error) => {
                    let Some(database) = error.locked() else {
                        break Err(error);
                    };
                    // The retry needs no pause: `work` itself waits for the lock before it fails.
                    was_locked = true;
                    self.health.update(|health| {
                        health.lock = Some(Lock {
                            since: health
                                .lock
                                .as_ref()
                                .map_or_else(Instant::now, |it| it.since),
                            database: database.to_owned(),
                            description: error.to_string(),
                        });
                    });
                }
                done => break done,
            }
        };
        // After an error the node exits, and the lock may still be held. So the lock stays in the report.
        if was_locked && result.is_ok() {
            self.health.update(|health| health.lock = None);
        }
        result.map_err(io::Error::other)
    }

    /// Like [`retry_while_blocked`](Self::retry_while_blocked), for work on the node's own state machine.
    /// Corruption does not stop the node: it is recorded in `self.corruption`, and its cause is returned as
    /// the inner error.
    pub(crate) fn unless_corrupt<T>(
        &self,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> io::Result<Result<T, String>> {
        self.retry_while_blocked(|| {
            let error = match self.retry_if_it_may_pass(&mut work) {
                Ok(done) => return Ok(Ok(done)),
                Err(error) => error,
            };
            let cause = error.corruption().ok_or(error)?;
            self.corruption.found(cause.clone());
            Ok(Err(cause))
        })
    }

    fn retry_if_it_may_pass<T>(
        &self,
        work: &mut impl FnMut() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut result = work();
        for pause in RETRY_PAUSES {
            let Err(failed) = &result else { break };
            let Some(Fault::MayPass(cause)) = failed.fault() else {
                break;
            };
            let path = failed.path().unwrap_or(self.health.data_dir()).to_owned();
            std::thread::sleep(pause);
            result = match work() {
                Ok(done) => {
                    self.corruption.note_passed(&path, &cause);
                    Ok(done)
                }
                // The fault was a failed sync, after which a backend refuses all work.
                Err(StorageError::Closed) => Err(StorageError::File {
                    path: "the state machine".into(),
                    source: io::Error::other(format!("a sync has failed: {cause}")),
                }),
                Err(error) => Err(error),
            };
        }
        result
    }

    /// Ends all retries, because the node stops.
    pub(crate) fn stop(&self) {
        self.run.stopping.store(true, Ordering::Relaxed);
        self.space.end();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::raft::LockReport;

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_a_brief_lock_and_not_for_a_long_one() {
        let just_brief = LOCK_TIME - Duration::from_millis(1);
        for (lasts, is_brief) in [(just_brief, true), (LOCK_TIME, false)] {
            let health = HealthChannel::new(LockReport::default(), "/data".as_ref());
            let shared = SharedState::new(health);
            let lock = Lock {
                since: Instant::now(),
                database: "/data/state-machine.db".into(),
                description: String::new(),
            };
            shared.health.update(|it| it.lock = Some(lock.clone()));
            let mut write = std::pin::pin!(shared.unlocked());
            assert!((&mut write).now_or_never().is_none());
            tokio::time::advance(lasts).await;
            assert_eq!(shared.is_long(&lock), !is_brief);
            if is_brief {
                assert!((&mut write).now_or_never().is_none());
                shared.health.update(|it| it.lock = None);
            }
            assert_eq!(write.await.is_ok(), is_brief);
        }
    }
}
