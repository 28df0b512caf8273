//! Notices that this node stays behind its cluster.
//!
//! The lag is measured in time, because a number of entries means little: a busy node applies thousands in
//! a moment. The node notes the last entry that it knows to be committed, and measures how long it takes to
//! apply that entry. Heartbeats carry the commit index, so this also works while the node's log is behind.

use std::sync::Arc;
use std::time::Duration;

use openraft::LogIdOptionExt as _;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::BEHIND_TIME;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How far this node is behind. Clones share the measure.
#[derive(Clone, Default)]
pub(crate) struct OwnLag(Arc<Mutex<Measure>>);

#[derive(Default)]
struct Measure {
    /// How many entries were committed when the current measurement began, and when it began. The
    /// measurement ends when the node has applied that many.
    goal: Option<(u64, Instant)>,
    /// How long the node took to reach the previous goal. A node that stays behind still reaches each goal
    /// eventually, and without this it would then seem to have caught up.
    previous: Duration,
    /// The number of entries that are committed, but not applied on this node.
    missing: u64,
}

impl Measure {
    fn record(&mut self, committed: u64, applied: u64) {
        self.missing = committed.saturating_sub(applied);
        if self.missing == 0 {
            *self = Self::default();
        } else if self.goal.is_none_or(|(goal, _)| applied >= goal) {
            self.previous = self.waited();
            self.goal = Some((committed, Instant::now()));
        }
    }

    fn waited(&self) -> Duration {
        self.goal.map_or(Duration::ZERO, |(_, at)| at.elapsed())
    }
}

impl OwnLag {
    /// Starts the task that measures.
    pub(crate) fn watch(&self, raft: &Raft) -> AbortHandle {
        let (measure, metrics) = (Arc::clone(&self.0), raft.metrics());
        let watching = async move {
            loop {
                sleep(POLL_INTERVAL).await;
                let metrics = metrics.borrow_watched();
                let committed = metrics.cluster_committed.next_index();
                let applied = metrics.last_applied.next_index();
                measure.lock().record(committed, applied);
            }
        };
        tokio::spawn(watching).abort_handle()
    }

    /// Says how far this node is behind, if it is.
    pub(crate) fn behind(&self) -> Option<String> {
        let measure = self.0.lock();
        let (missing, time) = (measure.missing, measure.previous.max(measure.waited()));
        let seconds = time.as_secs();
        (time >= BEHIND_TIME).then(|| {
            format!("this node is behind its cluster by {seconds} s; entries to apply: {missing}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_is_behind_for_as_long_as_it_applies_entries_late() {
        for (delay, is_behind) in [(1, false), (4, false), (6, true), (20, true)] {
            let lag = OwnLag::default();
            for second in 0..100_u64 {
                let applied = second.saturating_sub(delay);
                lag.0.lock().record(second * 10_000, applied * 10_000);
                let says = lag.behind().is_some();
                assert!(second <= delay || says == is_behind, "{delay} s, {second}");
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            lag.0.lock().record(1_000_000, 1_000_000);
            assert_eq!(lag.behind(), None);
        }
    }
}
