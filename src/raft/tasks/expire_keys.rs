//! The leader proposes the removal of the keys whose ttl has passed.
//!
//! Its timers may lack a renewal that is in the log already. That is safe, because the entry names
//! the write that it removes.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::format::entry::Request;
use crate::raft::client::LeaderClient;
use crate::raft::leader::leadership_transfer::is_established_leader;
use crate::raft::store::expiry_timers::MAX_KEYS;

/// Keys that become due within this time share an entry.
const INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn start(leader: &LeaderClient) -> AbortHandle {
    let leader = leader.clone();
    let task = tokio::spawn(async move {
        let (raft, timers) = (&leader.context.raft, &leader.context.timers);
        loop {
            timers.until_any().await;
            let leads = is_established_leader(&raft.metrics().borrow_watched());
            let due = if leads { timers.due() } else { Vec::new() };
            if !due.is_empty()
                && leader
                    .propose_as_leader(Request::Expire { keys: due.clone() })
                    .await
            {
                timers.forget(&due);
                if due.len() == MAX_KEYS {
                    continue;
                }
            }
            sleep(INTERVAL).await;
        }
    });
    task.abort_handle()
}
