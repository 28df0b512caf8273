//! Speculative apply: an idle node that is the only member runs an entry's transaction while the Raft
//! log syncs that entry. The sync releases `COMMIT`, because it alone commits the entry there.
//!
//! Invariants:
//!
//! - Nothing is visible before the entry is durable. The client's response still waits for openraft,
//!   and for `COMMIT`.
//! - The state machine is at most one entry ahead of openraft, and that entry is no membership.
//!   A snapshot does not report it to openraft ([`Speculator::applied_for_raft`]).
//! - The transaction holds the lock on `offered` until timers and watchers have its changes. So a stop
//!   and a repair wait for it, as for any other.
//! - On any doubt it is rolled back, and the ordinary path applies the entry. That path also gets any
//!   error, as the result of its first attempt: a disk reports a failed sync only once.
//! - There is no learner. Its read index could lack an entry that a read on the leader has seen.
//!
//! A simulated node has no thread that could wait for the sync, so it never speculates.

use std::io;
use std::slice;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::digest_at_index::Barrier;
use super::expiry_timers::ExpiryTimers;
use super::publish::publish;
use super::read_ahead;
use super::watch_history::WatchHistory;
use crate::format::entry::{Entry, Outcome, Payload};
use crate::format::raft_metadata::LogId;
use crate::os::blocking_pool::{Worker, WorkerGone};
use crate::raft::disk::apply_blocked::ApplyCondition;
use crate::storage::log::Log;
use crate::storage::{Applied, StateMachine, StorageError};

/// How long a transaction waits for the sync. It blocks checkpoints meanwhile, and saves next to
/// nothing of such a slow write.
pub(crate) const SYNC_WAIT: Duration = Duration::from_millis(50);

/// The largest write that is applied speculatively. The event loop copies it.
const MAX_WRITE_BYTES: usize = 32 << 10;

/// Begins speculative transactions for the log, and keeps their results for the state machine.
pub(crate) struct Speculator {
    pub(super) node_id: u64,
    pub(super) sync_wait: Duration,
    pub(super) log: Log,
    pub(super) state_machine: Arc<dyn StateMachine>,
    pub(super) condition: Arc<ApplyCondition>,
    pub(super) history: Arc<WatchHistory>,
    pub(super) timers: Arc<ExpiryTimers>,
    pub(super) offered: Arc<tokio::sync::Mutex<Option<LogId>>>,
    pub(super) barrier: Arc<Barrier>,
    pub(super) worker: Worker,
    pub(super) pending: Mutex<Option<Pending>>,
}

/// A speculation whose entry openraft has not asked to apply yet.
pub(super) struct Pending {
    previous: LogId,
    entry: LogId,
    gate: CommitGate,
    result: oneshot::Receiver<Speculated>,
}

/// How a speculation has ended.
#[derive(Debug)]
pub(super) enum Speculated {
    /// The entry is applied, and its changes are published.
    Committed(Outcome),
    /// The transaction was rolled back, or there was none.
    NotApplied,
    Failed(StorageError),
}

/// Tells a transaction whether to commit. The first decision counts.
#[derive(Clone)]
pub(super) struct CommitGate(SyncSender<bool>);

impl CommitGate {
    pub(super) fn decide(&self, may_commit: bool) {
        let _ = self.0.try_send(may_commit);
    }
}

/// A transaction that is ready to start.
pub(super) struct Speculation {
    speculator: Arc<Speculator>,
    entry: Entry,
    offered: OwnedMutexGuard<Option<LogId>>,
    decision: Receiver<bool>,
    result: oneshot::Sender<Speculated>,
}

impl Speculator {
    /// Must see all `entries` before the log does. `None` if they take the ordinary path.
    pub(super) fn prepare(
        self: &Arc<Self>,
        entries: &[Entry],
    ) -> Option<(Speculation, CommitGate)> {
        let mut pending = self.pending.lock();
        if let Some(earlier) = &*pending {
            // A membership takes effect when it is appended, also for earlier entries.
            if entries
                .iter()
                .any(|entry| matches!(entry.payload, Payload::Membership(_)))
            {
                earlier.gate.decide(false);
            }
            return None;
        }
        let [entry] = entries else { return None };
        let offered = Arc::clone(&self.offered).try_lock_owned().ok()?;
        let previous = (*offered)?;
        if previous.index + 1 != entry.log_id.index || !self.is_eligible(entry) {
            return None;
        }
        let (gate, decision) = sync_channel(1);
        let gate = CommitGate(gate);
        let (sender, receiver) = oneshot::channel();
        *pending = Some(Pending {
            previous,
            entry: entry.log_id,
            gate: gate.clone(),
            result: receiver,
        });
        let speculation = Speculation {
            speculator: Arc::clone(self),
            entry: entry.clone(),
            offered,
            decision,
            result: sender,
        };
        Some((speculation, gate))
    }

    fn is_eligible(&self, entry: &Entry) -> bool {
        let Payload::Normal(request) = &entry.payload else {
            return false;
        };
        let id = entry.log_id;
        if id.node_id != self.node_id || self.state_machine.speculative().is_none() {
            return false;
        }
        // If all earlier entries are applied, the applied membership is the effective one. The vote
        // tells a leader from a follower that receives its own old entries.
        let applied = self.state_machine.applied();
        applied
            .membership
            .membership
            .nodes
            .keys()
            .eq([&self.node_id])
            && applied
                .last_applied
                .is_some_and(|last| last.index + 1 == id.index)
            && self
                .log
                .vote()
                .is_some_and(|vote| vote.term == id.term && vote.node_id == id.node_id)
            && read_ahead::bytes_in_memory(request) <= MAX_WRITE_BYTES
            && self.condition.corruption.now().is_none()
            && self.state_machine.pause().is_zero()
    }

    /// Waits for the speculation on `next`, the entry that openraft wants applied now.
    pub(super) async fn finish(&self, next: LogId) -> io::Result<Speculated> {
        let Some(pending) = self.pending.lock().take() else {
            return Ok(Speculated::NotApplied);
        };
        if pending.entry != next {
            return Err(io::Error::other(format!(
                "the only member appended entry {:?}, but entry {next:?} was committed",
                pending.entry
            )));
        }
        pending
            .result
            .await
            .map_err(|_| io::Error::other(WorkerGone))
    }

    /// The applied state, without an entry that openraft may not know to be committed.
    pub(super) fn applied_for_raft(&self) -> Applied {
        let pending = self.pending.lock();
        let mut applied = self.state_machine.applied();
        if let Some(pending) = &*pending {
            applied.last_applied = Some(pending.previous);
        }
        applied
    }

    fn apply(&self, entry: Entry, decision: &Receiver<bool>) -> Speculated {
        let Some(machine) = self.state_machine.speculative() else {
            return Speculated::NotApplied;
        };
        let _under_way = self.condition.applying.begin();
        let index = entry.log_id.index;
        let may_commit =
            || decision.recv_timeout(self.sync_wait) == Ok(true) && self.barrier.allows(index);
        match machine.apply_if(slice::from_ref(&entry), &may_commit) {
            Ok(mut effects) => {
                publish(&self.history, &self.timers, vec![entry], &effects);
                Speculated::Committed(effects.remove(0).outcome)
            }
            Err(StorageError::Closed) => Speculated::NotApplied,
            Err(error) => Speculated::Failed(error),
        }
    }
}

impl Speculation {
    /// Hands the transaction to the thread that applies entries.
    pub(super) fn start(self) {
        let speculator = Arc::clone(&self.speculator);
        speculator.worker.submit(move || self.run());
    }

    fn run(mut self) {
        let id = self.entry.log_id;
        let result = self.speculator.apply(self.entry, &self.decision);
        let is_committed = matches!(result, Speculated::Committed(_));
        if is_committed {
            *self.offered = Some(id);
        }
        tracing::trace!(
            target: "aspen::raft::speculative_apply",
            "Speculative apply of entry {}: committed={is_committed}",
            id.index
        );
        // Before the response, so that the client's next write finds the node idle.
        drop(self.offered);
        let _ = self.result.send(result);
        self.speculator.state_machine.finish_apply();
    }
}

#[cfg(test)]
mod tests;
