//! Decides from the disk's health and space whether a write may enter the log.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::health::DiskHealth;
use super::unapplied_writes::UnappliedWrites;
use crate::raft::RequestError;
use crate::raft::shared_state::SharedState;
use crate::raft::timing::{REFUSED_SNAPSHOT_TIME, SPACE_TIME};
use crate::store::StateMachine;
use crate::store::disk_reserve::{
    Claim, NoSpace, POLL_INTERVAL, SpaceAccount, SpaceRequest, SpaceShortage,
};
use aspen_base::os::blocking_pool::OPERATORS;
use aspen_base::os::system_resources::sigbus;
use aspen_base::protocol::report::SpaceLevel;
use aspen_base::protocol::write_result::WriteResult;
use aspen_migration::raft_log::Log;

/// Decides whether a write may enter the log.
pub(crate) struct WriteGate {
    /// This node's ID.
    id: u64,
    log: Log,
    state_machine: Arc<StateMachine>,
    shared: Arc<SharedState>,
    space: Arc<SpaceAccount>,
    unapplied: Mutex<UnappliedWrites>,
}

impl WriteGate {
    pub(crate) fn new(
        id: u64,
        log: &Log,
        state_machine: &Arc<StateMachine>,
        shared: &Arc<SharedState>,
        space: &Arc<SpaceAccount>,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            log: log.clone(),
            state_machine: Arc::clone(state_machine),
            shared: Arc::clone(shared),
            space: Arc::clone(space),
            unapplied: Mutex::default(),
        })
    }

    /// Describes the lack of space, and adds the remedy that works in the node's current state.
    fn describe(&self, shortage: NoSpace) -> String {
        if self.state_machine.is_migrating() {
            format!(
                "{shortage}. Until the live migration is done, deleting keys frees nothing; see \"If it \
                 fails\" in migrate/live-migration.md"
            )
        } else if self.space.takes_deletes() {
            format!(
                "{shortage}. If the keys fill the disk, delete some, and run `aspenctl compact`"
            )
        } else {
            shortage.to_string()
        }
    }

    /// Adds this node's id to a message, because other nodes pass the message on to their clients.
    pub(crate) fn with_node_id(&self, what: impl fmt::Display) -> String {
        format!("on node {}, {what}", self.id)
    }

    /// Updates the health of the disk, and returns it. The threads that wait for space cannot update the
    /// health themselves, because one of them waits in a signal handler. So each call collects their
    /// reasons first.
    pub(crate) fn refresh_health(&self) -> DiskHealth {
        self.shared.health.update(|health| {
            health.low = self
                .space
                .check()
                .err()
                .map(|shortage| self.describe(shortage));
            let waits = self.log.stalled().or_else(|| self.shared.full());
            health.exhausted = waits.or_else(sigbus::waiting_for_space);
            health
                .refused_snapshot
                .take_if(|it| it.at.elapsed() > REFUSED_SNAPSHOT_TIME);
        });
        self.shared.health.now()
    }

    /// Resolves with the reason once an operation waits for space.
    pub(crate) async fn until_exhausted(&self) -> String {
        loop {
            match self.refresh_health().exhausted {
                Some(reason) => return reason,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Resolves with the reason when applying has been blocked for so long that requests give up.
    pub(crate) async fn long_blocked(&self) -> RequestError {
        let long_stalled = self.shared.health.until(|it| it.long_stall().cloned());
        tokio::select! {
            lock = self.shared.long_locked() => RequestError::Locked(self.with_node_id(lock)),
            stall = long_stalled => RequestError::Stalled(self.with_node_id(stall)),
        }
    }

    /// The refusal for any write, even a delete, if no write may enter the log now.
    pub(crate) fn refusal(&self) -> Option<WriteResult> {
        if let Some(refusal) = self.shared.corruption.refusal_of_write(self.id) {
            return Some(refusal);
        }
        let health = self.refresh_health();
        if let Some(lock) = health.lock.as_ref().filter(|it| self.shared.is_long(it)) {
            return Some(WriteResult::Locked(self.with_node_id(lock)));
        }
        if let Some(reason) = &health.exhausted {
            return Some(WriteResult::DiskFull(self.with_node_id(reason)));
        }
        let stall = health.long_stall()?;
        Some(WriteResult::Stalled(self.with_node_id(stall)))
    }

    /// Claims disk space for as many of the writes as fit, in order. Fails with a refusal if not even the
    /// first write fits. Waits until `deadline` for space that is about to become free: space that other
    /// writes have claimed, or that a checkpoint of the write-ahead log releases.
    pub(crate) async fn claim(
        &self,
        space_requests: &[SpaceRequest],
        deadline: Instant,
    ) -> Result<Claim<'_>, WriteResult> {
        loop {
            let is_late = Instant::now() >= deadline;
            match self.space.claim(space_requests) {
                Ok(claim) => return Ok(claim),
                Err(SpaceShortage::Claimed(_)) if !is_late => {}
                Err(SpaceShortage::InWal(_)) if !is_late => {
                    let machine = Arc::clone(&self.state_machine);
                    // If the checkpoint keeps failing, the write is refused at the deadline.
                    let _ = OPERATORS.run(move || machine.checkpoint()).await;
                }
                Err(
                    SpaceShortage::Full(full)
                    | SpaceShortage::Claimed(full)
                    | SpaceShortage::InWal(full),
                ) => {
                    let is_delete = space_requests
                        .first()
                        .is_some_and(|space_request| !space_request.adds);
                    let reason = if is_delete {
                        full.to_string()
                    } else {
                        self.describe(full)
                    };
                    return Err(WriteResult::DiskFull(self.with_node_id(reason)));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits up to [`SPACE_TIME`] until this follower has room for a leader's writes, and returns whether
    /// it has. A follower without room falls behind, but keeps the space that it needs to stop and to
    /// start.
    pub(crate) async fn admit_replicated(
        &self,
        space_requests: &[SpaceRequest],
        last_index: u64,
    ) -> bool {
        let deadline = Instant::now() + SPACE_TIME;
        while !space_requests.is_empty() && !self.try_to_admit(space_requests, last_index) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    fn try_to_admit(&self, space_requests: &[SpaceRequest], last_index: u64) -> bool {
        let applied = self.state_machine.applied().last_applied;
        let mut unapplied = self.unapplied.lock();
        let released = unapplied.release(applied.map_or(0, |last| last.index));
        self.space.count_until_measured(released);
        let has_room = self
            .space
            .admits_replicated(space_requests, unapplied.bytes());
        if has_room {
            unapplied.add(
                last_index,
                space_requests
                    .iter()
                    .map(|space_request| space_request.bytes)
                    .sum(),
            );
        }
        has_room
    }

    /// What this node has room for as a follower, by the rule that admits a leader's writes.
    pub(crate) fn room(&self, health: &DiskHealth) -> SpaceLevel {
        let is_stopping = self.shared.run.is_about_to_stop();
        if is_stopping || health.exhausted.is_some() || !self.space.takes_deletes() {
            SpaceLevel::Nothing
        } else if !self.space.takes_replicated_writes() {
            SpaceLevel::Deletes
        } else if self.space.is_ample() {
            SpaceLevel::Ample
        } else {
            SpaceLevel::Writes
        }
    }
}
