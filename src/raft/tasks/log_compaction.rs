//! Decides when the log is purged. The decision depends on the log's size in bytes, not on the
//! number of entries, because bytes fill the disk. openraft's own policy is off. openraft still
//! checks every purge: an entry stays if no snapshot covers it, or if it is being sent to a peer.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, RaftMetrics};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::os::blocking_pool::blocking;
use crate::raft::RequestError;
use crate::raft::context::Context;
use crate::raft::start_error::StartError;
use crate::raft::store::outgoing_snapshots::SnapshotFiles;
use crate::raft::store::purge_floor::PurgeFloor;
use crate::raft::store::state_machine::Raft;
use crate::raft::types::Types;
use crate::storage::log::Log;

/// How often the log's size is checked while entries come. The file keeps the largest size that it
/// ever had, and large values add megabytes to it in this time.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
/// How often it is checked otherwise: the size to keep may have changed.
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

/// A lack of space purges nothing until the log has grown by this much since. The reserve covers that.
const GROWTH_WHILE_SHORT: u64 = 512 << 10;

/// Decides how much of the log a lack of disk space may take. A purge gives next to nothing back to the
/// file system: it only lets new entries reuse the file. So a log that does not grow stays for a repair.
#[derive(Default)]
struct SpaceLimit {
    /// The last entry at the time when space became short.
    short_since: Option<u64>,
}

impl SpaceLimit {
    /// The bytes to keep, if the settings ask for `wanted`, and the disk has room for `most`.
    fn bytes_to_keep(&mut self, log: &Log, wanted: u64, most: u64) -> u64 {
        if !is_worth_purging(log, most) {
            self.short_since = None;
            return wanted;
        }
        let last = log.bounds().last.map_or(0, |last| last.index);
        if log.index_for_last(GROWTH_WHILE_SHORT) <= *self.short_since.get_or_insert(last) + 1 {
            return wanted;
        }
        wanted.min(most)
    }
}

/// Starts the compaction task, which keeps the last `keep` bytes of the log, or fewer if disk space
/// is low. Nothing is purged while the state machine relies on the log.
pub(crate) fn start(context: &Context, keep: u64, snapshots: &Arc<SnapshotFiles>) -> AbortHandle {
    let context = context.clone();
    let snapshots = Arc::clone(snapshots);
    let task = tokio::spawn(async move {
        let mut changes = context.raft.data_metrics();
        let mut limit = SpaceLimit::default();
        loop {
            sleep(BUSY_INTERVAL).await;
            if let Ok(Err(_)) = timeout(IDLE_INTERVAL, changes.changed()).await {
                return;
            }
            if context.state_machine.relies_on_log() {
                continue;
            }
            let keep = match snapshots.is_sending() {
                true => keep.saturating_mul(KEEP_FACTOR_WHILE_SENDING),
                false => keep,
            };
            let _purging = snapshots.purging.lock().await;
            let keep = limit.bytes_to_keep(&context.log, keep, context.space.most_for_log());
            // No snapshot would reach these entries, and the repair needs `purging`.
            tokio::select! {
                biased;
                () = context.condition.corruption.until_behind() => {}
                () = purge_if_large(&context.raft, &context.log, &context.floor, keep) => {}
            }
        }
    });
    task.abort_handle()
}

/// Purges the entries before the last `keep` bytes, once that is worthwhile.
async fn purge_if_large(raft: &Raft, log: &Log, floor: &PurgeFloor, keep: u64) {
    if !is_worth_purging(log, keep) {
        return;
    }
    // With assumed sizes, the purge could take entries that a repair needs. If some cannot be read,
    // it still has to bound the log.
    let to_measure = log.clone();
    let _ = blocking(move || to_measure.measure_entries()).await;
    if !is_worth_purging(log, keep) {
        return;
    }
    let Some(upto) = log.index_for_last(keep).checked_sub(1) else {
        return;
    };
    // The two calls to openraft fail only if the node is stopping.
    if raise_floor(raft, floor, upto).await.is_ok() {
        tracing::debug!(target: "aspen::raft::log_compaction", "Purging the Raft log up to {upto}");
        let _ = raft.trigger().purge_log(upto).await;
    }
}

fn is_worth_purging(log: &Log, keep: u64) -> bool {
    let first = log.bounds().last_purged.map_or(0, |id| id.index + 1);
    log.index_for_last(keep.saturating_add(keep / SLACK)) > first
}

/// Returns once the entries up to `index` may be purged.
async fn raise_floor(raft: &Raft, floor: &PurgeFloor, index: u64) -> Result<(), RequestError> {
    snapshot_up_to(raft, Some(index)).await?;
    // That snapshot may be from a time when the state machine relied on the log.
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
