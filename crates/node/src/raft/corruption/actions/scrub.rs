//! Decides when a node scrubs without an operator's request: once in each interval, and at once if its file
//! has no row checksum or was corrupt when the node stopped. While no member can repair a corrupt node, the
//! node repeats the scrub at growing intervals, because a disk that failed may work again.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::raft::corruption::periodic_comparison::FIRST_DELAY;
use crate::raft::error::report_storage_failure;
use crate::raft::storage::digest_at_index::Digests;
use aspen_base::os::blocking_pool::OPERATORS;
use aspen_base::protocol::api::corruption::Repair;
use aspen_base::telemetry::storage_failure::Operation;

/// How often the node checks whether a scrub is due. A scrub can become due at any time: a snapshot from an
/// older release, for example, has no row checksum.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest pause after a scrub that could not finish, for example on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a scrub is at least this many times the duration of that scrub.
const PAUSE_FACTOR: u32 = 20;
/// A node with peers waits `1 / SLACK` of the interval longer. So the periodic comparison, which includes a
/// scrub, comes first, and the data is not read twice.
const SLACK: u32 = 8;
/// The pause between the scrubs of a corrupt node doubles from this time up to [`LONGEST_RECHECK_PAUSE`].
const FIRST_RECHECK_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_RECHECK_PAUSE: Duration = Duration::from_hours(1);

/// Starts the task that schedules scrubs. An `interval` of zero turns only the periodic scrubs off.
pub(crate) fn start(digests: &Digests, interval: Duration) -> AbortHandle {
    let digests = digests.clone();
    let task = tokio::spawn(async move {
        tokio::join!(run(&digests, interval), recheck(&digests));
    });
    task.abort_handle()
}

/// Repeats the scrub while the node is corrupt and its repair is stuck.
async fn recheck(digests: &Digests) {
    let scrubber = &digests.scrubber;
    let mut changes = scrubber.corruption.subscribe();
    let mut pause = FIRST_RECHECK_PAUSE;
    loop {
        if changes.borrow_and_update().is_none() {
            pause = FIRST_RECHECK_PAUSE;
            // This cannot fail, because the scrubber holds the sender.
            let _ = changes.changed().await;
            continue;
        }
        sleep(FIRST_RECHECK_PAUSE).await;
        let corruption = scrubber.corruption.now();
        let is_stuck = corruption
            .is_some_and(|it| it.repair == Repair::NoSoundMember || it.obstacle.is_some());
        let last = scrubber.age_and_duration();
        let is_due = last.is_none_or(|(age, took)| age >= pause.max(PAUSE_FACTOR * took));
        if is_stuck && is_due && !scrubber.machine.is_migrating() {
            // If the scrub fails for any reason, the node stays corrupt and keeps reporting that.
            let _ = digests.scrub(false).await;
            pause = LONGEST_RECHECK_PAUSE.min(2 * pause);
        }
    }
}

async fn run(digests: &Digests, interval: Duration) {
    let (scrubber, started) = (&digests.scrubber, Instant::now());
    let corruption = &scrubber.corruption;
    // Scrub at once if the node was corrupt: an operator may have replaced the file while it was stopped.
    let mut was_corrupt = corruption.now().is_some();
    let poll = Some(interval)
        .filter(|it| !it.is_zero())
        .unwrap_or(POLL_INTERVAL);
    loop {
        let machine = Arc::clone(&scrubber.machine);
        let lacks_checksum = OPERATORS.run(move || !machine.has_checksum().unwrap_or(false));
        let lacks_checksum = lacks_checksum.await.unwrap_or(false);
        let slack = if corruption.is_alone() {
            Duration::ZERO
        } else {
            interval / SLACK
        };
        let is_old = scrubber
            .age_and_duration()
            .is_none_or(|(age, took)| age >= interval.max(PAUSE_FACTOR * took) + slack);
        let is_due =
            !interval.is_zero() && is_old && started.elapsed() >= FIRST_DELAY.min(interval) + slack;
        let is_intact = corruption.now().is_none();
        let is_wanted = std::mem::take(&mut was_corrupt) || is_intact && is_due;
        let scrubbed = if scrubber.machine.is_migrating() {
            Ok(())
        } else if is_wanted {
            digests.scrub(false).await.map(drop)
        } else if is_intact && lacks_checksum {
            digests.scrub_if_unchecked().await
        } else {
            Ok(())
        };
        if let Err(error) = scrubbed {
            // A full disk and a lock have their own messages.
            if !error.is_full() && error.locked().is_none() {
                report_storage_failure(Operation::Scrub, &scrubber.data_dir, error);
            }
            sleep(RETRY_PAUSE).await;
        }
        sleep(poll.min(POLL_INTERVAL)).await;
    }
}
