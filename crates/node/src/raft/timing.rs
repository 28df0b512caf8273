//! The timeouts that depend on each other. Those of elections and leases are fractions of
//! `raft.election_timeout_ms`. The others follow what does not change with that setting: the patience of a
//! client, the slowest supported disk, and the time for connecting. A timeout that concerns one module
//! stands in that module.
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

// Requests.

/// How long a request may wait for its result. This is enough for several elections at the default
/// timeouts, and it ends before a typical client gives up.
pub(super) const REQUEST_TIME: Duration = Duration::from_secs(10);

/// How long a request waits for a leader: two elections at the default timeouts.
pub(super) const LEADER_WAIT_LIMIT: Duration = Percent(50).of(REQUEST_TIME);

/// How long a write waits for space that is about to become free.
pub(super) const SPACE_TIME: Duration = Percent(50).of(REQUEST_TIME);

/// How long writes wait for another process's lock, counted from when the node noticed the lock. A
/// statement that a person runs manually usually ends sooner, and clients usually wait longer.
pub(super) const LOCK_TIME: Duration = Percent(50).of(REQUEST_TIME);

/// A node is behind if entries wait this long: its linearizable reads are about to time out.
pub(super) const BEHIND_TIME: Duration = Percent(50).of(REQUEST_TIME);

/// How long a leadership transfer holds writes back for the successor. The rest of their wait for a
/// leader is for the election.
pub(super) const MATCH_TIME: Duration = Percent(50).of(LEADER_WAIT_LIMIT);

// Operators' commands.

/// Timeout for a forwarded command. A command can have several steps on the leader, each with its
/// own timeout. If they take longer than this together, the command is unconfirmed.
pub(super) const COMMAND_TIME: Duration = Duration::from_secs(25);

/// The longest that a leadership transfer may take, however long the election timeout is.
pub(super) const MAX_TRANSFER_TIME: Duration = Duration::from_secs(8);

/// How long a change of members waits for a learner to catch up before it reports the learner's progress.
pub(super) const CATCH_UP_TIME: Duration = Duration::from_secs(8);

// Slow disks.

/// The slowest supported sync takes 3 s. The rest is a margin for measuring it.
pub(super) const SLOWEST_SYNC: Duration = Duration::from_millis(3_500);

/// A sync time that is too slow to serve writes. A write may wait for two syncs, and two of this length use
/// up most of [`REQUEST_TIME`].
pub(super) const TOO_SLOW: Duration = Duration::from_secs(4);

/// How long requests wait for a disk that completes nothing: two of the slowest syncs.
pub(super) const LONG_HANG: Duration = SLOWEST_SYNC.saturating_mul(2);

/// How long an append may wait for its response while no data flows: three syncs of a very slow disk.
pub(super) const APPEND_TIME: Duration = Duration::from_secs(10);

/// How long a candidate waits for a vote. The time is long because the voter must sync its vote first.
/// The wait does not delay a later election.
pub(super) const VOTE_TIME: Duration = Duration::from_secs(30);

/// How long unserved followers try to elect another leader, which is enough for the slowest supported
/// disks. Then they listen to the old leader again, because it cannot recover while it is ignored.
pub(super) const ELECTION_TIME: Duration = Duration::from_secs(25);

// Connecting.

/// How long connecting and the handshake may take.
pub(super) const CONNECT_TIME: Duration = Duration::from_secs(2);

/// The timeout for the TCP connection. `handshake::connect` says why it ends first.
pub(super) const TCP_CONNECT_TIME: Duration = Percent(90).of(CONNECT_TIME);

/// The timeout for asking which process runs at a node's address, within a peer's handshake.
pub(super) const IDENTIFY_TIME: Duration = Percent(35).of(CONNECT_TIME);

/// Every address of a host is tried within this time. The rest is for the lookup and the handshake.
pub(super) const ALL_STARTED: Duration = Percent(30).of(CONNECT_TIME);

/// How long to wait for a name server if an earlier response is available.
pub(super) const LOOK_UP_TIME: Duration = Percent(25).of(CONNECT_TIME);

/// The minimum timeout for connecting to a peer. A heartbeat's own timeout may be too short for that.
pub(super) const MIN_CONNECT_TIME: Duration = Percent(25).of(CONNECT_TIME);

// Snapshots and TTLs.

/// How long a leader waits before it offers a snapshot again.
pub(super) const SNAPSHOT_PAUSE: Duration = Duration::from_millis(500);

/// How long a refused snapshot is reported. After so many missing offers, no leader has one any more.
pub(super) const REFUSED_SNAPSHOT_TIME: Duration = SNAPSHOT_PAUSE.saturating_mul(60);

/// How often a node with timers asks whether its cluster works.
pub(super) const TTL_CONFIRM_INTERVAL: Duration = Duration::from_millis(250);

/// TTLs stop when the current wait is this much longer than usual. It is more than one interval, so that
/// the TTL clock sees every commit.
pub(super) const TTL_OVERDUE: Duration = Percent(120).of(TTL_CONFIRM_INTERVAL);

// Elections and leases.

/// The *stall timeout*: pending work that makes no progress for this long has stalled. It has a lower
/// bound, because even healthy disks sometimes take a tenth of a second for a sync.
pub(super) fn stall_timeout(election_timeout: Duration) -> Duration {
    election_timeout.max(Duration::from_millis(500))
}

/// A percentage of another timeout. A constant of this type is one of the election timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Percent(u32);

impl Percent {
    pub(super) const fn of(self, timeout: Duration) -> Duration {
        Duration::from_nanos_u128(timeout.as_nanos() * self.0 as u128 / 100)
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
    fn each_wait_ends_before_the_one_that_contains_it() {
        assert!(2 * TOO_SLOW < REQUEST_TIME && LONG_HANG < REQUEST_TIME);
        assert!(CATCH_UP_TIME + MAX_TRANSFER_TIME + CONNECT_TIME < COMMAND_TIME);
        assert!(LONG_HANG < APPEND_TIME && LONG_HANG < ELECTION_TIME && ELECTION_TIME < VOTE_TIME);
        assert!(LOOK_UP_TIME + ALL_STARTED + IDENTIFY_TIME < CONNECT_TIME);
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
