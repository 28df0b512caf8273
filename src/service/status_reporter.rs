//! Reports a migration's progress to the service manager, the start's watchdog, `/health` and
//! `/metrics`, and the journal or the text log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::migration_messages::log;
use super::start_watchdog::StartWatchdog;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::http::{self, AppState};
use crate::migration::Prepared;
use crate::migration::decide::plan::Decision;
use crate::migration::progress::{MigrationEvent, Observer, Phase, Unit};
use crate::os::systemd_notify::Notify;
use crate::telemetry::{events, milliseconds};

/// How often progress is reported.
const INTERVAL: Duration = Duration::from_secs(1);
/// The progress, in percent, from which the remaining time is reported. Earlier estimates are
/// unreliable.
const MIN_ESTIMATE_PERCENT: f64 = 5.0;
/// The name that is reported as the phase until the first [`Phase`] begins.
const INSPECT: &str = "inspect";

#[derive(Clone, Copy)]
struct PhaseProgress {
    done: u64,
    total: u64,
    since: Instant,
    ended: Option<Instant>,
}

#[derive(Default)]
struct ReporterState {
    work: BTreeMap<Phase, PhaseProgress>,
    reported_at: Option<Instant>,
    /// The size of the state machine's redb file; 0 if that file is not being migrated.
    redb_bytes: u64,
    /// The size of the Raft log; 0 if the Raft log is not being migrated.
    log_bytes: u64,
    /// The files that are being migrated, as shown to operators.
    files: Vec<http::KeptFile>,
}

impl ReporterState {
    /// The name of the earliest phase that has begun and is not finished. It is [`INSPECT`] if none
    /// has begun, and "publish" if all that have begun are finished, even if more will follow.
    fn phase(&self) -> &'static str {
        let unfinished = self.work.iter().find(|(_, work)| work.ended.is_none());
        match unfinished {
            Some((phase, _)) => phase.name(),
            None if self.work.is_empty() => INSPECT,
            None => "publish",
        }
    }

    /// Records that a phase has begun, unless that is already recorded. Returns its progress.
    fn begin_phase(&mut self, phase: Phase, total: u64) -> &mut PhaseProgress {
        self.work.entry(phase).or_insert(PhaseProgress {
            done: 0,
            total,
            since: Instant::now(),
            ended: None,
        })
    }

    /// Notes a file that is kept as a backup.
    fn add_file(&mut self, file: &Path, bytes: u64) {
        self.files.push(http::KeptFile {
            name: file_name(file),
            bytes,
            backup: None,
        });
    }

    /// Notes under which name a file is kept.
    fn set_backup(&mut self, file: &Path, backup: &Path) {
        let file = file_name(file);
        let mut files = self.files.iter_mut();
        if let Some(kept) = files.find(|kept| kept.name == file) {
            kept.backup = Some(file_name(backup));
        }
    }

    /// All phases of this migration, in their order.
    fn steps(&self) -> Vec<http::Step> {
        let is_included = |phase: &Phase| match phase.is_log_phase() {
            true => self.log_bytes > 0,
            false => self.redb_bytes > 0,
        };
        let step = |phase: Phase| {
            let work = self.work.get(&phase);
            let took = work.map(|work| work.ended.unwrap_or_else(Instant::now) - work.since);
            http::Step {
                name: phase.name(),
                state: match work {
                    None => "to_come",
                    Some(work) if work.ended.is_some() => "done",
                    Some(_) => "under_way",
                },
                done: work.map_or(0, |work| work.done),
                total: work.map_or(0, |work| work.total),
                seconds: took.unwrap_or_default().as_secs_f64(),
            }
        };
        Phase::ALL
            .into_iter()
            .filter(is_included)
            .map(step)
            .collect()
    }

    /// The overall progress in percent, with each file weighted by its size.
    fn percent(&self) -> f64 {
        #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a percentage
        let log_share = self.log_bytes as f64 / (self.log_bytes + self.redb_bytes).max(1) as f64;
        let done = self.work.iter().map(|(phase, work)| {
            let weight = match phase.is_log_phase() {
                true => log_share,
                false => 1.0 - log_share,
            };
            weight * phase.percent() * fraction(work)
        });
        done.sum()
    }
}

/// Observes the migration during one start.
pub(super) struct Reporter {
    notify: Notify,
    watchdog: StartWatchdog,
    app_state: AppState,
    dir: PathBuf,
    redb: PathBuf,
    sqlite: PathBuf,
    log: PathBuf,
    began: Instant,
    state: Mutex<ReporterState>,
}

impl Reporter {
    pub(super) fn new(
        notify: Notify,
        watchdog: StartWatchdog,
        app_state: AppState,
        dir: &DataDir,
    ) -> Self {
        watchdog.step(INSPECT);
        Self {
            notify,
            watchdog,
            app_state,
            dir: dir.path().to_owned(),
            redb: dir.redb(),
            sqlite: dir.sqlite(),
            log: dir.raft_log(),
            began: Instant::now(),
            state: Mutex::default(),
        }
    }

    /// The phase that a migration is in.
    pub(super) fn phase(&self) -> &'static str {
        self.state.lock().phase()
    }

    /// Logs that the migration was stopped on request.
    pub(super) fn interrupted(&self) {
        let source = match self.state.lock().redb_bytes {
            0 => &self.log,
            _ => &self.redb,
        };
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_INTERRUPTED,
            ASPEN_SOURCE = %source.display(),
            ASPEN_PHASE = self.phase(),
            "The migration of {} was stopped; the data is as it was, and the next start begins again",
            source.display()
        );
    }

    /// Logs the migration to SQLite, if this start completed one.
    pub(super) fn completed(&self, prepared: &Prepared) {
        let Some(record) = prepared.record.as_ref().filter(|_| prepared.migrated_now) else {
            return;
        };
        let milliseconds = milliseconds(self.began.elapsed());
        let backup = record
            .backup
            .as_ref()
            .map(|path| path.display().to_string());
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_COMPLETED,
            ASPEN_SOURCE = %self.redb.display(),
            ASPEN_TARGET = %self.sqlite.display(),
            ASPEN_BACKUP = backup,
            ASPEN_KEYS = record.keys,
            ASPEN_CHECKSUM = record.checksum,
            ASPEN_DURATION_MS = milliseconds,
            "Migrated {} keys from redb to SQLite in {milliseconds} ms, verified ({}); the backup is {}",
            record.keys,
            record.checksum,
            backup.as_deref().unwrap_or("gone"),
        );
    }

    fn began_migrating(&self) {
        let bytes = durable::metadata(&self.redb).map_or(0, |metadata| metadata.len());
        let mut state = self.state.lock();
        state.redb_bytes = bytes;
        state.add_file(&self.redb, bytes);
        drop(state);
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_STARTED,
            ASPEN_SOURCE = %self.redb.display(),
            ASPEN_TARGET = %self.sqlite.display(),
            ASPEN_BYTES = bytes,
            "Migrating {} ({bytes} bytes)",
            self.redb.display()
        );
        self.report_inspecting();
    }

    fn found_log(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.log_bytes = bytes;
        state.add_file(&self.log, bytes);
        drop(state);
        tracing::info!(
            target: "aspen::migration",
            "Taking over the Raft log {} ({bytes} bytes)",
            self.log.display()
        );
        if self.state.lock().redb_bytes == 0 {
            self.report_inspecting();
        }
    }

    fn report_inspecting(&self) {
        self.app_state
            .set(http::NodePhase::Migrating(http::Progress {
                phase: INSPECT,
                files: self.state.lock().files.clone(),
                ..http::Progress::default()
            }));
        self.notify.status("Migrating: inspecting the data");
        self.watchdog.progress(INSPECT);
    }

    /// Reports the progress to `/health`, the service manager and the watchdog.
    fn report_progress(&self, state: &ReporterState) {
        let Some((&phase, work)) = state
            .work
            .iter()
            .find(|(_, work)| work.ended.is_none())
            .or_else(|| state.work.iter().next_back())
        else {
            return;
        };
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        // 0 to 99 after the clamp
        let percent = state.percent().clamp(0.0, 99.0) as u8;
        let overall = seconds_left(self.began.elapsed(), state.percent());
        // The overall estimate is too low if the earlier phases were fast and this one is slow. So
        // estimate this phase alone too, and report the larger value.
        let for_phase = seconds_left(work.since.elapsed(), 100.0 * fraction(work));
        self.app_state
            .set(http::NodePhase::Migrating(http::Progress {
                phase: phase.name(),
                percent,
                seconds_left: overall.map(|overall| overall.max(for_phase.unwrap_or_default())),
                done: work.done,
                total: work.total,
                steps: state.steps(),
                files: state.files.clone(),
            }));
        self.notify
            .status(&format!("Migrating {percent} %: {}", describe(phase, work)));
        self.watchdog.progress(state.phase());
    }

    fn log_finished(phase: Phase, work: &PhaseProgress) {
        let milliseconds = milliseconds(work.since.elapsed());
        let (keys, bytes, amount) = match phase.unit() {
            Unit::Keys => (Some(work.total), None, format!("{} keys", work.total)),
            Unit::Entries => (None, None, format!("{} entries", work.total)),
            Unit::Bytes => (None, Some(work.done), format!("{} bytes", work.done)),
        };
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_PHASE,
            ASPEN_PHASE = phase.name(),
            ASPEN_KEYS = keys,
            ASPEN_BYTES = bytes,
            ASPEN_DURATION_MS = milliseconds,
            "Migration phase {} finished: {amount} in {milliseconds} ms",
            phase.name()
        );
    }
}

/// The last part of a path.
fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or(path.as_os_str());
    name.to_string_lossy().into_owned()
}

/// Estimates the remaining seconds, given that `percent` of the work needed the time `took`.
fn seconds_left(took: Duration, percent: f64) -> Option<u64> {
    let rest = took.as_secs_f64() * (100.0 - percent) / percent;
    let rest = Duration::try_from_secs_f64(rest).ok();
    rest.filter(|_| percent >= MIN_ESTIMATE_PERCENT)
        .map(|rest| rest.as_secs())
}

fn fraction(work: &PhaseProgress) -> f64 {
    match (work.ended, work.total) {
        (Some(_), _) => 1.0,
        (_, 0) => 0.0,
        #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a fraction
        (_, total) => (work.done as f64 / total as f64).min(1.0),
    }
}

/// Describes the progress of a phase, such as `copy, 1234567 of 4000000 keys, 1900000 keys/s`.
fn describe(phase: Phase, work: &PhaseProgress) -> String {
    let (unit, size): (_, u64) = match phase.unit() {
        Unit::Keys => ("keys", 1),
        Unit::Entries => ("entries", 1),
        Unit::Bytes => ("MiB", 1 << 20),
    };
    let seconds = work.since.elapsed().as_secs_f64().max(0.001);
    #[allow(clippy::cast_precision_loss)] // f64 is precise enough for a rate
    let rate = work.done as f64 / seconds / size as f64;
    let (name, done, total) = (phase.name(), work.done / size, work.total / size);
    format!("{name}, {done} of {total} {unit}, {rate:.0} {unit}/s")
}

impl Observer for Reporter {
    fn event(&self, event: &MigrationEvent<'_>) {
        match event {
            MigrationEvent::Decided(Decision::Migrate | Decision::UpgradeRedb) => {
                self.began_migrating()
            }
            MigrationEvent::LogFound { bytes } => self.found_log(*bytes),
            MigrationEvent::Finished(phase) => {
                let mut state = self.state.lock();
                let work = state.begin_phase(*phase, 0);
                work.ended = Some(Instant::now());
                Self::log_finished(*phase, work);
                // The Raft log is usually small, so its phases end too quickly to report each one.
                let just_reported = state.reported_at.is_some_and(|at| at.elapsed() < INTERVAL);
                if !(phase.is_log_phase() && just_reported) {
                    self.report_progress(&state);
                }
            }
            MigrationEvent::ReadInKeyOrder { .. } => {
                // The copy restarts. Reset the phase, so that the repeated work counts as progress.
                self.state.lock().work.remove(&Phase::Copy);
                log(event, &self.dir);
            }
            MigrationEvent::BackupMade { source, backup } => {
                self.state.lock().set_backup(source, backup)
            }
            event => log(event, &self.dir),
        }
        self.watchdog.step(self.phase());
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let work = state.begin_phase(phase, total);
        // A phase may begin again: the Raft log is read backwards, and then forwards.
        if done == 0 {
            work.done = 0;
        }
        // Only an increase counts as progress: a hang must not look alive.
        let advanced = done > work.done;
        (work.done, work.total) = (work.done.max(done), total);
        if advanced && state.reported_at.is_none_or(|last| now - last >= INTERVAL) {
            state.reported_at = Some(now);
            self.report_progress(&state);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_remaining_time_is_estimated_only_after_enough_progress() {
        let took = Duration::from_secs(60);
        assert_eq!(seconds_left(took, 0.0), None);
        assert_eq!(seconds_left(took, 4.9), None);
        assert_eq!(seconds_left(took, 20.0), Some(240));
        assert_eq!(seconds_left(took, 100.0), Some(0));
        // The sum of the fractions can be slightly above 100.
        assert_eq!(seconds_left(took, 100.1), None);
    }

    /// Regression test: until the first progress report, `/health` and `/metrics` showed an empty
    /// name.
    #[test]
    fn a_migration_reports_the_phase_inspect_until_its_first_progress() {
        let dir = tempfile::tempdir().unwrap();
        for first_event in [
            MigrationEvent::Decided(&Decision::Migrate),
            MigrationEvent::LogFound { bytes: 1 },
        ] {
            let (notify, app_state) = (Notify::default(), AppState::default());
            let watchdog = StartWatchdog::start(&notify).unwrap();
            // A running watchdog would end the test program after its time limit.
            watchdog.end();
            let data_dir = DataDir::new(dir.path());
            let reporter = Reporter::new(notify, watchdog, app_state.clone(), &data_dir);
            let reported_phase = || match app_state.phase() {
                http::NodePhase::Migrating(progress) => Some(progress.phase),
                _ => None,
            };
            reporter.event(&first_event);
            assert_eq!(reported_phase(), Some("inspect"));
            reporter.work(Phase::LogCheck, 1, 2);
            assert_eq!(reported_phase(), Some("log-check"));
        }
    }
}
