//! Every node runs its clock for TTLs, and the leader proposes the removal of the keys that are due.
//!
//! The leader's timers may lack a renewal that is in the log but not applied yet. That is safe, because an
//! `Expire` entry names each key together with the index of the write that has expired.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::raft::Consistency;
use crate::raft::liveness::leadership_transfer::is_established_leader;
use crate::raft::router::Router;
use crate::raft::timing::TTL_CONFIRM_INTERVAL;
use aspen_base::model::entry::Request;

/// Keys that become due within this time share an entry.
const INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of keys that one entry removes, because other writes wait behind that entry.
const MAX_KEYS: usize = 1000;
/// The first and the longest interval between two saves of the clock. The intervals begin short, so that
/// the saved clock advances even if the node is killed soon after each start.
const SAVE_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

pub(crate) fn start(router: &Router) -> AbortHandle {
    let router = router.clone();
    let task = tokio::spawn(async move {
        let mut next_save = (Instant::now(), SAVE_INTERVALS.0);
        loop {
            router.context.timers.until_any().await;
            tokio::select! {
                biased;
                () = run_clock(&router, &mut next_save) => {}
                () = expire_all(&router) => {}
            }
        }
    });
    task.abort_handle()
}

/// Keeps the clock running while the cluster works, and saves it. Never returns.
async fn run_clock(router: &Router, (save_at, interval): &mut (Instant, Duration)) {
    let (gate, timers) = (&router.context.gate, &router.context.timers);
    loop {
        let has_majority = match router.confirmation(Consistency::Lease) {
            Some(how) => router.confirm(how, Duration::ZERO).await.is_ok(),
            None => true,
        };
        // Heartbeats go on while nothing commits, so only the leader's report shows that the cluster works.
        let works = has_majority
            && gate.refusal().is_none()
            && router.context.space.takes_renewals()
            && router
                .leaders_report()
                .await
                .is_some_and(|report| !report.is_paused);
        if works {
            timers.confirm();
            if Instant::now() >= *save_at {
                timers.save(&router.context.log);
                *save_at = Instant::now() + *interval;
                *interval = SAVE_INTERVALS.1.min(*interval * 5 / 4);
            }
        }
        sleep(TTL_CONFIRM_INTERVAL).await;
    }
}

/// Proposes the removal of due keys whenever this node leads. Returns when no timers are left.
async fn expire_all(router: &Router) {
    let (raft, timers) = (&router.context.raft, &router.context.timers);
    let mut entry_keys = MAX_KEYS;
    while timers.count() > 0 {
        // A round removes more keys than writes have added since the last round. Writes wait behind the
        // round, so they cannot outpace the expiry.
        let limit = entry_keys * (1 + 2 * timers.take_started() / MAX_KEYS);
        let leads = is_established_leader(&raft.metrics().borrow_watched());
        let due = if leads { timers.due(limit) } else { Vec::new() };
        let entries = due.chunks(entry_keys).map(|keys| expire(router, keys));
        let has_failed = join_all(entries).await.contains(&false);
        // Halve the entries after a failure, because a nearly full disk has room only for small ones.
        entry_keys = if has_failed {
            entry_keys.min(due.len()).div_ceil(2)
        } else {
            MAX_KEYS.min(entry_keys + entry_keys.div_ceil(4))
        };
        if has_failed || due.len() < limit {
            sleep(INTERVAL).await;
        }
    }
}

async fn expire(router: &Router, keys: &[(String, u64)]) -> bool {
    let request = Request::Expire {
        keys: keys.to_vec(),
    };
    let is_applied = router.propose_as_leader(request).await;
    if is_applied {
        router.context.timers.forget(keys);
    }
    is_applied
}
