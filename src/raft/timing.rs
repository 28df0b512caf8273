//! How long nodes wait for each other, as fractions of `raft.election_timeout_ms`.
//! Also how long requests wait.
//!
//! After a voter has heard from its leader, it votes for no other node for [`VOTERS_LEASE`]. Then
//! it waits for a random time before it asks for votes: at least [`SHORTEST_WAIT`], at most the
//! length of the lease (openraft has one setting for the lease and this maximum). In election
//! timeouts, this gives:
//!
//! - A leader may be silent for 0.7 + 0.4 = 1.1 before any voter starts an election.
//! - A dead leader is replaced after at most 0.7 + 0.7 = 1.4, plus one round of votes.
//! - If two nodes ask for votes at once and neither wins, they wait again: 1.4 + 0.7 = 2.1.
//!
//! Slow syncs make a round of votes longer, and the next round waits for it (`vote_durability`).
//!
//! After a restart a voter does not know when it last heard from a leader: it waits for a whole
//! lease (`vote_lease`).
//!
//! openraft requires that the shortest wait is longer than the heartbeat interval. This holds,
//! because the configuration limits that interval to a third of the election timeout.

use std::time::Duration;

/// How long a request may wait for its result. This is enough for several elections at the default
/// timeouts, and it ends before a typical client gives up.
pub(super) const REQUEST_TIME: Duration = Duration::from_secs(10);

/// How long a request waits for a leader: two elections at the default timeouts.
pub(super) const LEADER_WAIT_LIMIT: Duration = Duration::from_secs(5);

/// The slowest supported sync takes 3 s. The rest is a margin for measuring it.
pub(super) const SLOWEST_SYNC: Duration = Duration::from_millis(3_500);

/// A sync time that is too slow to serve writes. A write may wait for two syncs, and two of this length use
/// up most of [`REQUEST_TIME`].
pub(super) const TOO_SLOW: Duration = Duration::from_secs(4);

/// How long requests wait for a disk that completes nothing: two of the slowest syncs.
pub(super) const LONG_HANG: Duration = SLOWEST_SYNC.saturating_mul(2);

/// The *stall timeout*: pending work that makes no progress for this long has stalled. It has a lower
/// bound, because even healthy disks sometimes take a tenth of a second for a sync.
pub(super) fn stall_timeout(election_timeout: Duration) -> Duration {
    election_timeout.max(Duration::from_millis(500))
}

/// A percentage of the election timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Percent(u32);

impl Percent {
    pub(super) fn of(self, election_timeout: Duration) -> Duration {
        election_timeout * self.0 / 100
    }
}

/// How long a voter votes for no other node after it has heard from its leader. Also how long a
/// leader accepts writes without a response from a majority.
pub(super) const VOTERS_LEASE: Percent = Percent(70);

/// The shortest time that a voter waits after its lease before it starts an election.
pub(super) const SHORTEST_WAIT: Percent = Percent(40);

/// The maximum age of a majority's responses for a lease read. It is less than half of
/// [`VOTERS_LEASE`], as a margin for clocks that run at different rates.
pub(super) const READERS_LEASE: Percent = Percent(33);

/// The minimum interval between heartbeats. openraft counts a heartbeat as failed if the next one
/// is due before its response. So the interval must be longer than a network round trip, which may
/// take a tenth of the election timeout.
pub(super) const SHORTEST_HEARTBEAT: Percent = Percent(15);

/// How long a node waits for a pre-vote, which needs no sync: openraft takes three quarters of
/// [`SHORTEST_WAIT`].
pub(super) const PRE_VOTE_TIME: Percent = Percent(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_for_reads_ends_before_half_of_that_for_votes() {
        for milliseconds in [50, 300, 1_000, 60_000] {
            let election_timeout = Duration::from_millis(milliseconds);
            assert!(2 * READERS_LEASE.of(election_timeout) < VOTERS_LEASE.of(election_timeout));
        }
    }

    #[test]
    fn a_dead_leader_is_replaced_within_two_election_timeouts() {
        let election_timeout = Duration::from_secs(1);
        let longest = 2 * VOTERS_LEASE.of(election_timeout);
        assert!(longest > election_timeout && longest < election_timeout * 3 / 2);
        assert!(
            VOTERS_LEASE.of(election_timeout) + SHORTEST_WAIT.of(election_timeout)
                > election_timeout
        );
    }
}
