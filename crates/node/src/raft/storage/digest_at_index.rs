//! Digests of this node's data, now or at a given log entry. A digest is a checksum of rows in key order.
//!
//! Two nodes can be compared only when both have applied the same entries. Under write load, two nodes are
//! rarely at the same entry at the same time. So the caller names a future entry, and each node pauses
//! applying after that entry. The pause ends when the state machine has opened a view (a consistent,
//! read-only state of its data), which takes milliseconds. The node then reads the view while applying
//! continues.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::raft::corruption::scrubber::Scrubber;
use crate::store::{StateDigests, StorageError};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::OPERATORS;

/// How long a node may take to apply the entry that it is asked about.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// If nothing is applied for this long, the node assumes that writes have stopped, and no longer
/// waits for the requested entry.
const IDLE_TIME: Duration = Duration::from_millis(500);
/// How often the node checks whether it has applied the entry.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time that applying pauses while a view is opened. Writes wait during this pause.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The log indexes after which applying pauses.
#[derive(Default)]
pub(crate) struct Barrier(watch::Sender<Vec<u64>>);

/// Removes a barrier when it is dropped.
struct BarrierGuard {
    barrier: Arc<Barrier>,
    at: u64,
}

impl Drop for BarrierGuard {
    fn drop(&mut self) {
        self.barrier.0.send_modify(|raised| {
            if let Some(position) = raised.iter().position(|at| *at == self.at) {
                raised.swap_remove(position);
            }
        });
    }
}

impl Barrier {
    fn raise(self: &Arc<Self>, at: u64) -> BarrierGuard {
        self.0.send_modify(|raised| raised.push(at));
        let barrier = Arc::clone(self);
        BarrierGuard { barrier, at }
    }

    /// Whether the entry at `index` has to be the last of its transaction.
    pub(super) fn is_at(&self, index: u64) -> bool {
        self.0.borrow().contains(&index)
    }

    /// Returns when the entry at `index` may be applied.
    pub(crate) async fn pass(&self, index: u64) {
        let may_apply = |raised: &Vec<u64>| raised.iter().all(|at| index <= *at);
        if may_apply(&self.0.borrow()) {
            return;
        }
        let mut raised = self.0.subscribe();
        let lowered = raised.wait_for(may_apply);
        if timeout(MAX_PAUSE, lowered).await.is_err() {
            // The view was not opened in time. Remove its barrier, so that later entries do not
            // pause again. `Digests::compute_at` then sees that the view is at another entry, and
            // returns `None`.
            self.0
                .send_modify(|raised| raised.retain(|at| index <= *at));
        }
    }
}

/// How all data is read: only for its digests, or in a scrub.
pub(crate) enum WholeRead {
    Digest,
    /// A scrub, which yields the same digests. `turn` keeps other scrubs out. With `accept`, the scrub
    /// takes the rows as they are, and gives them a new row checksum.
    Scrub {
        turn: OwnedMutexGuard<()>,
        accept: bool,
    },
}

/// Computes digests; a cheap handle.
#[derive(Clone)]
pub(crate) struct Digests {
    pub(crate) scrubber: Arc<Scrubber>,
    barrier: Arc<Barrier>,
}

impl Digests {
    pub(crate) fn new(scrubber: Scrubber) -> Self {
        Self {
            scrubber: Arc::new(scrubber),
            barrier: Arc::default(),
        }
    }

    /// Waits for any running scrub, and then scrubs the current data. Stops when the future is dropped.
    pub(crate) async fn scrub(&self, accept: bool) -> Result<StateDigests, StorageError> {
        let turn = Arc::clone(&self.scrubber.turn).lock_owned().await;
        Ok(self
            .compute(None, WholeRead::Scrub { turn, accept })
            .await?
            .0)
    }

    /// Waits for any running scrub, and then scrubs if the file still has no row checksum.
    pub(crate) async fn scrub_if_unchecked(&self) -> Result<(), StorageError> {
        let turn = Arc::clone(&self.scrubber.turn).lock_owned().await;
        let machine = Arc::clone(&self.scrubber.machine);
        let has_checksum = OPERATORS.run(move || machine.has_checksum()).await;
        if !has_checksum.unwrap_or(Err(StorageError::Closed))? {
            let accept = false;
            self.compute(None, WholeRead::Scrub { turn, accept })
                .await?;
        }
        Ok(())
    }

    /// Chooses a scrub, or only digests if another scrub is running: a comparison cannot wait for that
    /// scrub.
    pub(crate) fn scrub_if_idle(&self) -> WholeRead {
        let turn = Arc::clone(&self.scrubber.turn).try_lock_owned();
        turn.map_or(WholeRead::Digest, |turn| WholeRead::Scrub {
            turn,
            accept: false,
        })
    }

    /// The barrier that entries must pass before they are applied.
    pub(crate) fn barrier(&self) -> Arc<Barrier> {
        Arc::clone(&self.barrier)
    }

    /// The last entry that this node has applied.
    pub(crate) fn last_applied(&self) -> Option<LogId> {
        self.scrubber.machine.applied().last_applied
    }

    /// The digests of the current data. Reading stops when the future is dropped.
    pub(crate) async fn compute_now(&self) -> Result<StateDigests, StorageError> {
        Ok(self.compute(None, WholeRead::Digest).await?.0)
    }

    /// The digests of the data at the entry `index`, and how long reading took; `None` if this node
    /// has applied more already, does not reach that entry soon, or opens its view too late.
    pub(crate) async fn compute_at(
        &self,
        index: u64,
        how: impl FnOnce(&Self) -> WholeRead,
    ) -> Result<Option<(StateDigests, Duration)>, StorageError> {
        let raised = self.barrier.raise(index);
        let began = Instant::now();
        let (mut previous_applied, mut last_progress) = (None, began);
        loop {
            let applied = self.last_applied().map_or(0, |id| id.index);
            if applied == index {
                break;
            }
            if previous_applied.replace(applied) != Some(applied) {
                last_progress = Instant::now();
            }
            let is_late = began.elapsed() > CATCH_UP_TIME || last_progress.elapsed() > IDLE_TIME;
            if applied > index || is_late {
                return Ok(None);
            }
            sleep(POLL_INTERVAL).await;
        }
        let (digests, took) = self.compute(Some(raised), how(self)).await?;
        let at = digests.last_applied.map_or(0, |id| id.index);
        Ok((at == index).then_some((digests, took)))
    }

    /// Reads the data on a blocking thread. Removes the barrier `raised` once the view is open.
    async fn compute(
        &self,
        mut raised: Option<BarrierGuard>,
        how: WholeRead,
    ) -> Result<(StateDigests, Duration), StorageError> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let (stop, scrubber) = (Arc::clone(&cancelled), Arc::clone(&self.scrubber));
        let _cancel = CancelOnDrop(cancelled);
        let computing = OPERATORS.run(move || {
            let began = Instant::now();
            let on_view_taken = &mut || drop(raised.take());
            let digests = match how {
                WholeRead::Digest => scrubber.machine.digest(&stop, on_view_taken),
                WholeRead::Scrub {
                    turn: _turn,
                    accept,
                } => scrubber.run(&stop, on_view_taken, accept),
            };
            let digests = digests.inspect_err(|error| _ = scrubber.corruption.note(error));
            Ok((digests?, began.elapsed()))
        });
        computing.await.unwrap_or(Err(StorageError::Closed))
    }
}

/// Sets the cancellation flag when it is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_behind_a_barrier_wait_until_it_is_gone_and_never_for_long() {
        let barrier = Arc::new(Barrier::default());
        let began = Instant::now();
        let (first, second) = (barrier.raise(5), barrier.raise(5));
        assert!(barrier.is_at(5) && !barrier.is_at(6));
        barrier.pass(5).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        drop(first);
        // The other one still holds.
        let later = tokio::spawn(async move {
            sleep(MAX_PAUSE / 2).await;
            drop(second);
        });
        barrier.pass(6).await;
        assert!(later.await.is_ok());
        assert!(began.elapsed() >= MAX_PAUSE / 2 && began.elapsed() < MAX_PAUSE);
        let _forgotten = barrier.raise(7);
        barrier.pass(8).await;
        barrier.pass(9).await;
        assert!(began.elapsed() < 2 * MAX_PAUSE);
    }
}
