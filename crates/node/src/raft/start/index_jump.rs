//! A cluster that was bootstrapped on another cluster's data skips ahead in the log at its first start.
//!
//! Clients hold log indexes of the old cluster, as fencing tokens and as positions of watches, so the
//! new cluster must not use those indexes again. The old cluster's last index is unknown, and one
//! backup may be restored twice. So the new index is the time of day in microseconds, which grows
//! faster than any cluster commits entries. A clock can be behind, so the new index is also higher than
//! any index that the replaced clusters are known to have reached.

use std::io;
use std::time::{Duration, SystemTime};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::raft::identity::predecessors::Predecessors;
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::storage::state_machine::RaftAdapter;
use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::raft_log::{Log, LogError};

/// 2026-01-01, from which the microseconds are counted. The count stays below 2^52 for 140 years, so
/// JavaScript can represent the indexes exactly.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// The lowest index to jump to, for a machine whose clock is not set. It equals three years of 10,000
/// writes a second.
const LEAST_JUMP: u64 = 1_000_000_000_000;

/// What the jump needs to know of the recovery that bootstrapped this node's cluster.
#[derive(Clone, Copy)]
pub(crate) struct Founding {
    /// The index of the entry with the new cluster's ID.
    index: u64,
    /// Whether no node has led the new cluster yet.
    pub(crate) is_first_start: bool,
    /// When the recovery command ran; 1970 if that is unknown.
    at: SystemTime,
    /// See [`Predecessors::index`].
    replaced_index: u64,
}

impl Founding {
    /// `None` unless a recovery bootstrapped the cluster on this node.
    ///
    /// `known_outside` are the predecessors that are recorded outside the data directory. The first
    /// start adds them to the predecessors in the log, because the recovery command cannot find them if
    /// the data directory was lost.
    pub(super) fn read(
        log: &Log,
        identity: Option<&NodeIdentity>,
        recovery: Option<&RecoveryRecord>,
        known_outside: &Predecessors,
    ) -> Result<Option<Self>, LogError> {
        let Some(index) = identity.and_then(|identity| identity.since) else {
            return Ok(None);
        };
        let is_first_start = log.bounds().last.is_some_and(|last| last.index == index)
            && log.vote().is_some_and(|vote| !vote.committed);
        let mut predecessors = Predecessors::load(log)?;
        if is_first_start {
            predecessors.add(known_outside.clone());
            predecessors.save(log)?;
        }
        let at = recovery.and_then(|it| OffsetDateTime::parse(&it.at, &Rfc3339).ok());
        Ok(Some(Self {
            index,
            is_first_start,
            at: at.map_or(SystemTime::UNIX_EPOCH, SystemTime::from),
            replaced_index: predecessors.index,
        }))
    }
}

/// Replays the log. Then jumps, if the log still has the entries that bootstrapped the cluster. Those
/// entries show that the jump is still due: they are purged after the jump, and no member is added
/// before that purge.
pub(super) async fn replay_and_jump(
    adapter: &mut RaftAdapter,
    founding: Option<Founding>,
) -> io::Result<()> {
    let Some(founding) = founding else {
        return adapter.replay().await;
    };
    let bounds = adapter.log.bounds();
    if founding.is_first_start {
        // This node is the only voter, so all that it has stored is committed.
        adapter.log.save_committed(bounds.last);
    }
    adapter.replay().await?;
    let purged = bounds.last_purged.map(|purged| purged.index);
    let is_due = |last: &LogId| Some(founding.index) > purged && founding.index <= last.index;
    let Some(last) = bounds.last.filter(is_due) else {
        return Ok(());
    };
    // A corrupt state machine may be unable to apply the log. The jump is then left to the first start
    // after the repair.
    let applied = adapter.state_machine.applied();
    if applied.last_applied != Some(last) || applied.membership.membership.nodes.len() > 1 {
        return Ok(());
    }
    // After a reboot, the clock may show an earlier time than it did when the recovery ran.
    let now = SystemTime::now().max(founding.at);
    let index = index_after(
        last.index.max(founding.replaced_index),
        now.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default(),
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
