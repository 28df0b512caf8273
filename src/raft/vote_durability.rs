//! Tracks this node's votes until they are durable, and measures how long that takes.
//!
//! A candidate waits for a vote for [`VOTE_TIME`], and asks again only in a new term, which needs a
//! new sync. So voters whose syncs take longer elect no leader. This module finds that out, and
//! `stall` reports it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::election_timing::VOTE_TIME;

/// After this many election timeouts, a vote's sync time is too old to judge the disk by.
const MAX_AGE_TIMEOUTS: u32 = 5;

/// A cheap handle.
#[derive(Clone, Default)]
pub(super) struct Votes(Arc<watch::Sender<Saving>>);

#[derive(Default)]
struct Saving {
    /// Votes for other nodes that are not durable yet.
    pending: usize,
    /// The last two votes that became durable, the later one last.
    last: [Option<Saved>; 2],
}

#[derive(Clone, Copy)]
struct Saved {
    at: Instant,
    /// The sync time, excluding the wait for the previous vote.
    took: Duration,
}

impl Votes {
    /// Records that a vote is being saved. Call the returned function once the vote is durable.
    pub(super) fn saving(&self, is_for_other: bool) -> impl FnOnce() + Send + use<> {
        let (saving, began) = (Arc::clone(&self.0), Instant::now());
        saving.send_modify(|saving| saving.pending += usize::from(is_for_other));
        move || {
            saving.send_modify(|saving| {
                saving.pending -= usize::from(is_for_other);
                let (at, before) = (Instant::now(), saving.last[1]);
                let took = at - before.map_or(began, |before| began.max(before.at));
                saving.last = [before, Some(Saved { at, took })];
            });
        }
    }

    /// Returns once all votes for other nodes are durable, and never if the log has failed. Answers
    /// to other nodes wait for this.
    pub(super) async fn durable(&self) {
        if self.0.borrow().pending > 0 {
            // This cannot fail, because `self` holds the sender.
            let _ = self.0.subscribe().wait_for(|it| it.pending == 0).await;
        }
    }

    /// How long votes take at least, if that is longer than a candidate waits. One slow sync is not
    /// enough.
    pub(super) fn too_slow(&self, election: Duration) -> Option<Duration> {
        let [Some(first), Some(second)] = self.0.borrow().last else {
            return None;
        };
        let took = first.took.min(second.took);
        let is_recent = first.at.elapsed() < 2 * took + MAX_AGE_TIMEOUTS * election;
        (is_recent && took > VOTE_TIME.of(election)).then_some(took)
    }
}
