//! The vote lease that this node may have granted before it was started.
//!
//! After a voter has heard from its leader, it votes for no other node for [`VOTERS_LEASE`]. The
//! leader relies on this lease to answer reads, and the lease is kept in memory only. So a node
//! that has ever voted waits for a whole lease after its start before it votes or stands for
//! election. openraft alone would bind only a node whose last vote is for an elected leader. A
//! leadership transfer is exempt, because the leader itself asks for that election.

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::timing::{SHORTEST_WAIT, VOTERS_LEASE};
use aspen_migration::raft_log::Log;

/// The time until which the node is bound by the lease; `None` if it cannot have granted one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteLease(Option<Instant>);

impl VoteLease {
    /// The lease that a node with this log may have granted before this start. A node that is
    /// alone, or has never voted, has granted none.
    pub(crate) fn of(log: &Log, alone: bool, election_timeout: Duration) -> Self {
        let has_voted = log.vote().is_some() && !alone;
        Self(has_voted.then(|| Instant::now() + VOTERS_LEASE.of(election_timeout)))
    }

    /// Whether the node is bound now.
    pub(crate) fn holds(self) -> bool {
        self.0.is_some_and(|end| Instant::now() < end)
    }

    /// The earliest time at which the node stands for election; `None` (at once) if it cannot have
    /// granted a lease. Each call adds a new random delay.
    pub(crate) fn earliest_election(self, election_timeout: Duration) -> Option<Instant> {
        // Nodes that were started together must not all ask for votes at once.
        let pause = SHORTEST_WAIT.of(election_timeout).mul_f64(rand::random());
        self.0.map(|end| end + pause)
    }
}
