//! Decides when a node scrubs unasked: once for each interval, and at once if its file has no
//! checksum or was damaged when the node stopped.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::periodic_comparison::FIRST_DELAY;
use crate::os::blocking_pool::OPERATORS;
use crate::raft::error::report_storage_failure;
use crate::raft::store::digest_at_index::Digests;

/// How often the node looks whether a scrub is due. A snapshot from an older release, for example,
/// leaves a file without a checksum.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// After a scrub that could not finish, such as on a full disk, the next one waits at least so long.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a scrub is at least this many times as long as it took.
const PAUSE_FACTOR: u32 = 20;
/// A member waits `1 / SLACK` of the interval longer, so that the comparison comes first.
const SLACK: u32 = 8;

/// An `interval` of zero is never.
pub(crate) fn start(digests: &Digests, interval: Duration) -> AbortHandle {
    tokio::spawn(run(digests.clone(), interval)).abort_handle()
}

async fn run(digests: Digests, interval: Duration) {
    let (scrubber, started) = (&digests.scrubber, Instant::now());
    let damage = &scrubber.condition.damage;
    // An operator may have replaced the file.
    let mut was_damaged = damage.now().is_some();
    let poll = Some(interval)
        .filter(|it| !it.is_zero())
        .unwrap_or(POLL_INTERVAL);
    loop {
        let machine = Arc::clone(&scrubber.machine);
        let lacks_checksum = OPERATORS.run(move || !machine.has_checksum().unwrap_or(false));
        let lacks_checksum = lacks_checksum.await.unwrap_or(false);
        let slack = if damage.is_alone() {
            Duration::ZERO
        } else {
            interval / SLACK
        };
        let is_old = scrubber
            .age_and_duration()
            .is_none_or(|(age, took)| age >= interval.max(PAUSE_FACTOR * took) + slack);
        let is_due =
            !interval.is_zero() && is_old && started.elapsed() >= FIRST_DELAY.min(interval) + slack;
        let is_wanted = damage.now().is_none() && (lacks_checksum || is_due);
        if (std::mem::take(&mut was_damaged) || is_wanted)
            && !scrubber.machine.is_migrating()
            && let Err(error) = digests.scrub(false).await
        {
            // A full disk and a lock have their own messages.
            if !error.is_full() && error.locked().is_none() {
                report_storage_failure(error);
            }
            sleep(RETRY_PAUSE).await;
        }
        sleep(poll.min(POLL_INTERVAL)).await;
    }
}
