//! Reads openraft's current state, which its metrics show only later.

use openraft::RaftState;
use openraft::errors::Fatal;
use tokio::sync::oneshot;

use super::storage::state_machine::Raft;
use crate::raft::types::Types;

/// Runs `select` on openraft's current state. This replaces `Raft::with_raft_state`, which logs an error
/// whenever its caller has stopped waiting, for example because a client has disconnected.
pub(crate) async fn read<T: Send + 'static>(
    raft: &Raft,
    select: impl FnOnce(&RaftState<Types>) -> T + Send + 'static,
) -> Result<T, Fatal<Types>> {
    let (sender, receiver) = oneshot::channel();
    raft.external_request(|state| drop(sender.send(select(state))))
        .await?;
    receiver.await.map_err(|_| Fatal::Stopped)
}
