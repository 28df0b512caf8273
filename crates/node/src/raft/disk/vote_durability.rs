//! Tracks this node's votes until they are durable.
//!
//! An election takes two syncs, one after the other: the candidate's vote, and then those of the voters.
//! openraft's election timer runs meanwhile. On slow disks, each election would be overtaken by the next.
//!
//! So a node neither requests nor grants a pre-vote while its vote is [in flight](Votes::is_in_flight).
//! A new election then needs a quorum of nodes whose votes the last candidate has already counted. This
//! adapts to any sync time, and does not delay nodes with healthy disks.
//!
//! A voter cannot save time by voting at the pre-vote, because openraft fails on a vote for itself in a term
//! that it has not reached.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Counts the pending votes. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Votes(Arc<watch::Sender<VoteSyncs>>);

#[derive(Default)]
struct VoteSyncs {
    /// Votes for other nodes that are not durable yet. openraft itself waits for a candidate's own vote.
    pending: usize,
    /// When the latest vote became durable, whichever node it was for.
    last_durable: Option<Instant>,
}

impl Votes {
    /// Records that a vote is being saved. Call the returned function once the vote is durable.
    pub(crate) fn begin_save(&self, is_for_other: bool) -> impl FnOnce() + Send + use<> {
        let syncs = Arc::clone(&self.0);
        syncs.send_modify(|syncs| syncs.pending += usize::from(is_for_other));
        move || {
            syncs.send_modify(|syncs| {
                syncs.pending -= usize::from(is_for_other);
                syncs.last_durable = Some(Instant::now());
            });
        }
    }

    /// Returns once all votes for other nodes are durable. If the log fails to save one of them,
    /// this never returns. Responses to other nodes wait for this.
    pub(crate) async fn wait_until_durable(&self) {
        if self.0.borrow().pending > 0 {
            // This cannot fail, because `self` holds the sender.
            let _ = self.0.subscribe().wait_for(|it| it.pending == 0).await;
        }
    }

    /// Whether a vote is being synced, or has been durable for less than a `round_trip`, so that the
    /// winner's first heartbeat may still come.
    pub(crate) fn is_in_flight(&self, round_trip: Duration) -> bool {
        let syncs = self.0.borrow();
        let is_recent = |durable: Instant| durable.elapsed() < round_trip;
        syncs.pending > 0 || syncs.last_durable.is_some_and(is_recent)
    }
}
