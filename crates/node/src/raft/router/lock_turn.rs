//! Has all waiters for a lock wait in one queue, the leader's. Queues on several nodes would race with each
//! other, and a waiter with a long round trip would lose every race.
//!
//! A node uses its own queue if the leader does not answer, or if many of its clients wait there already.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{Route, Router};
use crate::raft::Waiter;
use crate::raft::network::grpc;
use crate::raft::timing::REQUEST_TIME;
use aspen_base::protocol::peer::encode;

/// Each takes one of the streams of the connection to the leader, which allows so many more than writes and
/// reads need. This is four times as many waiters as a node accepts by default.
pub(crate) const MAX_FORWARDED: u16 = 4096;

/// The request of [`grpc::TURN`]. The response is the result of [`Router::wait_in_own_queue`].
#[derive(Serialize, Deserialize)]
pub(crate) struct TurnRequest {
    pub(crate) key: String,
    pub(crate) waiter: Waiter,
    pub(crate) wait: Duration,
}

impl Router {
    /// Returns whether the client has its turn in time.
    pub(crate) async fn wait_for_turn(&self, mut request: TurnRequest) -> bool {
        let began = Instant::now();
        if let Some(has_turn) = Box::pin(self.wait_in_leaders_queue(&request)).await {
            return has_turn;
        }
        request.wait = request.wait.saturating_sub(began.elapsed());
        self.wait_in_own_queue(&request).await
    }

    async fn wait_in_leaders_queue(&self, request: &TurnRequest) -> Option<bool> {
        let Route::Other { id, .. } = self.route() else {
            return None;
        };
        let _permit = self.forwarded_waiters.try_acquire().ok()?;
        let link = self.context.peers.existing_link(id)?;
        let asked = link.unary(
            grpc::TURN,
            encode(request).ok()?.into(),
            request.wait + REQUEST_TIME,
        );
        tokio::select! {
            has_turn = asked => has_turn.ok(),
            () = self.until_deposed(id) => None,
        }
    }

    pub(crate) async fn wait_in_own_queue(&self, request: &TurnRequest) -> bool {
        let queues = &self.context.history.lock_queues;
        let place = queues.join(&request.key, request.waiter);
        let applied = self.context.state_machine.applied().last_applied;
        // If the key cannot be read here, the client's attempt finds out.
        let is_held = self.stored_length(&request.key).await.flatten().is_some();
        queues.observe(&request.key, applied.map_or(0, |last| last.index), is_held);
        timeout(request.wait, place.turn()).await.unwrap_or(false)
    }
}
