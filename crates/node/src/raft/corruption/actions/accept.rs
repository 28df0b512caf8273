//! `aspenctl scrub --accept`: an operator declares this node's rows correct as they are, and they become
//! the rows of every present and future member.
//!
//! 1. The node checks that no other member has rows that it considers intact, or is about to get such rows.
//! 2. A scrub computes a new row checksum, and marks the state machine with its last applied index
//!    ([`ACCEPTED_AT`](aspen_base::model::raft_metadata::ACCEPTED_AT)).
//! 3. The other members, which are corrupt, repair themselves from this node, and so get the mark.
//! 4. Each member that has the mark purges its log up to the marked index. A member that joins later then
//!    gets a snapshot instead of those entries, because replaying them would bring the old rows back.
//!
//! The mark is in the state machine and not in a log entry, because a corrupt node may be unable to apply an
//! entry. The row checksum does not cover the mark. If corruption raises it, the node purges its log up to
//! there, so a repair needs a later backup.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::members::other_members;
use crate::raft::context::Context;
use crate::raft::snapshot::fetch::{self, FetchError};
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::storage::log_compaction::{self, PURGE_TIMEOUT};
use aspen_base::model::log_records::{ACCEPTED, stored_index};
use aspen_base::os::blocking_pool::blocking;

/// How long the operator's request waits for steps 3 and 4. They go on afterwards.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(60);
const SPREAD_POLL: Duration = Duration::from_millis(100);

/// Step 1: asks each other member for a copy. A member checks its copy before it sends it, so a member that
/// has not noticed its corruption yet does so now.
pub(crate) async fn require_no_intact_member(context: &Context) -> Result<(), String> {
    let purged = context.log.bounds().last_purged.map(|it| it.index);
    for member in other_members(context).unwrap_or_default() {
        let id = member.id;
        match fetch::fetch(&context.peers, id, &member.address, purged.unwrap_or(0)).await {
            Err(FetchError::Corrupt) => {}
            // The member needs entries that this node has purged, so it waits for a snapshot.
            Err(FetchError::Behind) if purged.is_some() => {}
            Err(FetchError::Behind) => {
                return Err(format!(
                    "node {id} is catching up, and may soon have intact rows"
                ));
            }
            Err(FetchError::Failed(reason)) => {
                return Err(format!(
                    "node {id} may have intact rows, and cannot be asked: {reason}. Start it, or remove it"
                ));
            }
            Ok(_) => {
                return Err(format!(
                    "node {id} has intact rows, which this node takes by itself"
                ));
            }
        }
    }
    Ok(())
}

/// Waits for steps 3 and 4.
pub(crate) async fn wait_for_members(context: &Context) {
    let waiting = async {
        let accepted = accepted_at(context).await;
        while context.log.bounds().last_purged.map(|it| it.index) < accepted {
            sleep(SPREAD_POLL).await;
        }
        for member in other_members(context).unwrap_or_default() {
            // Asking for index `u64::MAX` reveals whether the member is corrupt, but makes it copy nothing.
            let fetch = || fetch::fetch(&context.peers, member.id, &member.address, u64::MAX);
            while matches!(fetch().await, Err(FetchError::Corrupt)) {
                sleep(SPREAD_POLL).await;
            }
        }
    };
    let _ = timeout(SPREAD_TIMEOUT, waiting).await;
}

/// Step 4. The repair task calls this at each start and after each repair.
pub(super) async fn purge_earlier_entries(context: &Context, files: &SnapshotFiles) {
    let Some(index) = accepted_at(context).await else {
        return;
    };
    let machine = &context.state_machine;
    if machine.relies_on_log() || machine.applied().last_applied.map(|it| it.index) < Some(index) {
        return;
    }
    // Record the index in the log too: `aspenctl repair` needs it when the state machine is unreadable.
    context
        .log
        .save_meta(ACCEPTED, &index.to_le_bytes(), Box::new(drop));
    if context.log.bounds().last_purged.map(|it| it.index) < Some(index) {
        let _purging = files.purging.lock().await;
        let purge = log_compaction::purge_up_to(&context.raft, &context.floor, index);
        // The purge fails only if the node stops, and the next start tries again.
        let _ = timeout(PURGE_TIMEOUT, purge).await;
    }
}

/// The index at which rows were last accepted. Release 0.4.0 recorded that index only in the log, so both
/// the log and the state machine are read.
async fn accepted_at(context: &Context) -> Option<u64> {
    let machine = Arc::clone(&context.state_machine);
    let log = context.log.clone();
    let read = blocking(move || {
        let in_log = stored_index(log.meta(ACCEPTED).ok().flatten().as_deref());
        in_log.max(machine.accepted_at().ok().flatten())
    });
    read.await.ok().flatten()
}
