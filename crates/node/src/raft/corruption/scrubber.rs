//! Runs scrubs, one at a time and throttled, and keeps the result of the last one. A scrub checks all data
//! of the state machine, and then the log and the local backup (`repair_source`).
//!
//! No scrub is scheduled in the first hour after a start. So a node that restarts more often than hourly, and
//! makes no backups, never checks all its data.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::backup_reach::BackupReach;
use super::repair_source::{self, Finding};
use super::seconds_since_1970;
use super::state::CorruptionState;
use crate::store::{Scrub, StateDigests, StateMachine, StorageError};
use aspen_base::os::throttle::Throttle;
use aspen_base::protocol::api::corruption::Scrubbed;
use aspen_base::telemetry::{events, milliseconds};
use aspen_migration::raft_log::{Log, LogError};

/// Key of the last [`Scrubbed`] in the log's metadata table: JSON.
const LAST_SCRUB: &str = "last_scrub";
/// A scrub works for this percentage of the time, and sleeps for the rest. A slower scrub would hold its
/// read view for longer, and SQLite's write-ahead log grows meanwhile.
const PERCENT: u8 = 50;

pub(crate) struct Scrubber {
    pub(crate) machine: Arc<StateMachine>,
    pub(crate) corruption: Arc<CorruptionState>,
    pub(crate) backups: Arc<BackupReach>,
    pub(crate) data_dir: PathBuf,
    log: Log,
    /// Held during a scrub.
    pub(crate) turn: Arc<tokio::sync::Mutex<()>>,
    /// The completed steps and the total steps of the running scrub; both zero if none runs.
    steps: [AtomicU64; 2],
    last: Mutex<Option<Scrubbed>>,
    started: Instant,
    /// How long before `started` the last scrub of an earlier process ended.
    age_at_start: Duration,
    /// When the last scrub of this process ended.
    ended: Mutex<Option<Instant>>,
}

impl Scrubber {
    /// Reads the last result from `log`. It waits for the disk.
    pub(crate) fn load(
        machine: &Arc<StateMachine>,
        corruption: &Arc<CorruptionState>,
        backups: &Arc<BackupReach>,
        data_dir: &Path,
        log: &Log,
    ) -> Result<Self, LogError> {
        let last = log.meta(LAST_SCRUB)?;
        let last: Option<Scrubbed> = last.and_then(|it| serde_json::from_slice(&it).ok());
        // Use the absolute difference, so that a wall clock that was set back does not postpone the next
        // scrub.
        let age = last
            .as_ref()
            .map_or(0, |it| seconds_since_1970().abs_diff(it.ended_at));
        Ok(Self {
            started: Instant::now(),
            age_at_start: Duration::from_secs(age),
            machine: Arc::clone(machine),
            corruption: Arc::clone(corruption),
            backups: Arc::clone(backups),
            data_dir: data_dir.to_owned(),
            log: log.clone(),
            ended: Mutex::default(),
            turn: Arc::default(),
            steps: Default::default(),
            last: Mutex::new(last),
        })
    }

    pub(crate) fn last(&self) -> Option<Scrubbed> {
        self.last.lock().clone()
    }

    /// The progress of a running scrub.
    pub(crate) fn percent(&self) -> Option<u8> {
        let [done, total] = self.steps.each_ref().map(|it| it.load(Ordering::Relaxed));
        let percent = done.saturating_mul(100).checked_div(total)?;
        Some(u8::try_from(percent.min(99)).unwrap_or(99))
    }

    /// How long ago the last scrub ended, and how long it took.
    pub(crate) fn age_and_duration(&self) -> Option<(Duration, Duration)> {
        let last = self.last.lock().clone()?;
        let age = match *self.ended.lock() {
            Some(at) => at.elapsed(),
            None => self.age_at_start + self.started.elapsed(),
        };
        Some((age, Duration::from_millis(last.milliseconds)))
    }

    /// Scrubs on this thread. The caller holds `turn`.
    pub(crate) fn run(
        &self,
        stop: &Arc<AtomicBool>,
        on_view_taken: &mut dyn FnMut(),
        accept: bool,
    ) -> Result<StateDigests, StorageError> {
        let began = Instant::now();
        let corruption = &self.corruption;
        let steps = &self.steps;
        let known = corruption.now();
        let has_checksum = self.machine.has_checksum();
        let result = has_checksum.and_then(|has_checksum| {
            // A corrupt file gets no first row checksum, because that would vouch for doubtful rows.
            if !has_checksum && !accept {
                corruption.ensure_intact()?;
            }
            let scrub = Scrub {
                stop,
                on_view_taken,
                steps,
                accept,
            };
            Throttle::new(PERCENT).during(|| self.machine.scrub(scrub))
        });
        let check = || repair_source::check(&self.machine, &self.log, &self.backups, stop);
        let finding = match &result {
            Ok(_) => Throttle::new(PERCENT).during(check),
            Err(_) => Ok(None),
        };
        steps.iter().for_each(|it| it.store(0, Ordering::Relaxed));
        let finding = finding?.map(|finding| self.report(&finding));
        let of_state_machine = result.as_ref().err().and_then(StorageError::corruption);
        let scrubbed = Scrubbed {
            ended_at: seconds_since_1970(),
            milliseconds: milliseconds(began.elapsed()),
            keys: result.as_ref().map_or(0, |digests| digests.pairs.rows),
            damage: of_state_machine.or(finding),
        };
        match &result {
            Err(error) if !corruption.note(error) => return result,
            Err(_) => {}
            Ok(_) => {
                if scrubbed.damage.is_none() {
                    tracing::info!(
                        target: "aspen::raft::corruption",
                        MESSAGE_ID = events::SCRUBBED,
                        ASPEN_DURATION_MS = scrubbed.milliseconds,
                        "A scrub has checked {} keys in {} ms",
                        scrubbed.keys,
                        scrubbed.milliseconds
                    );
                }
                // Clear only corruption that was known before the scrub. The scrub's view may be older than
                // corruption that was found since.
                if known.is_some() {
                    corruption.clear(if accept {
                        "an operator has accepted its rows"
                    } else {
                        "a scrub finds no corruption"
                    });
                }
            }
        }
        if let Ok(record) = serde_json::to_vec(&scrubbed) {
            self.log.save_meta(LAST_SCRUB, &record, Box::new(drop));
        }
        *self.last.lock() = Some(scrubbed);
        *self.ended.lock() = Some(Instant::now());
        result
    }

    /// Records and logs a finding of `repair_source`, and returns the message for the operator.
    fn report(&self, Finding { cause, remedy }: &Finding) -> String {
        self.corruption.note_elsewhere(cause, *remedy);
        let step = match remedy {
            Some(remedy) if self.backups.meets(&self.log) || !self.corruption.is_alone() => {
                format!(", and {remedy}")
            }
            Some(remedy) => format!(", and {remedy}. Make a backup now: a repair needs one"),
            None => {
                ", but the next start may fail. Make a backup now, before the node stops".to_owned()
            }
        };
        let message = format!("{cause}. The state machine is intact{step}");
        tracing::error!(
            target: "aspen::raft::corruption",
            MESSAGE_ID = events::REPAIR_SOURCE_LOST,
            "A scrub has found that {message}. Check the disk (journalctl -k)"
        );
        message
    }
}
