//! Tracks this node's votes until they are durable, and measures how long that takes.
//!
//! A voter must sync its vote before it answers, and a candidate waits only [`VOTE_TIME`] for the
//! answer. The candidate's next attempt has a new term, so the voter must sync again. If the
//! voters' syncs always take longer than that wait, no leader is ever elected. This module detects
//! such slow syncs, and `disk_stall` reports them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::timing::VOTE_TIME;

/// After this many election timeouts, a vote's sync time is too old to judge the disk by.
const MAX_AGE_TIMEOUTS: u32 = 5;

/// Counts the pending votes, and keeps the sync times of the last two votes. Clones share the
/// state.
#[derive(Clone, Default)]
pub(crate) struct Votes(Arc<watch::Sender<VoteSyncs>>);

#[derive(Default)]
struct VoteSyncs {
    /// Votes for other nodes that are not durable yet.
    pending: usize,
    /// The last two votes that became durable, the later one last.
    last: [Option<SavedVote>; 2],
}

#[derive(Clone, Copy)]
struct SavedVote {
    /// When the vote became durable.
    at: Instant,
    /// The sync time, excluding the wait for the previous vote.
    took: Duration,
}

impl Votes {
    /// Records that a vote is being saved. Call the returned function once the vote is durable.
    pub(crate) fn begin_save(&self, is_for_other: bool) -> impl FnOnce() + Send + use<> {
        let (syncs, began) = (Arc::clone(&self.0), Instant::now());
        syncs.send_modify(|syncs| syncs.pending += usize::from(is_for_other));
        move || {
            syncs.send_modify(|syncs| {
                syncs.pending -= usize::from(is_for_other);
                let (at, previous) = (Instant::now(), syncs.last[1]);
                let took = at - previous.map_or(began, |previous| began.max(previous.at));
                syncs.last = [previous, Some(SavedVote { at, took })];
            });
        }
    }

    /// Returns once all votes for other nodes are durable. If the log fails to save one of them,
    /// this never returns. Answers to other nodes wait for this.
    pub(crate) async fn wait_until_durable(&self) {
        if self.0.borrow().pending > 0 {
            // This cannot fail, because `self` holds the sender.
            let _ = self.0.subscribe().wait_for(|it| it.pending == 0).await;
        }
    }

    /// The shorter sync time of the last two votes, if both are recent and both took longer than a
    /// candidate waits. Two votes are required, so that a single slow sync is not reported.
    pub(crate) fn slow_sync_time(&self, election_timeout: Duration) -> Option<Duration> {
        let [Some(first), Some(second)] = self.0.borrow().last else {
            return None;
        };
        let took = first.took.min(second.took);
        let is_recent = first.at.elapsed() < 2 * took + MAX_AGE_TIMEOUTS * election_timeout;
        (is_recent && took > VOTE_TIME.of(election_timeout)).then_some(took)
    }
}
