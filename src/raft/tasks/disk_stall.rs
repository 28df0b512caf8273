//! Detects a disk that hangs or takes seconds for a sync, so that another node can lead.
//!
//! The log and the state machine each count requested and completed operations. If one of them
//! completes nothing for the stall timeout while work is pending, this node has *stalled*. The
//! stall timeout is the election timeout, but at least [`MIN_STALL_TIMEOUT`]. The check costs
//! nothing, and it covers every cause: a disk that hangs, a full disk, a lock held by another
//! process.
//!
//! - A leader that has stalled, is corrupt, or whose disk is nearly full, starts a hand-over if two
//!   conditions hold: another voter could lead, and a majority of the voters can store writes
//!   without the leader. The leader first asks the voters about their disks. So leadership does not
//!   move back and forth when all disks are slow or full.
//! - A stalled leader counts only voters whose recent syncs were fast (`append_latency`), because an
//!   election on slow disks costs more than it gains. If its disk hangs for good, the writes end. Then
//!   no voter has recent slow syncs any more, and the leader gives way after all.
//! - While an operation hangs, the node does not stand for election: it could not make its own vote
//!   durable.
//! - A stall is logged when it begins and when it ends. It ends when nothing has hung for
//!   [`RECOVERY_TIMEOUTS`] stall timeouts. So a series of slow syncs is logged as one stall. A wait
//!   for space or for a lock has its own message (`disk::health`).
//! - Slow reads are only reported. The node counts as not ready, but it keeps its leadership and still
//!   accepts writes. Slow reads do not prove a fault: even a healthy disk may need seconds to read many
//!   keys that are not cached.

use std::cmp::max_by_key;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::watch;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep};

use super::replication_stall::{self, ElectionHold};
use crate::raft::context::Context;
use crate::raft::disk::health::{DiskHealth, LONG_HANG, SlowReads, Stall};
use crate::raft::leader::leadership_transfer::{is_leader, transfer_time, try_transfer};
use crate::raft::leader::vote_lease::VoteLease;
use crate::storage::Work;

/// The minimum stall timeout, however short the election timeout is: even healthy disks sometimes
/// take a tenth of a second for a sync.
const MIN_STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How many times progress is checked within the stall timeout.
const POLLS_PER_TIMEOUT: u32 = 10;
/// A stall is over after this many stall timeouts in which nothing hangs.
const RECOVERY_TIMEOUTS: u32 = 3;

/// Reads count as slow when none has ended for this long.
const SLOW_READ: Duration = Duration::from_secs(5);

/// Tracks how long one part of the node has had pending work without completing any.
struct ProgressTracker {
    name: &'static str,
    /// The number of completed operations at the previous poll.
    done: u64,
    waited: Duration,
}

impl ProgressTracker {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            done: 0,
            waited: Duration::ZERO,
        }
    }

    /// Records a poll. `passed` is the time since the previous poll.
    fn advance(&mut self, work: Work, passed: Duration) {
        let waits = work.asked > work.done && work.done == self.done;
        self.waited = if waits {
            self.waited + passed
        } else {
            Duration::ZERO
        };
        self.done = work.done;
    }
}

/// Watches log and state machine, and decides whether the node stands for election.
struct Monitor {
    context: Context,
    vote_lease: VoteLease,
}

/// Two tasks: one observes a node's disk, the other acts on elections and leadership. The second
/// also runs [`replication_stall`].
pub(crate) struct StallMonitor {
    observing: AbortHandle,
    acting: AbortHandle,
}

impl StallMonitor {
    /// After this returns, the monitor does not enable elections or hand leadership over. It still
    /// observes: a disk may begin to hang while the node stops.
    pub(crate) async fn stop_acting(&self) {
        self.acting.abort();
        while !self.acting.is_finished() {
            yield_now().await;
        }
    }

    pub(crate) fn stop_observing(&self) {
        self.observing.abort();
    }
}

/// Starts the monitor. The monitor also enables elections, but not before `vote_lease` has expired,
/// and not while the cluster is being formed.
pub(crate) fn watch(context: &Context, vote_lease: VoteLease) -> StallMonitor {
    let monitor = Arc::new(Monitor {
        context: context.clone(),
        vote_lease,
    });
    let (observed, observations) = watch::channel(false);
    let acting = join(
        Arc::clone(&monitor).act(observations),
        replication_stall::watch(context.clone()),
    );
    StallMonitor {
        observing: tokio::spawn(monitor.observe(observed)).abort_handle(),
        acting: tokio::spawn(acting).abort_handle(),
    }
}

impl Monitor {
    /// After each poll, sends whether the log or the state machine hangs.
    async fn observe(self: Arc<Self>, observed: watch::Sender<bool>) {
        let gate = &self.context.gate;
        let stall_timeout = self.context.election_timeout.max(MIN_STALL_TIMEOUT);
        let interval = stall_timeout / POLLS_PER_TIMEOUT;
        let mut log = ProgressTracker::new("the Raft log");
        let mut machine = ProgressTracker::new("the state machine");
        let mut reads = ProgressTracker::new("reads");
        let (mut last_poll, mut last_hang) = (Instant::now(), None);
        loop {
            sleep(interval).await;
            let now = Instant::now();
            // Count two intervals at most, so that a suspended process does not look like a hung
            // disk.
            let passed = (now - last_poll).min(2 * interval);
            last_poll = now;
            let condition = &self.context.condition;
            log.advance(self.context.log.work(), passed);
            machine.advance(condition.applying.work(), passed);
            reads.advance(condition.reading.work(), passed);
            let slowest = max_by_key(&machine, &log, |part| part.waited);
            let (part, waited) = (slowest.name, slowest.waited);
            let hangs = waited >= stall_timeout;
            if hangs {
                last_hang = Some(now);
            }
            let is_over =
                last_hang.is_none_or(|last| now - last > RECOVERY_TIMEOUTS * stall_timeout);
            let health = gate.health();
            let slow = (reads.waited >= SLOW_READ).then_some(SlowReads(reads.waited));
            let stall = next_stall(
                &health,
                Stall {
                    part,
                    waited,
                    hangs,
                },
                is_over,
            );
            condition.health.update(|health| {
                // A stall or a full disk explains slow reads, and has its own message.
                if stall.is_none() && health.exhausted.is_none() {
                    health.slow = slow;
                }
                health.stall = stall;
                health.delayed = waited >= stall_timeout / 2;
                health.log_delayed = log.waited >= stall_timeout / 2;
                health.hangs = hangs;
                health.hangs_long = waited >= LONG_HANG;
            });
            observed.send_replace(hangs);
        }
    }

    async fn act(self: Arc<Self>, mut observations: watch::Receiver<bool>) {
        let context = &self.context;
        let earliest_election = self.vote_lease.earliest_election(context.election_timeout);
        let (condition, mut next_transfer) = (&context.condition, Instant::now());
        let mut election_hold = ElectionHold::default();
        while observations.changed().await.is_ok() {
            let hangs = *observations.borrow_and_update();
            let now = Instant::now();
            let must_not_campaign = election_hold.applies(context)
                || earliest_election.is_some_and(|end| now < end)
                || condition.run.forming_cluster.load(Ordering::Relaxed);
            let may_campaign = !hangs && !must_not_campaign;
            context.raft.runtime_config().elect(may_campaign);
            if now < next_transfer || !is_leader(&context.raft) {
                continue;
            }
            let is_full = context.gate.health().full().is_some();
            let has_begun = if is_full || condition.corruption.now().is_some() {
                try_transfer(context, |_| true).await
            } else if hangs {
                try_transfer(context, |id| !context.peers.append_latency().was_slow(id)).await
            } else {
                continue;
            };
            next_transfer = if has_begun {
                now + transfer_time(context.election_timeout)
            } else {
                now + context.election_timeout
            };
        }
    }
}

/// The stall that follows that of `health`, after a poll has found the wait `now`.
fn next_stall(health: &DiskHealth, now: Stall, is_over: bool) -> Option<Stall> {
    let is_explained = health.exhausted.is_some() || health.lock.is_some();
    match &health.stall {
        None => (now.hangs && !is_explained).then_some(now),
        Some(_) if is_over => None,
        Some(stall) if now.hangs => Some(Stall {
            waited: now.waited.max(stall.waited),
            ..now
        }),
        Some(stall) => Some(Stall {
            hangs: false,
            ..stall.clone()
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_waits_only_if_it_has_pending_work_and_makes_no_progress() {
        let step = Duration::from_millis(100);
        let mut worker = ProgressTracker::new("the Raft log");
        for (asked, done, waits) in [
            (0, 0, 0),
            // A part that makes progress between polls does not wait, however much work is pending.
            (5, 1, 0),
            (9, 2, 0),
            (9, 2, 1),
            (12, 2, 2),
            (12, 3, 0),
            (12, 3, 1),
            (12, 12, 0),
            (12, 12, 0),
        ] {
            worker.advance(Work { asked, done }, step);
            assert_eq!(worker.waited, waits * step, "{asked} asked, {done} done");
        }
    }

    #[test]
    fn a_stall_says_who_waits_and_for_how_long_and_whether_it_still_does() {
        let mut stall = Stall {
            part: "the Raft log",
            waited: Duration::from_millis(3210),
            hangs: true,
        };
        let text = "the disk does not answer: the Raft log has waited for it for 3.2 s";
        assert_eq!(stall.to_string(), text);
        stall.hangs = false;
        let text = "the disk is slow: the Raft log had to wait for it for 3.2 s";
        assert_eq!(stall.to_string(), text);
    }
}
