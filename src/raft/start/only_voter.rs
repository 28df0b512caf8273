//! The only voter leads before it serves, so that clients see what they saw before its restart.
//!
//! openraft begins each leadership with an empty entry, even that of a node which is alone and has
//! merely restarted. This *resume entry* changes no data. So neither the start nor a read waits for
//! another process's lock on its account, and `/health` does not count it: an operator compares
//! that position with the one from before a migration.

use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, ServerState};

use crate::raft::disk::apply_blocked::ApplyCondition;
use crate::raft::start_error::StartError;
use crate::raft::store::state_machine::Raft;
use crate::storage::log::Log;

/// The index that the resume entry will get, if node `id` led when it wrote the end of its log.
pub(super) fn resume_index(log: &Log, id: u64) -> Option<u64> {
    let vote = log.vote().filter(|it| it.committed && it.node_id == id)?;
    let last = log.bounds().last?;
    let is_own = last.term == vote.term && last.node_id == id;
    last.index.checked_add(1).filter(|_| is_own)
}

/// If this node is the only voter, makes it lead and apply its whole log. Returns whether it is.
pub(super) async fn lead_if_only_voter(
    raft: &Raft,
    id: u64,
    condition: &ApplyCondition,
) -> Result<bool, StartError> {
    let mut changes = raft.metrics();
    let voters = loop {
        let metrics = changes.borrow_watched().clone();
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
    let elected = raft.trigger().elect(false).await;
    elected.map_err(StartError::raft)?;
    let locked_at_resume_entry = async {
        let index = *condition.run.resume_index.get()?;
        until_leading(raft, Some(index)).await.ok()?;
        condition.health.until(|it| it.lock.clone()).await;
        Some(())
    };
    tokio::select! {
        biased;
        applied = until_leading(raft, None) => applied?,
        Some(()) = locked_at_resume_entry => {}
    }
    Ok(true)
}

/// Waits until this node leads, and has applied the entries before `end`, or else its whole log.
async fn until_leading(raft: &Raft, end: Option<u64>) -> Result<(), StartError> {
    let mut changes = raft.metrics();
    loop {
        {
            let now = changes.borrow_watched();
            if let Err(fatal) = &now.running_state {
                return Err(StartError::raft(fatal));
            }
            let end = end.unwrap_or(now.last_log_index.map_or(0, |last| last + 1));
            if now.state == ServerState::Leader && now.last_applied.next_index() >= end {
                return Ok(());
            }
        }
        changes.changed().await.map_err(StartError::raft)?;
    }
}
