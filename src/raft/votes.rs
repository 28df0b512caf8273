//! This node's votes on their way to the disk, and elections among slow disks.
//!
//! openraft waits 0.3 election timeouts for a vote, and asks again only in a new term, which needs a
//! new sync. Voters whose syncs take longer would never elect anybody. So a node whose last vote was
//! slow does two things:
//!
//! - It gives its vote as soon as it grants a pre-vote, and answers when the vote is durable. A
//!   candidate repeats its pre-vote in the same term. So one of them finds the vote durable, and the
//!   request for the vote itself is answered at once.
//! - After it has voted for a candidate, it does not stand for election until that one has had the
//!   time to win.
//!
//! Both are safe at any time: to vote early only binds this node more, and nobody has to stand.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::election_timing::SLOW_VOTE;

/// A cheap handle.
#[derive(Clone, Default)]
pub(super) struct Votes(Arc<watch::Sender<Saving>>);

#[derive(Clone, Copy, Default)]
struct Saving {
    /// Votes for other nodes that are not durable yet.
    pending: usize,
    /// How long the last vote took to become durable.
    took: Duration,
    /// When it did, if it is for another node that was not elected yet.
    for_candidate: Option<Instant>,
}

impl Votes {
    /// Notes that a vote for another node is being saved. The result is to be called once that vote
    /// is durable.
    pub(super) fn saving_for_other(&self, is_elected: bool) -> impl FnOnce() + Send + use<> {
        let (saving, began) = (Arc::clone(&self.0), Instant::now());
        saving.send_modify(|saving| saving.pending += 1);
        move || {
            saving.send_modify(|saving| {
                saving.pending -= 1;
                saving.took = began.elapsed();
                saving.for_candidate = (!is_elected).then(Instant::now);
            });
        }
    }

    /// Notes that a vote for this node itself is durable, and how long that took.
    pub(super) fn saved_for_itself(&self, took: Duration) {
        self.0
            .send_modify(|saving| (saving.took, saving.for_candidate) = (took, None));
    }

    /// Returns once all votes for other nodes are durable, and never if the log has failed. Answers
    /// to other nodes wait for this.
    pub(super) async fn durable(&self) {
        if self.0.borrow().pending > 0 {
            // `self` has the sender, so that this does not fail.
            let _ = self.0.subscribe().wait_for(|it| it.pending == 0).await;
        }
    }

    /// Whether a candidate would hardly have waited for the last vote.
    pub(super) fn are_slow(&self, election: Duration) -> bool {
        self.0.borrow().took > SLOW_VOTE.of(election)
    }

    /// Whether this node leaves the election to another one for now. That one asks again within an
    /// election timeout, syncs its own vote, and syncs that it has won.
    pub(super) fn wait_for_candidate(&self, election: Duration) -> bool {
        let saving = *self.0.borrow();
        let may_win = |since: Instant| since.elapsed() < election + 2 * saving.took;
        let is_recent = saving.for_candidate.is_some_and(may_win);
        saving.pending > 0 || (is_recent && self.are_slow(election))
    }
}
