//! The one owner of the state "damaged". Whoever uses the state machine [notes](DamageState::note)
//! its errors here, and health, status, the gates for reads and writes and the repair derive from it.
//!
//! | from | event | to |
//! |---|---|---|
//! | sound | an error that is damage, or the record of an earlier start | repairing; no sound member if the node is alone |
//! | damaged | an attempt at a repair fails | repairing, no sound member, or gave up |
//! | damaged | a snapshot replaces the file, or a scrub passes | sound |
//!
//! The cause is recorded in the Raft log, because the damaged file may take no write.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

use crate::format::log_records::DAMAGE;
use crate::format::wire::api::damage::{Damage, Repair};
use crate::statefile::reader::SourceError;
use crate::storage::StorageError;
use crate::storage::log::{Log, LogError};
use crate::telemetry::events;

#[derive(Default)]
pub(crate) struct DamageState {
    now: watch::Sender<Option<Damage>>,
    log: OnceLock<Log>,
    /// Whether the cluster has no other member.
    is_alone: AtomicBool,
}

impl DamageState {
    /// Continues with what an earlier start has recorded in `log`. It waits for the disk.
    pub(crate) fn load(&self, log: &Log, is_alone: bool) -> Result<(), LogError> {
        self.set_alone(is_alone);
        if let Some(cause) = log.meta(DAMAGE)?.filter(|cause| !cause.is_empty()) {
            self.found(String::from_utf8_lossy(&cause).into_owned());
        }
        self.log.get_or_init(|| log.clone());
        Ok(())
    }

    pub(crate) fn now(&self) -> Option<Damage> {
        self.now.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Damage>> {
        self.now.subscribe()
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Relaxed)
    }

    pub(crate) fn set_alone(&self, is_alone: bool) {
        self.is_alone.store(is_alone, Ordering::Relaxed);
    }

    /// Returns whether `error` is damage.
    pub(crate) fn note(&self, error: &StorageError) -> bool {
        error.damage().map(|cause| self.found(cause)).is_some()
    }

    pub(crate) fn found(&self, cause: String) {
        self.now.send_if_modified(|now| {
            if now.is_some() {
                return false;
            }
            self.record(&cause);
            log_damage(now.insert(Damage {
                cause,
                repair: match self.is_alone() {
                    true => Repair::NoSoundMember,
                    false => Repair::Repairing,
                },
                obstacle: None,
                blocks_writes: false,
            }));
            true
        });
    }

    /// Fails on a damaged node, whose data must not be copied.
    pub(crate) fn require_sound(&self) -> Result<(), StorageError> {
        let error = |it: Damage| SourceError::wrong_rows("the state machine".as_ref(), it.cause);
        self.now().map_or(Ok(()), |it| Err(error(it).into()))
    }

    /// Whether the state machine lacks entries that openraft counts as applied.
    pub(crate) fn is_behind(&self) -> bool {
        self.now
            .borrow()
            .as_ref()
            .is_some_and(|it| it.blocks_writes)
    }

    pub(crate) async fn until_behind(&self) {
        let is_behind = |now: &Option<Damage>| now.as_ref().is_some_and(|it| it.blocks_writes);
        // The sender is `self.now`, so the channel stays open.
        let _ = self.subscribe().wait_for(is_behind).await;
    }

    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.change(|damage| damage.blocks_writes = is_behind);
    }

    pub(crate) fn set_repair(&self, repair: Repair, obstacle: Option<String>) {
        self.change(|damage| (damage.repair, damage.obstacle) = (repair, obstacle));
    }

    fn change(&self, change: impl FnOnce(&mut Damage)) {
        self.now.send_if_modified(|now| {
            let Some(damage) = now else {
                return false;
            };
            let before = damage.clone();
            change(damage);
            let is_news = |a: &Damage, b: &Damage| {
                a.repair != b.repair || (a.obstacle.is_none() && b.obstacle.is_some())
            };
            if is_news(&before, damage) {
                log_damage(damage);
            }
            *damage != before
        });
    }

    /// The state machine is sound. That ends the damage, unless it is behind. `how` completes
    /// "because".
    pub(crate) fn clear(&self, how: &str) {
        self.now.send_if_modified(|now| {
            if now.take_if(|it| !it.blocks_writes).is_none() {
                return false;
            }
            self.record("");
            tracing::info!(
                target: "aspen::raft::damage",
                MESSAGE_ID = events::DAMAGE_REPAIRED,
                "The state machine is sound again, because {how}"
            );
            true
        });
    }

    /// Does not wait for the disk. If a crash loses the record, the next scrub finds the damage.
    fn record(&self, cause: &str) {
        if let Some(log) = self.log.get() {
            log.save_meta(DAMAGE, cause.as_bytes(), Box::new(drop));
        }
    }
}

fn log_damage(damage: &Damage) {
    tracing::error!(
        target: "aspen::raft::damage",
        MESSAGE_ID = events::DATA_DAMAGED,
        "On this node, {damage}"
    );
}
