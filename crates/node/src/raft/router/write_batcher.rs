//! Groups writes: the waiting writes go to the leader in one message, up to its size limits. Writes
//! that arrive meanwhile go in the next message.
//!
//! A write that was sent to a leader whose machine fails waits until that connection times out, for up to 6
//! s. It is then unconfirmed, unless it has an idempotency key, with which it goes on to the next leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::yield_now;

use super::requester::Requester;
use super::{Route, Router};
use crate::raft::timing::REQUEST_TIME;
use aspen_base::model::entry::Request;
use aspen_base::os::pauses::{Moment, Pause};
use aspen_base::protocol::peer::{Call, PeerResponse};
use aspen_base::protocol::write_result::WriteResult;
use aspen_base::telemetry::Chain;

/// The maximum number of writes in one message.
const MAX_BATCH: usize = 256;

/// Once the keys and values in a message reach this size, no further write is added to it.
const BATCH_BYTES: usize = 1 << 20;

/// How many messages with writes may be in flight at once. Each message waits for one fsync on the
/// leader and one on a follower. The log can sync the writes of several messages together.
const MAX_IN_FLIGHT: usize = 8;

/// How long after a pause of its process (`os::pauses`) a leader may still be reading writes that were
/// forwarded before or during the pause.
const FORWARDED_BACKLOG: Duration = Duration::from_millis(250);

/// A write that waits to be sent.
pub(super) struct PendingWrite {
    pub(super) request: Request,
    pub(super) requester: Requester,
    pub(super) result: oneshot::Sender<WriteResult>,
}

/// Returns the result of a write to its caller.
struct Responder {
    /// `None` once the result is sent.
    result: Option<oneshot::Sender<WriteResult>>,
    /// Whether the write is idempotent.
    idempotent: bool,
}

impl Responder {
    fn respond(&mut self, result: WriteResult) {
        if let Some(responder) = self.result.take() {
            // A client that went away does not wait for its response.
            let _ = responder.send(result);
        }
    }
}

impl Router {
    /// Proposes writes that another node has forwarded to this one. They are never forwarded again.
    pub(crate) async fn propose_for_others(
        &self,
        writes: Vec<(Request, Option<u64>)>,
        arrived: Moment,
    ) -> Vec<WriteResult> {
        // After a pause, these writes may be stale. Only the forwarding node knows whether their
        // clients still wait, and `NotLeader` makes it check that and send the writes again.
        if arrived.until_now().has(Pause::Short, FORWARDED_BACKLOG) {
            return vec![WriteResult::NotLeader; writes.len()];
        }
        let _in_flight = self.forwarded_writes.subscribe();
        self.admit_and_propose(writes).await
    }

    /// Proposes a request that only a leader may make, if this node leads. Returns whether it is
    /// known to be applied. The request is never forwarded, because another leader would refuse it,
    /// together with all other writes in the same message.
    pub(crate) async fn propose_as_leader(&self, request: Request) -> bool {
        matches!(
            self.admit_and_propose(vec![(request, None)]).await[..],
            [WriteResult::Written { .. }]
        )
    }

    /// Appends writes to the log, and returns their results once they are applied.
    pub(in crate::raft) async fn propose(&self, requests: Vec<Request>) -> Vec<WriteResult> {
        let count = requests.len();
        let bytes = requests.iter().map(Request::bytes).sum();
        let mut results = Vec::with_capacity(count);
        let proposed = async {
            let raft = &self.context.raft;
            let written = raft.client_write_many(requests, WriteOption::default());
            let mut written = written.await.ok()?;
            while let Some(reply) = written.next().await {
                results.push(match reply.ok()? {
                    Ok(written) => WriteResult::Written {
                        index: written.log_id.index(),
                        outcome: written.response,
                    },
                    // openraft returns this error only for a write that it has not appended, so a
                    // retry is safe. An entry that was appended and then overwritten gets another
                    // error, and is unconfirmed: other nodes may still have it.
                    Err(ClientWriteError::ForwardToLeader(_)) => WriteResult::NotLeader,
                    Err(_) => WriteResult::Unconfirmed,
                });
            }
            Some(())
        };
        // Stop waiting after the timeout, if the database stays locked or is corrupt, or if this node
        // no longer leads and its disk hangs. Writes that have no result yet are unconfirmed.
        tokio::select! {
            biased;
            _ = self.context.peers.traffic().timeout(REQUEST_TIME, bytes, proposed) => {}
            _ = self.context.shared.long_locked() => {}
            () = self.until_deposed_and_stalled() => {}
            () = self.context.shared.corruption.until_behind() => {}
        }
        results.resize(count, WriteResult::Unconfirmed);
        results
    }

    /// Sends the queued writes in batches, each to the current leader.
    pub(super) async fn run_batches(self, mut waiting: mpsc::UnboundedReceiver<PendingWrite>) {
        let permits = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let mut queued = Vec::new();
        let mut last_count = 0;
        loop {
            // Acquire the permit first, so that writes that arrive meanwhile join the batch.
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
                return;
            };
            if queued.is_empty() {
                if waiting.recv_many(&mut queued, MAX_BATCH).await == 0 {
                    return;
                }
                // Let the HTTP tasks run once more, so that their writes join this batch. For Raft
                // and the log, a batch is little more work than a single write. A lone client has
                // nobody to wait for.
                let is_idle = permits.available_permits() == MAX_IN_FLIGHT - 1;
                if last_count > 1 || !is_idle {
                    yield_now().await;
                }
                while queued.len() < MAX_BATCH
                    && let Ok(next) = waiting.try_recv()
                {
                    queued.push(next);
                }
            }
            // Drop writes whose callers have given up and reported them as unconfirmed.
            queued.retain(|write| !write.result.is_closed());
            // `NotLeader` makes `Router::write` try again, find the write stale, and refuse it.
            for stale in queued.extract_if(.., |write| write.requester.is_stale()) {
                let _ = stale.result.send(WriteResult::NotLeader);
            }
            if queued.is_empty() {
                continue;
            }
            let mut bytes = 0;
            let fits = |write: &PendingWrite| {
                let is_below_limit = bytes < BATCH_BYTES;
                bytes += write.request.bytes();
                is_below_limit
            };
            let count = queued.iter().map(fits).take_while(|fits| *fits).count();
            let batch: Vec<_> = queued.drain(..count).collect();
            last_count = count;
            let router = self.clone();
            tokio::spawn(async move { router.send(batch, permit).await });
        }
    }

    async fn send(&self, batch: Vec<PendingWrite>, permit: OwnedSemaphorePermit) {
        let (writes, mut responders): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|write| {
                let idempotent = matches!(write.request, Request::Idempotent(_));
                let result = Some(write.result);
                let responder = Responder { result, idempotent };
                ((write.request, write.requester), responder)
            })
            .unzip();
        let results = match self.route() {
            Route::Me => self.admit_and_propose(with_after(writes)).await,
            Route::Other { id, address } => {
                // Boxed, or a leader would copy this large future with each batch.
                let mut forwarded = Box::pin(self.forward_writes(id, &address, writes));
                tokio::select! {
                    biased;
                    results = &mut forwarded => results,
                    () = self.until_deposed(id) => {
                        // The old leader may answer late or never. Later writes must not wait for
                        // that, and idempotent ones can be sent to the next leader.
                        drop(permit);
                        for responder in responders.iter_mut().filter(|it| it.idempotent) {
                            responder.respond(WriteResult::Unconfirmed);
                        }
                        forwarded.await
                    }
                }
            }
            Route::Unknown => vec![WriteResult::NotLeader; responders.len()],
        };
        for (result, responder) in results.into_iter().zip(&mut responders) {
            responder.respond(result);
        }
    }

    async fn forward_writes(
        &self,
        id: u64,
        address: &str,
        writes: Vec<(Request, Requester)>,
    ) -> Vec<WriteResult> {
        let count = writes.len();
        let call = || {
            // Connecting may have taken long. If any write has become stale, send nothing: all writes
            // get `NotLeader`, and the callers of the others queue them again.
            if writes.iter().any(|(_, requester)| requester.is_stale()) {
                return None;
            }
            Some(Call::Write(with_after(writes)))
        };
        match self.forward(id, address, call, REQUEST_TIME).await {
            Ok(Some(PeerResponse::Written(results))) if results.len() == count => results,
            Ok(Some(_)) => vec![WriteResult::Unconfirmed; count],
            Ok(None) => vec![WriteResult::NotLeader; count],
            Err(error) => {
                tracing::debug!(
                    target: "aspen::raft::router",
                    "Forwarded writes are unconfirmed: {}", Chain(&error)
                );
                vec![WriteResult::Unconfirmed; count]
            }
        }
    }
}

fn with_after(writes: Vec<(Request, Requester)>) -> Vec<(Request, Option<u64>)> {
    let with_after = |(request, requester): (_, Requester)| (request, requester.after);
    writes.into_iter().map(with_after).collect()
}
