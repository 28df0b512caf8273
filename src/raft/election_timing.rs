//! How long nodes wait for each other, as fractions of `raft.election_timeout_ms`.
//!
//! A voter that has heard from its leader elects no other for [`VOTERS_LEASE`]. Then it waits for a
//! random time before it asks for votes: at least [`SHORTEST_WAIT`], at most the length of the
//! lease (openraft has one setting for the lease and this maximum). So a leader may be silent for
//! 1.1 election timeouts. It is replaced after at most 1.4 timeouts and a round of votes, or after
//! 2.1 if two nodes ask at once and neither wins.
//!
//! After a restart a voter does not know when it last heard from a leader: it waits for a whole
//! lease (`vote_lease`).
//!
//! Three heartbeats fit into an election timeout. So the shortest wait is longer than a heartbeat,
//! which openraft requires.

use std::time::Duration;

/// A percentage of the election timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Percent(u32);

impl Percent {
    pub(super) fn of(self, election: Duration) -> Duration {
        election * self.0 / 100
    }
}

/// How long a voter that has heard from its leader elects no other, and how long a leader keeps
/// leading without an answer from a majority.
pub(super) const VOTERS_LEASE: Percent = Percent(70);

/// The shortest time that a voter waits after its lease before it starts an election.
pub(super) const SHORTEST_WAIT: Percent = Percent(40);

/// The maximum age of a majority's answers for a lease read. It is less than half of
/// [`VOTERS_LEASE`], as a margin for clocks that run at different rates.
pub(super) const READERS_LEASE: Percent = Percent(33);

/// The shortest time between heartbeats. openraft waits for an answer only until the next
/// heartbeat. So this must be longer than a round trip, which may take a tenth of the election
/// timeout.
pub(super) const SHORTEST_HEARTBEAT: Percent = Percent(15);

/// How long a candidate waits for a vote: openraft takes three quarters of [`SHORTEST_WAIT`].
pub(super) const VOTE_TIME: Percent = Percent(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_for_reads_ends_before_half_of_that_for_votes() {
        for milliseconds in [50, 300, 1_000, 60_000] {
            let election = Duration::from_millis(milliseconds);
            assert!(2 * READERS_LEASE.of(election) < VOTERS_LEASE.of(election));
        }
    }

    #[test]
    fn a_dead_leader_is_replaced_within_two_election_timeouts() {
        let election = Duration::from_secs(1);
        let longest = 2 * VOTERS_LEASE.of(election);
        assert!(longest > election && longest < election * 3 / 2);
        assert!(VOTERS_LEASE.of(election) + SHORTEST_WAIT.of(election) > election);
    }
}
