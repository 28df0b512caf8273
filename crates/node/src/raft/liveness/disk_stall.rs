//! Measures how long this node waits for its disk and for its quorum, and detects a disk that hangs or
//! takes seconds for a sync.
//!
//! The log and the state machine each count requested and completed operations. If one of them
//! completes nothing for the stall timeout while work is pending, this node has *stalled*. The check
//! costs nothing, and it covers every cause: a disk that hangs, a full disk, a lock held by another
//! process.
//!
//! - A stall is logged when it begins and when it ends. It ends when nothing has hung for
//!   [`RECOVERY_TIMEOUTS`] stall timeouts. So a series of slow syncs is logged as one stall. A wait
//!   for space or for a lock has its own message (`disk::health`).
//! - Slow reads are only reported. The node counts as not ready, but it keeps its leadership and still
//!   accepts writes. Slow reads do not prove a fault: even a healthy disk may need seconds to read many
//!   keys that are not cached.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join4;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, ServerState};
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep};

use super::vote_lease::VoteLease;
use super::{give_way, observe, replace_leader, replication_stall};
use crate::raft::context::Context;
use crate::raft::disk::health::{DiskHealth, SlowReads, Stall};
use crate::raft::disk::waits::{Wait, Waits};
use crate::raft::router::Router;
use crate::raft::timing::{LONG_HANG, stall_timeout};
use aspen_migration::raft_log::work::Work;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A stall is over after this many stall timeouts in which nothing hangs.
const RECOVERY_TIMEOUTS: u32 = 3;

/// Reads count as slow when some are pending and none has completed for this long.
const SLOW_READ: Duration = Duration::from_secs(5);

/// Two tasks: one observes a node's disk, the other acts on elections and leadership.
pub(crate) struct StallMonitor {
    observing: AbortHandle,
    acting: AbortHandle,
}

impl StallMonitor {
    /// After this returns, the monitor neither enables elections nor transfers leadership. It still
    /// observes, because a disk may begin to hang while the node stops.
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

/// Starts the monitor. The monitor also enables elections: see [`give_way`].
pub(crate) fn watch(router: &Router, vote_lease: VoteLease) -> StallMonitor {
    let context = &router.context;
    let acting = join4(
        replace_leader::run(router.clone()),
        give_way::run(context.clone(), vote_lease),
        give_way::collect_reports(context.clone()),
        replication_stall::watch(context.clone()),
    );
    StallMonitor {
        observing: tokio::spawn(observe(context.clone())).abort_handle(),
        acting: tokio::spawn(acting).abort_handle(),
    }
}

async fn observe(context: Context) {
    let shared = &context.shared;
    let stall_timeout = stall_timeout(context.election_timeout);
    let (mut waits, mut reads) = (Waits::default(), Wait::default());
    let (mut last_poll, mut last_hang) = (Instant::now(), None);
    loop {
        sleep(POLL_INTERVAL).await;
        let now = Instant::now();
        // Count two intervals at most, so that a suspended process does not look like a hung disk.
        let passed = (now - last_poll).min(2 * POLL_INTERVAL);
        last_poll = now;
        advance(&mut waits, &context, passed);
        *shared.waits.lock() = waits;
        reads.advance(shared.reading.work(), passed);
        let waited = waits.for_disk();
        let hangs = waited >= stall_timeout;
        if hangs {
            last_hang = Some(now);
        }
        let is_over = last_hang.is_none_or(|last| now - last > RECOVERY_TIMEOUTS * stall_timeout);
        let current = Stall {
            part: if waits.log.current == waited {
                "the Raft log"
            } else {
                "the state machine"
            },
            waited,
            hangs_long: hangs && waited >= LONG_HANG,
        };
        let stall = next_stall(
            &context.gate.refresh_health(),
            hangs.then_some(current),
            is_over,
        );
        shared.health.update(|health| {
            // A stall or a full disk explains slow reads, and has its own message.
            if stall.is_none() && health.exhausted.is_none() {
                health.slow = (reads.current >= SLOW_READ).then_some(SlowReads(reads.current));
            }
            health.stall = stall;
            health.hangs = hangs;
        });
    }
}

fn advance(waits: &mut Waits, context: &Context, passed: Duration) {
    let mut work = context.log.work();
    waits.log.advance(work, passed);
    let syncs = context.log.syncs();
    work.asked += syncs;
    work.done += syncs;
    waits.sync.advance(work, passed);
    waits.apply.advance(context.shared.applying.work(), passed);
    let metrics = context.raft.metrics().borrow_watched().clone();
    let leads = metrics.state == ServerState::Leader;
    let appended = metrics.last_log_index.map_or(0, |last| last + 1);
    let entries = |done| Work {
        asked: if leads { appended } else { done },
        done,
    };
    waits.advance_commits(entries(metrics.local_committed.next_index()), passed);
    waits
        .writes
        .advance(entries(metrics.last_applied.next_index()), passed);
    let done = context.shared.adding_writes.load(Ordering::Relaxed);
    // A follower counts too, so that the wait does not begin anew if it is elected.
    let asked = done + u64::from(observe::progress(context).lacks_room());
    waits.room.advance(Work { asked, done }, passed);
}

/// The stall to report after a poll. `health` has the stall that was reported so far, and `current` is the
/// stall that the poll has found. No stall begins while a full disk or a lock explains the wait.
fn next_stall(health: &DiskHealth, current: Option<Stall>, is_over: bool) -> Option<Stall> {
    let is_explained = health.exhausted.is_some() || health.lock.is_some();
    match (&health.stall, current) {
        (None, _) if is_explained => None,
        (None, current) => current,
        (Some(_), _) if is_over => None,
        (Some(stall), Some(current)) => Some(Stall {
            waited: current.waited.max(stall.waited),
            ..current
        }),
        (Some(stall), None) => Some(Stall {
            hangs_long: false,
            ..stall.clone()
        }),
    }
}
