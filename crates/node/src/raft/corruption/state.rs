//! The only record of whether this node is corrupt. All code that uses the state machine passes its errors
//! to [`CorruptionState::note`]. Health, status, the rules for reads and writes, and the repair all follow
//! from this state.
//!
//! | from | event | to |
//! |---|---|---|
//! | intact | an error or an earlier start reports corruption | repairing; if alone, no intact member |
//! | corrupt | an attempt at a repair fails | repairing, no intact member, or gave up |
//! | corrupt | a copy replaces the file, or a scrub passes | intact, once the skipped entries are applied |
//!
//! The cause is recorded in the Raft log, because a write to the corrupt file may fail.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::backup_reach::BackupReach;
use super::history;
use crate::store::StorageError;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::shell_quote;
use aspen_base::model::log_records::{CORRUPTION, stored_index};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::api::corruption::{Damage, DamageHistory, Repair};
use aspen_base::telemetry::events;
use aspen_base::telemetry::storage_failure::{self, Operation};
use aspen_migration::raft_log::{Log, LogError};
use aspen_migration::rows::read_error::SourceError;

/// Key in the log's metadata table: 8 bytes, little-endian. The value is the last applied index of a single
/// node that could not flush, or apply the next entry. The node has confirmed no write after that index.
const STOPPED_AT: &str = "stopped_at";

#[derive(Default)]
pub(crate) struct CorruptionState {
    /// The current corruption; `None` while the node is intact.
    now: watch::Sender<Option<Damage>>,
    start: OnceLock<StartFindings>,
    /// Whether the cluster has no other member.
    is_alone: AtomicBool,
    history: Mutex<DamageHistory>,
    /// Set while the file is intact again but still lacks the skipped entries. The text says what made the
    /// file intact.
    repaired_by: Mutex<Option<String>>,
}

/// What [`CorruptionState::load`] was given, or has read, when the node started.
struct StartFindings {
    log: Log,
    /// The `aspenctl repair` command line for this data directory, for messages.
    repair_command: String,
    backups: Arc<BackupReach>,
    /// The last index in the log at the start. No later entry can have been confirmed before this start.
    last_index: Option<u64>,
    /// See [`STOPPED_AT`].
    stopped_at: Option<u64>,
}

impl CorruptionState {
    /// Continues with what an earlier start has recorded in `log`. It waits for the disk.
    pub(crate) fn load(
        &self,
        log: &Log,
        dir: &DataDir,
        backups: &Arc<BackupReach>,
        is_alone: bool,
    ) -> Result<(), LogError> {
        self.set_alone(is_alone);
        *self.history.lock() = history::load(log)?;
        let stopped_at = stored_index(log.meta(STOPPED_AT)?.as_deref());
        self.start.get_or_init(|| StartFindings {
            log: log.clone(),
            repair_command: shell_quote::repair(dir.path()),
            backups: Arc::clone(backups),
            last_index: log.bounds().last.map(|last| last.index),
            stopped_at,
        });
        if let Some(cause) = recorded_cause(log)? {
            self.now.send_replace(Some(self.begin(cause)));
        }
        Ok(())
    }

    pub(crate) fn now(&self) -> Option<Damage> {
        let mut corruption = self.now.borrow().clone()?;
        corruption.log_meets_backup = self.log_meets_backup();
        Some(corruption)
    }

    /// Whether the log reaches back to the last backup. This is computed on each call, because a corrupt
    /// node may go on taking writes and purging its log.
    fn log_meets_backup(&self) -> Option<bool> {
        let start = self.start.get()?;
        Some(start.backups.meets(&start.log))
    }

    /// See [`STOPPED_AT`]; as it was at the start.
    pub(crate) fn stopped_at(&self) -> Option<u64> {
        self.start.get()?.stopped_at
    }

    pub(crate) fn history(&self) -> DamageHistory {
        self.history.lock().clone()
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

    /// Marks the node as corrupt if `error` indicates corruption, and returns whether it does.
    pub(crate) fn note(&self, error: &StorageError) -> bool {
        let Some(cause) = error.corruption() else {
            return false;
        };
        self.found(cause);
        true
    }

    /// Records a transient fault: an access to `path` failed, and the retry succeeded.
    pub(crate) fn note_passed(&self, path: &Path, cause: &str) {
        self.change_history(|history| history.disk_errors += 1);
        storage_failure::report(Operation::Access, path, &cause);
    }

    /// Adds corruption of the log or of a backup to the history. The node does not become corrupt.
    pub(super) fn note_elsewhere(&self, cause: &str, remedy: Option<&str>) {
        self.change_history(|history| {
            history.findings += 1;
            if let Some(remedy) = remedy {
                history::add_repair(history, cause.to_owned(), remedy);
            }
        });
    }

    /// Marks the node as corrupt. If it is corrupt already, the first cause stays.
    pub(crate) fn found(&self, cause: String) {
        *self.repaired_by.lock() = None;
        self.now.send_if_modified(|now| {
            if now.is_some() {
                return false;
            }
            self.record(CORRUPTION, cause.as_bytes());
            self.change_history(|history| history.findings += 1);
            *now = Some(self.begin(cause));
            true
        });
    }

    fn begin(&self, cause: String) -> Damage {
        let repair = if self.is_alone() {
            Repair::NoSoundMember
        } else {
            Repair::Repairing
        };
        let corruption = Damage {
            cause,
            repair,
            obstacle: None,
            blocks_writes: false,
            lacks_writes: false,
            repair_command: self.start.get().map(|it| it.repair_command.clone()),
            log_meets_backup: self.log_meets_backup(),
        };
        report_corruption(&corruption);
        corruption
    }

    /// Fails on a corrupt node, whose data must not be copied.
    pub(crate) fn ensure_intact(&self) -> Result<(), StorageError> {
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

    pub(crate) async fn until_intact(&self) {
        // The sender is `self.now`, so the channel stays open.
        let _ = self.subscribe().wait_for(Option::is_none).await;
    }

    /// The entries after `applied` are skipped from now on, because of `cause`.
    pub(crate) fn stop_applying(&self, applied: Option<LogId>, cause: String) {
        let index = applied.map(|id| id.index);
        let has_all_confirmed = |start: &StartFindings| {
            index >= start.last_index || index.is_some() && index == start.stopped_at
        };
        let lacks_writes = !self.is_alone() || !self.start.get().is_some_and(has_all_confirmed);
        if let Some(index) = index.filter(|_| !lacks_writes) {
            self.record(STOPPED_AT, &index.to_le_bytes());
        }
        // Repeat if a scrub has ended the corruption between `found` and `change`.
        while !self.is_behind() {
            self.found(cause.clone());
            self.change(|corruption| {
                corruption.blocks_writes = true;
                corruption.lacks_writes = lacks_writes;
            });
        }
    }

    /// Sets whether the state machine [is behind](Self::is_behind), for code that replaces its file or
    /// applies the skipped entries. Has no effect on an intact node.
    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.change(|corruption| {
            corruption.blocks_writes = is_behind;
            corruption.lacks_writes = is_behind;
        });
    }

    pub(crate) fn set_repair(&self, repair: Repair, obstacle: Option<String>) {
        self.change(|corruption| {
            corruption.repair = repair;
            corruption.obstacle = obstacle;
        });
    }

    fn change(&self, change: impl FnOnce(&mut Damage)) {
        self.now.send_if_modified(|now| {
            let Some(corruption) = now else {
                return false;
            };
            let before = corruption.clone();
            change(corruption);
            let is_news = |a: &Damage, b: &Damage| {
                a.repair != b.repair || (a.obstacle.is_none() && b.obstacle.is_some())
            };
            if is_news(&before, corruption) {
                corruption.log_meets_backup = self.log_meets_backup();
                report_corruption(corruption);
            }
            *corruption != before
        });
    }

    /// Records that the file is intact. That ends the corruption, unless the state machine is still behind:
    /// see [`Self::repaired_by`]. `how` completes the sentence "The state machine is intact again,
    /// because".
    pub(crate) fn clear(&self, how: &str) {
        self.now.send_if_modified(|now| {
            let Some(corruption) = now.take_if(|it| !it.blocks_writes) else {
                *self.repaired_by.lock() = now.as_ref().map(|_| how.to_owned());
                return false;
            };
            *self.repaired_by.lock() = None;
            self.record(CORRUPTION, b"");
            self.record(STOPPED_AT, b"");
            self.change_history(|history| history::add_repair(history, corruption.cause, how));
            tracing::info!(
                target: "aspen::raft::corruption",
                MESSAGE_ID = events::DAMAGE_REPAIRED,
                "The state machine is intact again, because {how}"
            );
            true
        });
    }

    /// What has made the file intact, if the state machine only has to apply the skipped entries now.
    pub(crate) fn repaired_by(&self) -> Option<String> {
        self.repaired_by.lock().clone()
    }

    fn change_history(&self, change: impl FnOnce(&mut DamageHistory)) {
        let mut history = self.history.lock();
        change(&mut history);
        if let Some(start) = self.start.get() {
            history::save(&start.log, &history);
        }
    }

    /// Queues a write to the log's metadata, and does not wait for the disk. If a crash loses the record,
    /// the next scrub finds the corruption again.
    fn record(&self, name: &str, value: &[u8]) {
        if let Some(start) = self.start.get() {
            start.log.save_meta(name, value, Box::new(drop));
        }
    }
}

fn recorded_cause(log: &Log) -> Result<Option<String>, LogError> {
    let cause = log.meta(CORRUPTION)?.filter(|cause| !cause.is_empty());
    Ok(cause.map(String::from_utf8_lossy_owned))
}

/// Records in the `log` of a stopped node that its state machine was replaced and is intact. The history
/// gets `cause` only if the node had not recorded a cause itself.
pub(crate) fn record_repair(log: &Log, cause: &str, how: &str) -> Result<(), LogError> {
    let mut history = history::load(log)?;
    let recorded = recorded_cause(log)?;
    history.findings += u64::from(recorded.is_none());
    history::add_repair(&mut history, recorded.unwrap_or(cause.to_owned()), how);
    history::save(log, &history);
    log.set_meta(STOPPED_AT, b"")?;
    log.set_meta(CORRUPTION, b"")
}

fn report_corruption(corruption: &Damage) {
    tracing::error!(
        target: "aspen::raft::corruption",
        MESSAGE_ID = events::DATA_DAMAGED,
        "On this node, {corruption}"
    );
}
