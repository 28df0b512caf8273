//! The only voter leads before it serves, so that clients see what they saw before its restart.
//!
//! openraft begins each leadership with an empty entry, even on a node that is alone and has merely
//! restarted. This *resume entry* changes no data. So if another process has locked the database,
//! neither the start nor a read waits for the resume entry to be applied. `/health` also leaves the
//! resume entries since the last write out of the position that it reports, because an operator
//! compares that position with the position from before a restart or a migration.

use std::ops::RangeInclusive;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, ServerState};

use crate::raft::shared_state::SharedState;
use crate::raft::start_error::StartError;
use crate::raft::storage::state_machine::Raft;
use aspen_base::model::entry::Payload;
use aspen_base::os::blocking_pool::blocking;
use aspen_migration::raft_log::{Log, LogError};

/// The indexes of the resume entries at the end of `log`, including the entry that this start is about
/// to write.
fn resume_entries(log: &Log) -> Result<RangeInclusive<u64>, LogError> {
    let own = log.bounds().last.map_or(0, |last| last.index + 1);
    let mut first = own;
    while first > 0 {
        let before = log.read(first - 1..first, u64::MAX)?.pop();
        if before.is_none_or(|entry| entry.payload != Payload::Blank) {
            break;
        }
        first -= 1;
    }
    Ok(first..=own)
}

/// If this node is the only voter, makes it lead and apply its whole log. Returns whether it is the
/// only voter. `alone_with` is the node's log if the cluster has no learners either; only then do its
/// empty entries count as resume entries.
pub(super) async fn lead_if_only_voter(
    raft: &Raft,
    id: u64,
    alone_with: Option<&Log>,
    shared: &SharedState,
) -> Result<bool, StartError> {
    let mut changes = raft.metrics();
    let voters = loop {
        let metrics = changes.borrow_watched().clone();
        metrics.running_state.map_err(StartError::fatal)?;
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        // In a new cluster, the metrics have no voters at first. Wait until the voters appear.
        if !voters.is_empty() {
            break voters;
        }
        changes.changed().await.map_err(StartError::raft)?;
    };
    if voters != [id] {
        return Ok(false);
    }
    if let Some(log) = alone_with.cloned() {
        let entries = blocking(move || resume_entries(&log)).await;
        let entries = entries.map_err(StartError::raft)??;
        shared.run.resume_entries.get_or_init(|| entries);
    }
    let elected = raft.trigger().elect(false).await;
    elected.map_err(StartError::fatal)?;
    let locked_at_resume_entry = async {
        let index = shared.run.resume_index()?;
        until_leading(raft, Some(index)).await.ok()?;
        shared.health.until(|it| it.lock.clone()).await;
        Some(())
    };
    tokio::select! {
        biased;
        applied = until_leading(raft, None) => applied?,
        Some(()) = locked_at_resume_entry => {}
    }
    Ok(true)
}

/// Waits until this node leads and has applied the entries before index `end`. Without an `end`, waits
/// until the whole log is applied.
async fn until_leading(raft: &Raft, end: Option<u64>) -> Result<(), StartError> {
    let mut changes = raft.metrics();
    loop {
        {
            let now = changes.borrow_watched();
            if let Err(fatal) = &now.running_state {
                return Err(StartError::fatal(fatal.clone()));
            }
            let end = end.unwrap_or(now.last_log_index.map_or(0, |last| last + 1));
            if now.state == ServerState::Leader && now.last_applied.next_index() >= end {
                return Ok(());
            }
        }
        changes.changed().await.map_err(StartError::raft)?;
    }
}
