//! The first start of a cluster that was founded on another one's data skips ahead in the log.
//!
//! Clients hold indexes of the old cluster, as fencing tokens and as positions of watches. How far it
//! came is unknown, and one backup may be restored twice. So the new index is taken from the time of
//! day: no cluster commits an entry in each microsecond.

use std::io;
use std::time::{Duration, SystemTime};

use crate::format::raft_metadata::LogId;
use crate::raft::store::state_machine::RaftAdapter;

/// 2026-01-01. From then on, microseconds stay below 2^52 for 140 years, so JavaScript can hold them.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// For a machine whose clock is not set: three years of 10,000 writes a second.
const LEAST_JUMP: u64 = 1_000_000_000_000;

/// Replays the log. Then skips ahead, if the log still ends with the entry `bootstrapped`.
pub(super) async fn replay_and_jump(
    adapter: &mut RaftAdapter,
    bootstrapped: Option<u64>,
) -> io::Result<()> {
    let last = adapter.log.bounds().last;
    let Some(last) = last.filter(|last| {
        Some(last.index) == bootstrapped && adapter.log.vote().is_some_and(|it| !it.committed)
    }) else {
        return adapter.replay().await;
    };
    // This node is the only voter, so all that it has stored is committed.
    adapter.log.save_committed(Some(last));
    adapter.replay().await?;
    // The copy of a live migration needs a log without a gap.
    let machine = &adapter.state_machine;
    if machine.applied().last_applied != Some(last) || machine.is_migrating() {
        return Ok(());
    }
    let index = index_after(
        last.index,
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
    );
    adapter.skip_to(LogId { index, ..last }).await
}

fn index_after(last: u64, since_1970: Duration) -> u64 {
    let now = u64::try_from(since_1970.saturating_sub(EPOCH).as_micros()).unwrap_or(0);
    match now.max(LEAST_JUMP) {
        now if now > last => now,
        // The clock is behind, or a legacy node has shifted the index.
        now => last + now.min((u64::MAX - last) / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_of_one_backup_begins_beyond_what_the_earlier_one_can_have_reached() {
        let day = Duration::from_secs(86_400);
        for last in [8, index_after(8, EPOCH + 300 * day), 1 << 63] {
            let [first, second] = [400, 401].map(|days| index_after(last, EPOCH + days * day));
            assert!(first > last + 86_400 * 500_000 && second > first + 86_400 * 500_000);
            assert!(index_after(last, Duration::ZERO) > last + LEAST_JUMP / 2);
        }
    }
}
