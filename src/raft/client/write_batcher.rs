//! Groups writes: all waiting writes go to the leader in one message. Writes that arrive meanwhile
//! go in the next message.

use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt as _;
use openraft::errors::ClientWriteError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::{KnownLeader, LeaderClient};
use crate::format::entry::Request;
use crate::format::peer::{Answer, Call};
use crate::format::write_result::WriteResult;
use crate::raft::REQUEST_TIME;
use crate::telemetry::Chain;

/// Most writes in one message.
const MAX_BATCH: usize = 256;

/// A message with this many bytes of keys and values takes no further write.
const BATCH_BYTES: usize = 1 << 20;

/// How many messages with writes may be in flight at once. Each waits for one fsync on the leader
/// and one on a follower, and the log batches their writes again.
const MAX_UNDER_WAY: usize = 8;

/// A write that waits to be sent.
pub(super) struct PendingWrite {
    pub(super) request: Request,
    pub(super) result: oneshot::Sender<WriteResult>,
}

/// Returns the result of a write to its caller.
struct Responder {
    /// `None` once the result is sent.
    result: Option<oneshot::Sender<WriteResult>>,
    /// Whether the write is idempotent.
    once: bool,
}

impl Responder {
    fn tell(&mut self, result: WriteResult) {
        if let Some(asker) = self.result.take() {
            // A client that went away does not wait for its answer.
            let _ = asker.send(result);
        }
    }
}

impl LeaderClient {
    /// Writes that another node forwarded; never forwarded again.
    pub(in crate::raft) async fn propose_for_others(
        &self,
        requests: Vec<Request>,
    ) -> Vec<WriteResult> {
        let _under_way = self.foreign.subscribe();
        self.propose_all(requests).await
    }

    /// Proposes a request that only a leader may make, if this node leads; the state machine shows the
    /// result. Never forwarded: another leader would refuse it, and the rest of its message too.
    pub(in crate::raft) async fn propose_as_leader(&self, request: Request) {
        self.propose_all(vec![request]).await;
    }

    /// Writes on this node, if it leads; never forwarded.
    async fn propose_all(&self, requests: Vec<Request>) -> Vec<WriteResult> {
        let count = requests.len();
        // Nothing has entered the log yet, so wait for a short lock to end, unless another node
        // becomes the leader meanwhile.
        tokio::select! {
            biased;
            _ = self.gate.condition.unlocked() => {}
            () = self.deposed(self.gate.id) => {}
        }
        if let Some(result) = self.refuses() {
            return vec![result; count];
        }
        let mut results = Vec::with_capacity(count);
        let proposed = async {
            let mut written = self.raft.client_write_many(requests).await.ok()?;
            while let Some(one) = written.next().await {
                results.push(match one.ok()? {
                    Ok(written) => WriteResult::Written {
                        index: written.log_id.index(),
                        outcome: written.response,
                    },
                    // Refused before it was appended. An entry that was appended and then replaced
                    // by another leader's is reported as discarded; other nodes may still have it.
                    Err(ClientWriteError::ForwardToLeader(_)) => WriteResult::NotLeader,
                    Err(_) => WriteResult::Unconfirmed,
                });
            }
            Some(())
        };
        // Writes that have no result by then are unconfirmed, whatever the reason.
        tokio::select! {
            biased;
            _ = timeout(REQUEST_TIME, proposed) => {}
            _ = self.gate.condition.long_locked() => {}
            () = self.fell_behind() => {}
        }
        results.resize(count, WriteResult::Unconfirmed);
        results
    }

    /// Sends the queued writes in batches, each to the current leader.
    pub(super) async fn forward(self, mut waiting: mpsc::UnboundedReceiver<PendingWrite>) {
        let places = Arc::new(Semaphore::new(MAX_UNDER_WAY));
        let mut taken = Vec::new();
        loop {
            // Acquire the permit first, so that writes that arrive meanwhile join the batch.
            let Ok(place) = Arc::clone(&places).acquire_owned().await else {
                return;
            };
            if taken.is_empty() {
                if waiting.recv_many(&mut taken, MAX_BATCH).await == 0 {
                    return;
                }
                // Requests that are being read right now join, too: for consensus and log, many
                // writes are little more work than one.
                yield_now().await;
                while taken.len() < MAX_BATCH
                    && let Ok(next) = waiting.try_recv()
                {
                    taken.push(next);
                }
            }
            // Drop writes whose callers have given up and reported them as unconfirmed.
            taken.retain(|waiting| !waiting.result.is_closed());
            if taken.is_empty() {
                continue;
            }
            let mut bytes = 0;
            let fits = |waiting: &PendingWrite| {
                let room = bytes < BATCH_BYTES;
                bytes += waiting.request.bytes();
                room
            };
            let count = taken.iter().map(fits).take_while(|fits| *fits).count();
            let batch: Vec<_> = taken.drain(..count).collect();
            let leader = self.clone();
            tokio::spawn(async move { leader.send(batch, place).await });
        }
    }

    async fn send(&self, batch: Vec<PendingWrite>, place: OwnedSemaphorePermit) {
        let (requests, mut askers): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|waiting| {
                let once = matches!(waiting.request, Request::Idempotent(_));
                let result = Some(waiting.result);
                (waiting.request, Responder { result, once })
            })
            .unzip();
        let results = match self.known() {
            KnownLeader::Me => self.propose_all(requests).await,
            KnownLeader::Other { id, address } => {
                let mut forwarded = pin!(self.forwarded(id, &address, requests));
                tokio::select! {
                    biased;
                    results = &mut forwarded => results,
                    () = self.deposed(id) => {
                        // The old leader may answer late or never. Later writes must not wait for
                        // that, and idempotent ones can be sent to the next leader.
                        drop(place);
                        for asker in askers.iter_mut().filter(|asker| asker.once) {
                            asker.tell(WriteResult::Unconfirmed);
                        }
                        forwarded.await
                    }
                }
            }
            KnownLeader::Nobody => vec![WriteResult::NotLeader; askers.len()],
        };
        for (result, asker) in results.into_iter().zip(&mut askers) {
            asker.tell(result);
        }
    }

    async fn forwarded(&self, id: u64, address: &str, requests: Vec<Request>) -> Vec<WriteResult> {
        let count = requests.len();
        let Some(link) = self.reach(id, address).await else {
            return vec![WriteResult::NotLeader; count];
        };
        let answered = async { link?.call(&Call::Write(requests), REQUEST_TIME).await };
        match answered.await {
            Ok(Answer::Written(results)) if results.len() == count => results,
            Ok(Answer::NoMember(at)) => {
                self.peers.local().removed(at);
                vec![WriteResult::NotLeader; count]
            }
            Ok(_) => vec![WriteResult::Unconfirmed; count],
            Err(error) if error.is_undone() => vec![WriteResult::NotLeader; count],
            Err(error) => {
                tracing::debug!("Forwarded writes are unconfirmed: {}", Chain(&error));
                vec![WriteResult::Unconfirmed; count]
            }
        }
    }
}
