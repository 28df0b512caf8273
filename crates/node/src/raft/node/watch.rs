//! Follows the changes of keys, on any member.

use std::sync::Arc;
use std::time::Duration;

use super::Node;
use crate::raft::router::Confirmation;
use crate::raft::router::lock_turn::TurnRequest;
use crate::raft::watch::history::{HistoryFloor, WatchCursor};
use crate::raft::{ChangeBatch, Consistency, KeyFilter, RequestError, Waiter};

/// When a watcher is told that nothing has changed, that answer may be this much out of date.
const MAX_LAG: Duration = Duration::from_secs(5);

/// Why a watch cannot begin or go on.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The history no longer has the requested changes. It has those after this index.
    #[error(
        "this node has only the changes after index {0}; read the keys again, and watch from there"
    )]
    Gone(u64),
    /// The watch was to begin after an entry that the cluster does not have. This is the cluster's last
    /// index.
    #[error(
        "after is beyond the cluster's last index, {0}; if the cluster was restored from a backup, read the keys again"
    )]
    Ahead(u64),
    /// This node cannot tell whether it is up to date.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// A stream of the changes of some keys. Each change is delivered once, in log order.
pub struct Watch {
    node: Node,
    cursor: WatchCursor,
}

impl Node {
    /// Differs for each start of a node.
    pub(crate) fn run_id(&self) -> String {
        let local = self.0.context.peers.local();
        format!("{}-{}", local.id(), local.process().short_session())
    }

    /// Whether this node's data has gone back since its `run` reported `index`, as when its disk was put back
    /// to a snapshot. Only a single node can tell: a member gets its entries again, or is refused.
    pub(crate) fn has_gone_back(&self, run: &str, index: u64) -> bool {
        let local = self.0.context.peers.local();
        let own = run.strip_prefix(&format!("{}-", local.id()));
        let Some(mark) = own.and_then(|mark| mark.parse::<u64>().ok()) else {
            return false;
        };
        let mut reached = u64::MAX;
        for &(earlier, began_at) in &local.runs {
            if earlier == mark && index <= reached {
                return false;
            }
            reached = began_at;
        }
        local.cluster.member_ids() == [local.id()]
    }

    /// Watches the changes after the entry at `after`, or from now on.
    ///
    /// # Errors
    /// See [`WatchError`].
    pub async fn watch(&self, filter: KeyFilter, after: Option<u64>) -> Result<Watch, WatchError> {
        self.require_servable(Consistency::Linearizable)?;
        let history = Arc::clone(&self.0.context.history);
        let is_superseded = self.0.context.peers.local().cluster.is_superseded();
        if is_superseded || after.is_none_or(|after| after > history.span().1) {
            self.0.router.confirm_shared(Confirmation::Majority).await?;
        }
        let (floor, last) = history.span();
        if after.is_some_and(|after| after < floor) {
            history.backfill(&self.0.context.log).await;
        }
        if after > Some(last) {
            return Err(WatchError::Ahead(last));
        }
        let (node, cursor) = (
            self.clone(),
            WatchCursor::new(history, filter, after.unwrap_or(last)),
        );
        Ok(Watch { node, cursor })
    }

    /// Waits in the queue of the lock `key`. Returns whether the client has its turn within `wait`.
    pub(crate) async fn wait_for_turn(
        &self,
        key: String,
        waiter: Waiter,
        wait: Duration,
    ) -> Result<bool, RequestError> {
        self.require_servable(Consistency::Linearizable)?;
        let request = TurnRequest { key, waiter, wait };
        Ok(self.0.router.wait_for_turn(request).await)
    }

    /// Fails if this node is cut off from its cluster or removed. Without this check, a watcher could not
    /// tell such a node from keys that never change.
    pub(crate) async fn require_contact(&self) -> Result<(), RequestError> {
        let node = &self.0;
        let recent = Consistency::Bounded(MAX_LAG);
        match node.router.confirmation(recent) {
            // Check with a read, because many watchers ask at once, and reads share their confirmation
            // rounds.
            Some(_) => node.reads.get(String::new(), recent).await.map(drop),
            None => Ok(()),
        }
    }

    /// The lowest index after which a watch can begin.
    pub(crate) fn oldest_watchable(&self) -> u64 {
        self.0.context.history.span().0
    }
}

impl Watch {
    /// The next changes. If `give_up` resolves before there are any, a batch without changes.
    /// Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`WatchError::Gone`]; or [`WatchError::Request`] if corruption keeps the node from answering.
    pub async fn next(
        &mut self,
        give_up: impl Future<Output = ()>,
    ) -> Result<ChangeBatch, WatchError> {
        let corruption = &self.node.0.context.shared.corruption;
        tokio::select! {
            biased;
            corruption = corruption.until_reads_are_refused() => Err(self.node.refusal_for(&corruption).into()),
            next = self.cursor.next(give_up) => {
                next.map_err(|HistoryFloor(floor)| WatchError::Gone(floor))
            }
        }
    }
}
