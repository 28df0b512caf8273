//! openraft's view of the state machine.
//!
//! Snapshots: a persistent state machine is its own snapshot. "Building" a snapshot makes the
//! applied entries durable, so that the log may be purged up to the last of them. The data is
//! copied only when a peer needs it, and the copy contains the state at that moment
//! ([`SnapshotData::Live`]). Copying a database of gigabytes at regular intervals, only to be
//! allowed to shorten the log, would cost more than all writes together.
//!
//! An entry is applied only when it is also durable in this node's own log: the majority that
//! committed it may consist of other nodes. Without this rule, the state machine could be ahead of
//! the log after a crash, and the next start would refuse it.
//!
//! Entries go into the state machine's write buffer, which `flusher` empties. A batch that needs the disk
//! is applied by a thread of its own, which may wait for the disk or for a lock; see `shared_state`. Reads
//! go on meanwhile.
//!
//! If corruption keeps an entry from being applied, it and all later ones are skipped, so that the node
//! still votes and stores entries. A repair then applies them from the log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt as _};
use openraft::alias::{LogIdOf, StoredMembershipOf};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::digest_at_index::Barrier;
use super::log_storage::Durable;
use super::purge_floor::PurgeFloor;
use super::read_ahead;
use crate::raft::identity::records;
use crate::raft::shared_state::SharedState;
use crate::raft::ttl::timers::ExpiryTimers;
use crate::raft::types::{
    RaftLeaderId, RaftMembership, RaftSnapshotMeta, Types, from_log_id, from_stored, to_entry,
    to_log_id,
};
use crate::raft::watch::changes;
use crate::raft::watch::history::WatchHistory;
use crate::store::disk_reserve::{MIN_FLOOR_BYTES, SpaceRequest};
use crate::store::{Applied, Effect, StateMachine, verify_snapshot};
use aspen_base::model::entry::{Entry, Outcome, Payload};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::{Worker, blocking};
use aspen_base::os::panics::assert_invariant;
use aspen_base::telemetry::counters;
use aspen_migration::raft_log::Log;

/// openraft's handle, with this node's types.
pub(crate) type Raft = openraft::Raft<Types, RaftAdapter>;

/// How often to check whether the node is stopping, while waiting for an entry to become durable.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Entries applied in one transaction at most: bounds how long a transaction
/// takes and what it holds in memory.
const MAX_BATCH_ENTRIES: usize = 4096;
/// Maximum bytes of keys and values in one transaction, for the same reasons.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// The data of a snapshot that is being transferred.
pub(crate) enum SnapshotData {
    /// The content of a state machine at the time the snapshot is sent. It is at least as new as
    /// the snapshot's metadata says.
    Live(Arc<StateMachine>),
    /// A complete copy, received from a peer and verified.
    Received(PathBuf),
}

pub(crate) type RaftSnapshot = Snapshot<RaftLeaderId, RaftMembership, SnapshotData>;

/// The last entry that openraft has given to the state machine, whether it was applied or skipped. Code
/// that applies entries or installs a snapshot holds this lock meanwhile.
pub(crate) type LastGiven = Arc<Mutex<Option<LogId>>>;

/// The state machine as openraft sees it.
pub(crate) struct RaftAdapter {
    pub(crate) state_machine: Arc<StateMachine>,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) log: Log,
    /// How far `log` is durable.
    pub(crate) durable: watch::Receiver<Durable>,
    pub(crate) floor: PurgeFloor,
    pub(crate) history: Arc<WatchHistory>,
    pub(crate) timers: Arc<ExpiryTimers>,
    pub(crate) last_given: LastGiven,
    /// The responders of entries that corruption made this node skip. They are kept, because openraft
    /// treats a dropped responder as a sign that it has shut down.
    pub(crate) unanswered: Vec<ApplyResponder<Types>>,
    /// Applies entries.
    pub(crate) worker: Worker,
    /// Pauses applying while `digest_at_index` opens a view of the data at a given entry.
    pub(crate) barrier: Arc<Barrier>,
    /// The temporary file into which a [`SnapshotData::Live`] is copied before it is installed.
    pub(crate) copy: PathBuf,
}

impl RaftAdapter {
    /// Runs `work` where blocking is allowed.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StateMachine, &SharedState) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (machine, shared) = (Arc::clone(&self.state_machine), Arc::clone(&self.shared));
        blocking(move || work(machine.as_ref(), &shared))
            .await
            .map_err(io::Error::other)?
    }

    /// Returns once the entry at `index` is durable in this node's own log. Fails if the log has
    /// failed, or if the node stops meanwhile.
    async fn wait_until_durable(&mut self, index: u64) -> io::Result<()> {
        let reached = |durable: &Durable| durable.is_none_or(|next| next > index);
        loop {
            let waited = timeout(STOP_POLL_INTERVAL, self.durable.wait_for(reached)).await;
            let failed = match &waited {
                Ok(Ok(next)) => next.is_none(),
                Ok(Err(_)) => true,
                Err(_) => self.shared.run.stopping.load(Ordering::Relaxed),
            };
            match (failed, waited) {
                (true, _) => return Err(io::Error::other("the log takes no more entries")),
                (false, Ok(_)) => return Ok(()),
                (false, Err(_)) => {}
            }
        }
    }

    /// Restarts the watch history and the TTL timers from the state machine's current data. This is needed
    /// when the data has not come from entries that this process applied: at the start, and after a
    /// snapshot.
    async fn restart_history_and_timers(&self) -> io::Result<()> {
        let applied = self.state_machine.applied().last_applied;
        self.history.restart(applied.map_or(0, |last| last.index));
        let timers = Arc::clone(&self.timers);
        self.blocking(move |machine, shared| {
            let expiries = shared.unless_corrupt(|| machine.expiries())?;
            timers.restart(expiries.unwrap_or_default());
            Ok(())
        })
        .await
    }

    /// Applies the committed entries that the state machine lost in a crash. openraft would also do
    /// that, but could need 512 MiB of memory: it reads 64 entries at once, each of up to 8 MiB.
    pub(crate) async fn replay(&mut self) -> io::Result<()> {
        self.restart_history_and_timers().await?;
        *self.last_given.lock().await = self.state_machine.applied().last_applied;
        if let Some(stopped_at) = self.shared.corruption.stopped_at() {
            self.replay_before(stopped_at + 1).await?;
        }
        let end = self.log.committed().map_or(0, |last| last.index + 1);
        self.replay_before(end).await
    }

    async fn replay_before(&mut self, end: u64) -> io::Result<()> {
        loop {
            let applied = self.state_machine.applied();
            let next = applied.last_applied.map_or(0, |last| last.index + 1);
            if next >= end || self.shared.corruption.is_behind() {
                return Ok(());
            }
            let batch_end = end.min(next + MAX_BATCH_ENTRIES as u64);
            let log = self.log.clone();
            let entries = blocking(move || log.read(next..batch_end, MAX_BATCH_BYTES as u64)).await;
            let entries = entries
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?;
            if entries.first().map(|first| first.log_id.index) != Some(next) {
                // openraft will report the missing entries.
                return Ok(());
            }
            self.apply_in_little_space(entries).await?;
        }
    }

    /// Applies `entries` in small transactions, with checkpoints between them, because a start must get by
    /// with the space that the write gate keeps free. In one transaction, small puts to scattered keys take
    /// a hundred times their own size.
    async fn apply_in_little_space(&mut self, mut entries: Vec<Entry>) -> io::Result<()> {
        while !entries.is_empty() {
            let mut bytes = 0;
            let fitting = entries.iter().take_while(|entry| {
                bytes += SpaceRequest::bytes_of(entry);
                bytes <= MIN_FLOOR_BYTES
            });
            let count = fitting.count().max(1);
            self.apply_entries(entries.drain(..count).collect()).await?;
            // If this fails, the write-ahead log only grows.
            let _ = self.blocking(|it, _| Ok(it.checkpoint_if_due())).await?;
        }
        Ok(())
    }

    /// Moves the state machine to `position`, beyond the end of the log, as if a snapshot with the same
    /// rows had been installed. After a crash, the state machine is at either the old or the new position.
    pub(crate) async fn skip_to(&mut self, position: LogId) -> io::Result<()> {
        let log = self.log.clone();
        self.blocking(move |machine, shared| {
            records::record_installing(&log, position).map_err(io::Error::other)?;
            let blank = [Entry {
                log_id: position,
                payload: Payload::Blank,
            }];
            shared.retry_while_blocked(|| machine.apply_entries(&blank))?;
            shared.retry_while_blocked(|| machine.persist())
        })
        .await?;
        if self.state_machine.relies_on_log() {
            let itself = SnapshotData::Live(Arc::clone(&self.state_machine));
            self.install_snapshot(&meta(&self.state_machine.applied())?, itself)
                .await?;
        }
        *self.last_given.lock().await = Some(position);
        self.history.restart(position.index);
        Ok(())
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let (entries, responders): (Vec<Entry>, Vec<_>) = batch
            .into_iter()
            .map(|(entry, responder)| (to_entry(entry), responder))
            .unzip();
        let outcomes = self.apply_entries(entries).await?;
        let Some(outcomes) = outcomes else {
            self.unanswered.extend(responders.into_iter().flatten());
            return Ok(());
        };
        for (outcome, responder) in outcomes.into_iter().zip(responders) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    /// Applies all `entries` at once, and returns their outcomes; `None` if corruption makes the node skip
    /// them.
    async fn apply_entries(&mut self, entries: Vec<Entry>) -> io::Result<Option<Vec<Outcome>>> {
        debug_assert!(
            entries.is_sorted_by(|a, b| a.log_id.index < b.log_id.index),
            "entries are applied in the order of the log"
        );
        if let Some(first) = entries.first() {
            self.barrier.pass(first.log_id.index).await;
        }
        if let Some(last) = entries.last() {
            self.wait_until_durable(last.log_id.index).await?;
        }
        let mut last_given = self.last_given.lock().await;
        *last_given = entries.last().map(|last| last.log_id).or(*last_given);
        if self.shared.corruption.is_behind() {
            return Ok(None);
        }
        let pause = self.state_machine.pause();
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let durable = *self.durable.borrow();
        assert_invariant(
            durable.is_none_or(|next| entries.last().is_none_or(|last| last.log_id.index < next)),
            "the state machine never gets ahead of the durable log",
        );
        let (effects, entries) = self.apply_now(entries).await?;
        let effects = match effects {
            Ok(effects) => effects,
            Err(cause) => {
                let applied = self.state_machine.applied().last_applied;
                self.shared.corruption.stop_applying(applied, cause);
                return Ok(None);
            }
        };
        assert_invariant(effects.len() == entries.len(), "each entry has one effect");
        assert_invariant(
            self.state_machine.applied().last_applied == *last_given,
            "a read sees each write before its client or a watcher hears of it",
        );
        self.publish(entries, &effects);
        Ok(Some(
            effects.into_iter().map(|effect| effect.outcome).collect(),
        ))
    }

    /// Returns the effects or the cause of a corruption, and `entries`. Only the disk, a lock or the worker
    /// thread can delay the entries here.
    async fn apply_now(
        &self,
        entries: Vec<Entry>,
    ) -> io::Result<(Result<Vec<Effect>, String>, Vec<Entry>)> {
        let _under_way = self.shared.applying.begin();
        let may_buffer = self.may_buffer(&entries);
        let (effects, entries) =
            if may_buffer && let Some(effects) = self.state_machine.buffer_at_once(&entries) {
                (Ok(effects), entries)
            } else {
                let apply = if may_buffer {
                    StateMachine::buffer_entries
                } else {
                    StateMachine::apply_entries
                };
                let (machine, shared) = (Arc::clone(&self.state_machine), Arc::clone(&self.shared));
                let machine_to_finish = Arc::clone(&machine);
                let applying = self.worker.run(
                    move || (shared.unless_corrupt(|| apply(&machine, &entries)), entries),
                    move || machine_to_finish.finish_apply(),
                );
                let (effects, entries) = applying.await.map_err(io::Error::other)?;
                (effects?, entries)
            };
        if self.state_machine.has_buffered() {
            self.shared.buffered.notify_one();
        }
        Ok((effects, entries))
    }

    /// A corrupt node acknowledges only what its file takes. But what a single node had acknowledged before
    /// a flush found the corruption goes back into the buffer at a start, so that it can go on serving reads.
    fn may_buffer(&self, entries: &[Entry]) -> bool {
        let corruption = &self.shared.corruption;
        let has_flusher = self.shared.run.has_flusher.load(Ordering::Relaxed);
        let last = entries.last().map(|last| last.log_id.index);
        (has_flusher && corruption.now().is_none()) || last <= corruption.stopped_at()
    }

    /// Tells timers and watchers what applied entries have changed.
    fn publish(&self, entries: Vec<Entry>, effects: &[Effect]) {
        let Some(last) = entries.last().map(|last| last.log_id.index) else {
            return;
        };
        let mut changes = Vec::with_capacity(entries.len());
        let mut effect_log = self.history.effects.lock();
        for (entry, effect) in entries.into_iter().zip(effects) {
            effect_log.record(entry.log_id.index, effect);
            let lock_queues = &self.history.lock_queues;
            lock_queues.note_refusal(entry.log_id.index, &effect.outcome);
            if let Payload::Normal(request) = entry.payload {
                changes::collect(&mut changes, entry.log_id.index, request, effect);
            }
        }
        self.timers.record(&changes);
        self.history.record(changes, last);
    }
}

/// The snapshot metadata of `applied` for openraft; `None` if nothing was applied.
fn meta_if_applied(applied: &Applied) -> io::Result<Option<RaftSnapshotMeta>> {
    match applied.last_applied {
        Some(_) => meta(applied).map(Some),
        None => Ok(None),
    }
}

pub(crate) fn meta(applied: &Applied) -> io::Result<RaftSnapshotMeta> {
    Ok(RaftSnapshotMeta {
        last_log_id: applied.last_applied.map(from_log_id),
        last_membership: from_stored(&applied.membership)?,
    })
}

/// A snapshot whose data is copied from `machine` only when it is needed.
fn live_snapshot(meta: RaftSnapshotMeta, machine: &Arc<StateMachine>) -> RaftSnapshot {
    let snapshot = SnapshotData::Live(Arc::clone(machine));
    Snapshot { meta, snapshot }
}

impl RaftStateMachine<Types> for RaftAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = self.state_machine.applied();
        let meta = meta(&applied)?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let entry = read_ahead::with_write(entry, &self.log).await?;
            let is_at_barrier = self.barrier.is_at(entry.log_id.index);
            if let EntryPayload::Normal(request) = &entry.payload {
                // Count the size in memory, or one batch of small keys could overflow the watch history.
                bytes += read_ahead::bytes_in_memory(request);
            }
            batch.push((entry, responder));
            if batch.len() == MAX_BATCH_ENTRIES || bytes >= MAX_BATCH_BYTES || is_at_barrier {
                bytes = 0;
                self.apply_batch(std::mem::take(&mut batch)).await?;
            }
        }
        if batch.is_empty() {
            Ok(())
        } else {
            self.apply_batch(batch).await
        }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state_machine: Arc::clone(&self.state_machine),
            shared: Arc::clone(&self.shared),
            floor: self.floor.clone(),
        }
    }

    /// The snapshot was received and checked in `snapshot::receive`. The backend replaces its data with the
    /// snapshot; for SQLite, see `store::sqlite::snapshot`.
    async fn install_snapshot(
        &mut self,
        meta: &RaftSnapshotMeta,
        data: SnapshotData,
    ) -> io::Result<()> {
        let (copy, log, floor) = (self.copy.clone(), self.log.clone(), self.floor.clone());
        let position = meta.last_log_id.as_ref().map(to_log_id);
        let mut last_given = self.last_given.lock().await;
        *last_given = position;
        self.blocking(move |machine, shared| {
            let file = match data {
                SnapshotData::Received(file) => file,
                SnapshotData::Live(other) => {
                    drop(aspen_base::fs::durable::create_new(&copy).map_err(io::Error::other)?);
                    shared.retry_while_blocked(|| other.write_snapshot(&copy))?;
                    shared.retry_while_blocked(|| verify_snapshot(&copy))?;
                    copy
                }
            };
            // Until the log is purged up to the snapshot, the log may end before the state machine.
            // After a crash, this record tells the next start that the gap is not corruption.
            if let Some(position) = position {
                records::record_installing(&log, position).map_err(io::Error::other)?;
            }
            let install = || machine.install_verified_snapshot(&file);
            let installed = shared.retry_while_blocked(install)?;
            floor.raise(installed.last_applied);
            shared.corruption.set_behind(false);
            shared
                .corruption
                .clear("the leader's snapshot has replaced it");
            Ok(())
        })
        .await?;
        self.restart_history_and_timers().await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        // At startup, openraft calls this before and after the replay, and may purge the log up to
        // the result. So these calls first make the applied entries durable. Later, openraft calls
        // this only to send a snapshot to a member. Those calls skip the sync: they run between two
        // batches of entries, so a slow sync would delay writes.
        let meta = if self.shared.run.started.load(Ordering::Relaxed) {
            meta_if_applied(&self.state_machine.applied())?
        } else {
            self.get_snapshot_builder().await.persist().await?
        };
        Ok(meta.map(|meta| live_snapshot(meta, &self.state_machine)))
    }
}

/// Makes the applied entries durable. It works in the blocking pool, so applying continues.
#[derive(Clone)]
pub(crate) struct Builder {
    state_machine: Arc<StateMachine>,
    shared: Arc<SharedState>,
    floor: PurgeFloor,
}

impl Builder {
    /// Persists the state machine, and returns its snapshot metadata for openraft; `None` if nothing was
    /// applied. The metadata may name entries that are not durable yet: only the [`PurgeFloor`] says which
    /// entries are.
    async fn persist(self) -> io::Result<Option<RaftSnapshotMeta>> {
        let persisting = blocking(move || {
            // Read this first, so that `persist` covers it.
            let applied = self.state_machine.applied();
            let persist = || self.state_machine.persist();
            self.floor.raise(self.shared.retry_while_blocked(persist)?);
            meta_if_applied(&applied)
        });
        persisting.await.map_err(io::Error::other)?
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let began = Instant::now();
        let meta = self.clone().persist().await?;
        counters::SNAPSHOTS_MADE.observe(began.elapsed());
        Ok(live_snapshot(meta.unwrap_or_default(), &self.state_machine))
    }
}
