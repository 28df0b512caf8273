//! Decides when the log is purged. The decision depends on the log's size in bytes, not on the number of
//! entries, because bytes fill the disk. openraft's own policy is off. openraft still checks every purge:
//! an entry stays if no snapshot covers it, or if it is being sent to a peer.
//!
//! A node without other members also keeps all entries since its last backup, as long as the disk has room.
//! That backup and those entries are the only source from which such a node can be repaired. An operator who
//! sets `raft.log_keep` below its default opts out of that.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, RaftMetrics};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::purge_floor::PurgeFloor;
use super::state_machine::Raft;
use crate::raft::RequestError;
use crate::raft::context::Context;
use crate::raft::corruption::backup_reach::BackupReach;
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::start_error::StartError;
use crate::raft::types::Types;
use aspen_base::config::values::DEFAULT_LOG_KEEP;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::telemetry::events;
use aspen_migration::raft_log::Log;

/// How often the log's size is checked while entries arrive. The interval is short, because large values
/// add megabytes to the file even in this time, and the file keeps the largest size that it ever had.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// How often the size is checked while no entries arrive, because the size to keep may have changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// A snapshot that is not complete after this time is requested again.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(1);

/// Purging begins when the log exceeds the size to keep by `1 / SLACK` of that size. So the node
/// makes few large purges instead of many small ones, each of which may need a snapshot.
const SLACK: u64 = 4;

/// Multiplies the size to keep while a member receives a snapshot, which may take minutes. The
/// member then needs the entries that were written meanwhile. Without them it would get another
/// snapshot, and never catch up.
const KEEP_FACTOR_WHILE_SENDING: u64 = 4;

/// After disk space has become short, the log may grow by this many bytes before it is purged for that
/// reason. The disk reserve covers this growth.
const GROWTH_WHILE_SHORT: u64 = 512 << 10;

/// How long a caller waits for a purge. openraft delays a purge while it sends those entries to a peer, and
/// then completes the purge without a new request.
pub(crate) const PURGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides how far a lack of disk space shortens the log. Most purges return no space to the file
/// system, and only let new entries reuse the file. So a log that does not grow is not purged, and its
/// entries stay available for a repair.
#[derive(Default)]
struct SpaceLimit {
    /// The last entry at the time when space became short.
    short_since: Option<u64>,
}

impl SpaceLimit {
    /// The bytes that the log may keep if the disk has room for `most` bytes; `u64::MAX` for no limit.
    fn bytes(&mut self, log: &Log, most: u64) -> u64 {
        if !is_worth_purging(log, most) {
            self.short_since = None;
            return u64::MAX;
        }
        let last = log.bounds().last.map_or(0, |last| last.index);
        if log.index_for_last(GROWTH_WHILE_SHORT) <= *self.short_since.get_or_insert(last) + 1 {
            return u64::MAX;
        }
        most
    }
}

/// Starts the compaction task, which keeps the last `keep` bytes of the log, or fewer if disk space
/// is low. Nothing is purged while the state machine relies on the log.
pub(crate) fn start(
    context: &Context,
    keep: u64,
    snapshots: &Arc<SnapshotFiles>,
    backups: &Arc<BackupReach>,
) -> AbortHandle {
    let purger = Purger {
        context: context.clone(),
        keep,
        snapshots: Arc::clone(snapshots),
        backups: Arc::clone(backups),
        limit: SpaceLimit::default(),
        was_migrating: context.state_machine.is_migrating(),
    };
    tokio::spawn(purger.run()).abort_handle()
}

struct Purger {
    context: Context,
    /// `raft.log_keep`.
    keep: u64,
    snapshots: Arc<SnapshotFiles>,
    backups: Arc<BackupReach>,
    limit: SpaceLimit,
    /// Whether a live migration may have made a backup that `backups` does not know yet.
    was_migrating: bool,
}

impl Purger {
    async fn run(mut self) {
        let mut changes = self.context.raft.data_metrics();
        let corruption = Arc::clone(&self.context.shared.corruption);
        let purging = Arc::clone(&self.snapshots.purging);
        loop {
            sleep(BUSY_INTERVAL).await;
            if let Ok(Err(_)) = timeout(IDLE_INTERVAL, changes.changed()).await {
                return;
            }
            if self.context.state_machine.relies_on_log() {
                continue;
            }
            if std::mem::take(&mut self.was_migrating) {
                let backups = Arc::clone(&self.backups);
                let _ = blocking(move || backups.look_in_data_dir()).await;
            }
            let _purging = purging.lock().await;
            // Give up the purge if corruption makes the state machine skip entries. No snapshot would cover
            // the skipped entries, and the repair needs the `purging` lock.
            tokio::select! {
                biased;
                () = corruption.until_behind() => {}
                () = async { self.purge_if_corrupt().await; self.purge_if_large().await } => {}
            }
        }
    }

    /// Discards the entries that a scrub could not read, so that no start, repair or peer meets them.
    async fn purge_if_corrupt(&self) {
        let context = &self.context;
        let applied = context.state_machine.applied().last_applied;
        if let Some(index) = context.log.corrupt_up_to()
            && applied.is_some_and(|last| last.index >= index)
            && context.shared.corruption.now().is_none()
        {
            let purge = purge_up_to(&context.raft, &context.floor, index);
            let _ = timeout(PURGE_TIMEOUT, purge).await;
        }
    }

    async fn purge_if_large(&mut self) {
        if self.last_to_purge().is_none() {
            return;
        }
        // Measure the entries first. Until then their sizes are estimates, and the purge could remove
        // entries that a repair needs. If some entries cannot be read, purge anyway: the log must stay
        // bounded.
        let to_measure = self.context.log.clone();
        let _ = blocking(move || to_measure.measure_entries()).await;
        let Some(upto) = self.last_to_purge() else {
            return;
        };
        let needed = self.first_for_repair().next();
        let raft = &self.context.raft;
        // The two calls to openraft fail only if the node is stopping.
        if raise_floor(raft, &self.context.floor, upto).await.is_err() {
            return;
        }
        tracing::debug!(target: "aspen::raft::storage", "Purging the Raft log up to {upto}");
        let _ = raft.trigger().purge_log(upto).await;
        if needed.is_some_and(|first| first <= upto) {
            tracing::warn!(
                target: "aspen::raft::storage",
                MESSAGE_ID = events::REPAIR_SOURCE_LOST,
                "The disk has no room for all entries of the Raft log since the last backup. The data is \
                 intact, but a repair would not be possible. {}",
                next_step(&NodeState::NoRecentBackup)
            );
        }
    }

    /// The last index to purge; `None` while no purge is worthwhile.
    fn last_to_purge(&mut self) -> Option<u64> {
        let log = &self.context.log;
        let most = self.context.space.most_for_log();
        log.set_budget(most);
        let room = self.limit.bytes(log, most);
        let keep = if self.snapshots.is_sending() {
            self.keep.saturating_mul(KEEP_FACTOR_WHILE_SENDING)
        } else {
            self.keep
        };
        let keep = keep.min(room);
        if !is_worth_purging(log, keep) {
            return None;
        }
        let fits = |first: &u64| *first >= log.index_for_last(room);
        let for_repair = self.first_for_repair().find(fits).unwrap_or(u64::MAX);
        let first = log.index_for_last(keep).min(for_repair);
        (first > first_entry(log)).then(|| first - 1)
    }

    /// The indexes at which a repair could begin to read the log, best first: after the last stored backup,
    /// then after a backup that was made but is not known to be stored. Empty if this node has peers, which
    /// can repair it.
    fn first_for_repair(&self) -> impl Iterator<Item = u64> + use<> {
        let after = |index: u64| index + 1;
        // Without a backup, a repair needs every entry.
        let kept = self.backups.last().map_or(0, after);
        let is_wanted =
            self.context.shared.corruption.is_alone() && self.keep >= repair_threshold();
        let begin = first_entry(&self.context.log);
        let candidates = std::iter::once(kept).chain(self.backups.last_made().map(after));
        candidates.filter(move |first| is_wanted && *first >= begin)
    }
}

/// The `raft.log_keep` from which a single node keeps its log for a repair. Tests of a debug build lower it.
fn repair_threshold() -> u64 {
    let is_lowered =
        cfg!(debug_assertions) && std::env::var_os("ASPEN_TEST_KEEP_FOR_REPAIR").is_some();
    if is_lowered { 0 } else { DEFAULT_LOG_KEEP }
}

fn first_entry(log: &Log) -> u64 {
    log.bounds().last_purged.map_or(0, |id| id.index + 1)
}

fn is_worth_purging(log: &Log, keep: u64) -> bool {
    log.index_for_last(keep.saturating_add(keep / SLACK)) > first_entry(log)
}

/// Returns once the entries up to `index` may be purged.
async fn raise_floor(raft: &Raft, floor: &PurgeFloor, index: u64) -> Result<(), RequestError> {
    snapshot_up_to(raft, Some(index)).await?;
    // That snapshot may date from a time when the state machine relied on the log, and then it has not
    // raised the floor.
    while !floor.allows(index) {
        let triggered = raft.trigger().snapshot().await;
        triggered.map_err(|_| RequestError::Stopping)?;
        sleep(BUSY_INTERVAL).await;
    }
    Ok(())
}

/// Returns once a snapshot covers `index` at least.
pub(crate) async fn snapshot_up_to(raft: &Raft, index: Option<u64>) -> Result<(), RequestError> {
    let metrics = raft.metrics();
    while metrics.borrow_watched().snapshot.index() < index {
        let triggered = raft.trigger().snapshot().await;
        triggered.map_err(|_| RequestError::Stopping)?;
        let covers = |metrics: &RaftMetrics<Types>| metrics.snapshot.index() >= index;
        // openraft ignores the trigger while it builds an earlier snapshot, which may end before
        // `index`. So wait for a limited time, and then trigger again.
        let _ = raft
            .wait(Some(SNAPSHOT_RETRY))
            .metrics(covers, "a snapshot")
            .await;
    }
    Ok(())
}

/// Purges the log up to index `bootstrapped`, where this cluster began on the data of another one.
/// New members then get a snapshot instead of the old cluster's entries. Those entries contain old
/// memberships. If one of them names a new member as the only voter, that member would make itself
/// the leader and accept writes.
pub(crate) async fn purge_old_cluster_entries(
    raft: &Raft,
    log: &Log,
    floor: &PurgeFloor,
    bootstrapped: u64,
) -> Result<(), StartError> {
    let applied = raft.metrics().borrow_watched().last_applied.index();
    let purged = log.bounds().last_purged.map(|purged| purged.index);
    // If `new-cluster` was interrupted, the identity may name the index `bootstrapped` although the log
    // has no such entry. Then there is nothing to purge.
    if applied < Some(bootstrapped) || purged >= Some(bootstrapped) {
        return Ok(());
    }
    let purged = purge_up_to(raft, floor, bootstrapped).await;
    if purged.is_err() {
        // Any call returns the error with which openraft has stopped.
        raft.is_initialized().await.map_err(StartError::fatal)?;
    }
    purged.map_err(StartError::raft)
}

/// Returns once the entries up to `index`, which must be applied, are purged.
pub(crate) async fn purge_up_to(
    raft: &Raft,
    floor: &PurgeFloor,
    index: u64,
) -> Result<(), RequestError> {
    raise_floor(raft, floor, index).await?;
    let asked = raft.trigger().purge_log(index).await;
    asked.map_err(|_| RequestError::Stopping)?;
    let is_purged = |metrics: &RaftMetrics<Types>| metrics.purged.index() >= Some(index);
    let purged = raft.wait(None).metrics(is_purged, "a purge").await;
    purged.map(drop).map_err(|_| RequestError::Stopping)
}
