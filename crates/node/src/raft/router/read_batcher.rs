//! Groups reads: one round of ReadIndex confirms all waiting reads, and one read transaction serves
//! them. So many clients cost little more than one. A read joins only a round that begins after it
//! arrived. That makes it linearizable.
//!
//! Each kind of read has its own rounds. So a round that waits for a leader, or for an entry to be
//! applied, does not delay stale reads.

use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::yield_now;

use super::{Confirmation, Router};
use crate::raft::error::report_storage_failure;
use crate::raft::shared_state::SharedState;
use crate::raft::timing::LEADER_WAIT_LIMIT;
use crate::raft::{Consistency, KeyAt, RequestError};
use crate::store::{Query, QueryResult, StateMachine, StorageError, without_row_check};
use aspen_base::os::blocking_pool::READS;
use aspen_base::telemetry::storage_failure::Operation;

/// The maximum number of reads in one round. It limits the round's transaction time and memory.
const MAX_ROUND: usize = 256;

/// How many times a round yields at most, so that more reads can join it before it asks other nodes.
const MAX_YIELDS: usize = 8;

/// `Ok(None)` if the key cannot be read until all rows have been checked. A round does not wait for
/// that check, so the caller has to read the key in another way.
type ReadResult = Result<Option<KeyAt>, RequestError>;

struct PendingRead {
    key: String,
    response: oneshot::Sender<ReadResult>,
}

/// The state machine to read from, and the node's shared state, which tracks hanging reads and corruption.
#[derive(Clone)]
struct Store {
    state_machine: Arc<StateMachine>,
    shared: Arc<SharedState>,
}

/// The queues of waiting reads: one for each way to confirm a read, and one for stale reads.
#[derive(Clone)]
pub(crate) struct Reads {
    linearizable: mpsc::UnboundedSender<PendingRead>,
    lease: mpsc::UnboundedSender<PendingRead>,
    stale: mpsc::UnboundedSender<PendingRead>,
    leader: Router,
}

impl Reads {
    /// `rounds` is how many rounds of each kind may be under way at once. The queues are
    /// bounded by the number of requests that the API lets in.
    pub(crate) fn start(leader: &Router, rounds: usize) -> Self {
        let queue = |confirmation| {
            let (sender, receiver) = mpsc::unbounded_channel();
            let rounds = Arc::new(Semaphore::new(rounds));
            let store = Store {
                state_machine: Arc::clone(&leader.context.state_machine),
                shared: Arc::clone(&leader.context.shared),
            };
            tokio::spawn(serve(receiver, rounds, leader.clone(), store, confirmation));
            sender
        };
        Self {
            linearizable: queue(Some(Confirmation::Majority)),
            lease: queue(Some(Confirmation::Lease)),
            stale: queue(None),
            leader: leader.clone(),
        }
    }

    pub(crate) async fn get(&self, key: String, consistency: Consistency) -> ReadResult {
        let (response, answered) = oneshot::channel();
        let queue = match self.leader.confirmation(consistency) {
            Some(Confirmation::Majority) => &self.linearizable,
            Some(Confirmation::Lease) => &self.lease,
            None => &self.stale,
        };
        queue
            .send(PendingRead { key, response })
            .map_err(|_| RequestError::Stopping)?;
        answered.await.map_err(|_| RequestError::Stopping)?
    }
}

async fn serve(
    mut queue: mpsc::UnboundedReceiver<PendingRead>,
    rounds: Arc<Semaphore>,
    leader: Router,
    store: Store,
    confirmation: Option<Confirmation>,
) {
    while let Some(first) = queue.recv().await {
        let mut round = vec![first];
        let Ok(permit) = Arc::clone(&rounds).acquire_owned().await else {
            return;
        };
        let_reads_arrive(&queue, confirmation).await;
        while round.len() < MAX_ROUND
            && let Ok(next) = queue.try_recv()
        {
            round.push(next);
        }
        let (leader, store) = (leader.clone(), store.clone());
        tokio::spawn(async move {
            if let Some(confirmation) = confirmation
                && let Err(error) = leader.confirm(confirmation, LEADER_WAIT_LIMIT).await
            {
                for read in round {
                    let _ = read.response.send(Err(error.clone()));
                }
                return;
            }
            respond(&store, round).await;
            drop(permit);
        });
    }
}

/// Yields, so that tasks that are about to queue a read can do so. A round that asks other nodes costs
/// as much as many reads, so it yields again while more reads arrive. Any other round is cheap, and
/// yields only once: waiting longer would only keep the reading thread idle.
async fn let_reads_arrive(
    queue: &mpsc::UnboundedReceiver<PendingRead>,
    confirmation: Option<Confirmation>,
) {
    for _ in 0..MAX_YIELDS {
        let before = queue.len();
        yield_now().await;
        let is_growing = (before + 1..MAX_ROUND).contains(&queue.len());
        if !is_growing || confirmation != Some(Confirmation::Majority) {
            return;
        }
    }
}

/// Reads on a blocking thread, and answers from this task: waking many tasks from another thread
/// costs more than the reads themselves.
async fn respond(store: &Store, waiting: Vec<PendingRead>) {
    let (mut keys, mut responses): (Vec<_>, Vec<_>) = waiting
        .into_iter()
        .map(|read| (read.key, read.response))
        .unzip();
    // A read stops after about 1 MiB of values. This loop passes those values on before it reads the
    // remaining keys.
    let mut most = usize::MAX;
    while !responses.is_empty() {
        let asked = most.min(keys.len());
        let state_machine = Arc::clone(&store.state_machine);
        let _under_way = store.shared.reading.begin();
        let reading = READS.run(move || {
            let read = without_row_check(|| state_machine.read(Query::Keys(&keys[..asked])));
            (keys, read)
        });
        let Ok((returned_keys, read)) = reading.await else {
            // The thread ended unexpectedly, which the clients notice by the dropped responses.
            return;
        };
        keys = returned_keys;
        // `send` fails only if the client has gone away, so its result is ignored.
        match read {
            Ok(Some(QueryResult {
                index,
                values,
                ttls,
                ..
            })) => {
                keys.drain(..values.len());
                for ((response, value), ttl) in
                    responses.drain(..values.len()).zip(values).zip(ttls)
                {
                    let _ = response.send(Ok(Some(KeyAt { index, value, ttl })));
                }
            }
            Ok(None) if asked > 1 => most = 1,
            Ok(None) => {
                keys.remove(0);
                let _ = responses.remove(0).send(Ok(None));
            }
            // Read the keys one by one, so that a corrupt page fails only the keys that it holds.
            Err(error)
                if (store.shared.corruption.note(&error)
                    || matches!(error, StorageError::Source(_)))
                    && asked > 1 =>
            {
                most = 1
            }
            Err(error) => {
                keys.drain(..asked);
                let data_dir = store.shared.health.data_dir();
                let error = report_storage_failure(Operation::Read, data_dir, error);
                for response in responses.drain(..asked) {
                    let _ = response.send(Err(error.clone()));
                }
            }
        }
    }
}
