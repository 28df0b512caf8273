//! One record of what a node knows of its cluster's progress, and the decisions that follow from it: who
//! leads, whether the cluster is ready, whether a member may restart, and whether TTLs run. They are pure
//! functions; `observe` collects the facts.
//!
//! A heartbeat needs no disk, so it shows only that a member is reachable. What a member can store is
//! known from its [`Report`].
//!
//! A leader whose disk is full gives way at once only to a member with twice its reserve free. Followers with
//! less than that replace it after about 40 s (`replace_leader`).
//!
//! A member whose syncs take seconds needs about a minute to start or to join, and can report other members
//! as unreachable meanwhile. Its linearizable reads wait for its syncs, and can time out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::raft::disk::waits::Waits;
use crate::raft::timing::{LONG_HANG, REQUEST_TIME, SLOWEST_SYNC, TOO_SLOW, TTL_OVERDUE};
use aspen_base::protocol::peer::CommandRefusal;
use aspen_base::protocol::report::{LogProgress, Report, SpaceLevel};

/// A leader gives way to a voter whose quorum commits this many times as fast. With a smaller factor,
/// leadership would move back and forth between nodes with erratic disks.
const MUCH_FASTER: u32 = 4;

/// A leader whose state machine is blocked gives way once the wait is this many times another voter's
/// commit time. A shorter wait may be only a checkpoint, which takes several syncs.
const CHECKPOINT_SYNCS: u32 = 8;

/// A cluster without disk space for writes stays ready for this long, because it still serves reads and
/// deletes, and a purge of the log often makes room again.
const NO_ROOM_TIME: Duration = Duration::from_secs(30);

/// How many entries a voter may lack and still count as caught up. Under load some are always in
/// flight, and replicating this many takes less time than an election.
const MAX_LAG: u64 = 1_000;

/// Whether a member counts as reachable after this `silence`; false if it has never answered.
pub(crate) fn is_reachable(silence: Option<Duration>, election_timeout: Duration) -> bool {
    silence.is_some_and(|silence| silence <= election_timeout)
}

/// Whether a member with this `log` can be a part of a working quorum.
pub(super) fn can_store(log: &LogProgress) -> bool {
    log.room >= SpaceLevel::Writes && log.sync_time <= SLOWEST_SYNC
}

/// What a node knows of its cluster at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterProgress {
    pub(super) id: u64,
    /// The voters: one set, or the old and the new set during a change of voters.
    pub(super) voters: Vec<BTreeSet<u64>>,
    pub(super) election_timeout: Duration,
    pub(super) stall_timeout: Duration,
    pub(super) waits: Waits,
    /// This node's own report.
    pub(super) own: Report,
    /// Set if this node's large packets reach no quorum: see `replication_stall`.
    pub(super) cannot_replicate: bool,
    pub(super) others: BTreeMap<u64, Peer>,
}

/// What this node knows of another member. A node that does not lead knows only the `report`.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// The time since the member last answered a heartbeat or an append; `None` if it never has.
    pub(super) silence: Option<Duration>,
    /// How many entries of this node's log the member lacks.
    pub(super) lag: u64,
    /// Whether the member lacks entries that this node has purged.
    pub(super) needs_snapshot: bool,
    /// `None` if the member did not answer the last request for a report.
    pub(super) report: Option<Report>,
}

impl ClusterProgress {
    /// The progress of the Raft log on this node, and on each member that this node reaches.
    fn logs(&self) -> BTreeMap<u64, LogProgress> {
        let mut logs = BTreeMap::from([(self.id, self.own.log)]);
        for (id, peer) in &self.others {
            if let Some(report) = &peer.report {
                logs.insert(*id, report.log);
            } else if self.is_reachable(*id) {
                // The member answers heartbeats, so assume the best: on a slow link, its report waits
                // behind entries.
                logs.insert(*id, LogProgress::default());
            }
        }
        logs
    }

    /// Whether member `id` has answered this leader within one election timeout. The leader sends several
    /// heartbeats in that time.
    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        let peer = self.others.get(&id);
        peer.is_none_or(|peer| is_reachable(peer.silence, self.election_timeout))
    }

    /// How long the fastest quorum that includes `leader` takes: the sync time of its slowest log. Only logs
    /// with room for writes count, and the result is `None` if they form no such quorum.
    fn quorum_time(&self, leader: u64, logs: &BTreeMap<u64, LogProgress>) -> Option<Duration> {
        let time_of = |id: &u64| {
            let log = logs.get(id)?;
            (log.room >= SpaceLevel::Writes).then_some(log.sync_time)
        };
        let mut slowest = time_of(&leader)?;
        for voters in &self.voters {
            let mut times = Vec::from_iter(voters.iter().filter_map(time_of));
            times.sort_unstable();
            slowest = slowest.max(*times.get(voters.len() / 2)?);
        }
        Some(slowest)
    }

    /// How long a commit takes if this node leads. `None` if this node could take no writes.
    fn own_commit_time(&self) -> Option<Duration> {
        self.own.apply_time?;
        self.quorum_time(self.id, &self.logs())
    }

    /// How long a commit would take if member `id` led. `None` if that member should not take over.
    fn commit_time_of(&self, id: u64) -> Option<Duration> {
        let report = self.others.get(&id)?.report.as_ref()?;
        let mut logs = report.reaches.clone()?;
        logs.insert(id, report.log);
        if self.cannot_replicate {
            // This node has entries that the member never gets, so this node would not vote for the member.
            logs.remove(&self.id);
        }
        let time = self.quorum_time(id, &logs)?;
        Some(time.max(report.apply_time?))
    }

    /// How long this leader has kept writes waiting.
    fn waited(&self) -> Duration {
        self.waits.for_disk().max(self.waits.commit.current)
    }

    /// Whether this leader, or the quorum that it reaches, has too little room for writes.
    pub(crate) fn lacks_room(&self) -> bool {
        self.own.is_short_of_space() || self.quorum_time(self.id, &self.logs()).is_none()
    }

    /// Whether this leader should look for a [better one](Self::better_leader). Other slow work than
    /// writes is no reason, until the node begins to refuse writes for it: the members have not done that
    /// work, so their disks may be just as slow.
    pub(crate) fn is_in_trouble(&self) -> bool {
        self.own_commit_time().is_none()
            || self.waits.writes.current >= self.stall_timeout
            || self.waits.for_disk() >= LONG_HANG
    }

    /// Whether this node would be a bad leader, whatever the others are like.
    pub(crate) fn is_unfit(&self) -> bool {
        self.own.apply_time.is_none() || !can_store(&self.own.log)
    }

    /// The voter that should lead instead of this node, if any. That voter must be so much better that it
    /// would not give way to this node in turn.
    pub(crate) fn better_leader(&self) -> Option<u64> {
        let own = self.own_commit_time().unwrap_or(Duration::MAX);
        let apply = self.waits.apply.current;
        if own.max(apply) < self.stall_timeout {
            return None;
        }
        // Only a leader that is of no use for another reason than space gives way to a member without ample
        // space. Otherwise leadership would keep returning to a node that hovers around its reserve.
        let is_useless = !self.own.is_short_of_space() && own.max(apply) >= TOO_SLOW;
        let offers = self.voters.last()?.iter().filter_map(|id| {
            let room = self.others.get(id)?.report.as_ref()?.log.room;
            let time = self
                .commit_time_of(*id)
                .filter(|_| is_useless || room == SpaceLevel::Ample)?;
            let is_better = time <= SLOWEST_SYNC
                && (own >= TOO_SLOW.min(MUCH_FASTER * time) || apply >= CHECKPOINT_SYNCS * time);
            // A successor that has all entries takes over without waiting for an election.
            is_better.then_some((self.others.get(id)?.lag > 0, time, *id))
        });
        offers.min().map(|(_, _, id)| id)
    }

    /// The successor for a leadership transfer: the member `to`, or else the voter with the most entries,
    /// if possible one whose recent syncs were fast. The nodes in `excluded` were asked, and did not answer
    /// or cannot write. Fails with [`CommandRefusal::NotYet`] if no successor is available now.
    pub(super) fn successor(
        &self,
        to: Option<u64>,
        excluded: &BTreeSet<u64>,
    ) -> Result<u64, CommandRefusal> {
        let unavailable_reason = |id| {
            if excluded.contains(&id) {
                return Some(format!(
                    "node {id} does not answer, or its disk is slow or takes no writes"
                ));
            }
            self.unavailable_reason(id)
        };
        let mut voters: BTreeSet<u64> = self.voters.iter().flatten().copied().collect();
        if let Some(id) = to {
            if !voters.contains(&id) {
                let reason = format!(
                    "node {id} is a learner, and only a voter can lead; make it a voter first"
                );
                return Err(CommandRefusal::Refused(reason));
            }
            return unavailable_reason(id)
                .map_or(Ok(id), |reason| Err(CommandRefusal::NotYet(reason)));
        }
        voters.remove(&self.id);
        if voters.is_empty() {
            return Err(CommandRefusal::Refused("there is no other voter".into()));
        }
        let available = voters
            .iter()
            .copied()
            .filter(|id| unavailable_reason(*id).is_none());
        let lag = |id| self.others.get(&id).map(|peer| peer.lag);
        let best = available.max_by_key(|id| (!self.is_slow(*id), Reverse(lag(*id))));
        best.ok_or_else(|| {
            let reasons: Vec<_> = voters.into_iter().filter_map(unavailable_reason).collect();
            CommandRefusal::NotYet(format!(
                "no other voter can lead now: {}",
                reasons.join("; ")
            ))
        })
    }

    /// Set if this leader completes no writes, to a message with the cause. Neither the leader nor its
    /// followers are ready then.
    pub(super) fn outage(&self) -> Option<String> {
        // An occasional commit does not end the outage, if every write still times out.
        let expected = self.waits.log.expected().max(self.waits.latency.expected());
        let is_out = self.waited() >= LONG_HANG
            || expected >= REQUEST_TIME
            || self.waits.room.current >= NO_ROOM_TIME;
        if !is_out {
            return None;
        }
        let cause = if self.lacks_room() {
            "it finds no quorum with room on its disks"
        } else if self.waits.for_disk() >= self.stall_timeout {
            "it waits for its disk"
        } else {
            "it waits for the disks or the links of its followers"
        };
        Some(format!(
            "the leader, node {}, completes no writes: {cause}",
            self.id
        ))
    }

    /// Whether clients could not renew their keys in time, so that no TTL may run: a write waits longer than
    /// usual, or this leader has no room even for deletes. The state of the followers does not count: if they
    /// cannot store a renewal, the renewal waits.
    pub(super) fn is_paused(&self) -> bool {
        let writes = self.waits.writes;
        writes.current > writes.usual() + TTL_OVERDUE || self.own.log.room < SpaceLevel::Deletes
    }

    /// Whether member `id` has recently needed half of the stall timeout for a sync.
    pub(super) fn is_slow(&self, id: u64) -> bool {
        let log = self.logs().remove(&id).unwrap_or_default();
        log.sync_time >= self.stall_timeout / 2
    }

    /// Why this leader considers member `id` unreachable or behind; `None` if it is neither.
    pub(crate) fn unavailable_reason(&self, id: u64) -> Option<String> {
        let peer = self.others.get(&id)?;
        let lag = peer.lag;
        let Some(silence) = peer.silence else {
            return Some(format!("node {id} has not been heard of"));
        };
        let log = peer.report.as_ref().map(|report| report.log);
        let waited = log.unwrap_or_default().waited;
        let is_stuck = log.is_none_or(|log| log.room < SpaceLevel::Writes);
        if !self.is_reachable(id) {
            let seconds = silence.as_secs_f64();
            Some(format!("node {id} was last heard of {seconds:.1} s ago"))
        } else if lag > 0 && waited >= self.stall_timeout {
            let seconds = waited.as_secs_f64();
            Some(format!("node {id} has stored no entry for {seconds:.1} s"))
        } else if lag > MAX_LAG || peer.needs_snapshot || (lag > 0 && is_stuck) {
            Some(format!("node {id} lacks {lag} entries"))
        } else {
            None
        }
    }

    /// Why the cluster cannot rely on voter `id` while another one restarts.
    pub(crate) fn unreliable_reason(&self, id: u64) -> Option<String> {
        let peer = self.others.get(&id);
        let report = peer.map_or(Some(&self.own), |peer| peer.report.as_ref());
        self.unavailable_reason(id).or_else(|| match report {
            None => Some(format!("node {id} does not answer")),
            Some(report) if report.is_stalled => Some(format!("the disk of node {id} is stalled")),
            // A full voter counts only while the leader has space. If the leader is full too, a restart
            // stops no writes, and the operator may need the restart to move to a larger disk.
            Some(report) if report.is_short_of_space() && !self.own.is_short_of_space() => {
                Some(format!("node {id} is stopping, or its disk is full"))
            }
            Some(_) => None,
        })
    }
}

#[cfg(test)]
mod tests;
