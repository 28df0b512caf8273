//! Reports a migration's progress to the service manager, the start's watchdog, `/health` and
//! `/metrics`, and the journal or the text log.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::messages::log;
use super::progress::{INSPECT, PhaseProgress, ReporterState, describe, fraction, seconds_left};
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::http::{self, AppState};
use crate::migration::Prepared;
use crate::migration::decide::plan::Decision;
use crate::migration::progress::{MigrationEvent, Observer, Phase, Unit};
use crate::os::systemd_notify::Notify;
use crate::service::start_watchdog::StartWatchdog;
use crate::telemetry::{events, milliseconds};

/// How often progress is reported.
const INTERVAL: Duration = Duration::from_secs(1);

/// Observes one attempt at a migration.
pub(super) struct Reporter {
    /// Those who wait for the start; `None` while the node serves.
    start: Option<(Notify, StartWatchdog, AppState)>,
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
            start: Some((notify, watchdog, app_state)),
            ..Self::live(dir)
        }
    }

    /// For a migration behind a node that serves: it only logs.
    pub(super) fn live(dir: &DataDir) -> Self {
        Self {
            start: None,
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
            0 if self.start.is_some() => &self.log,
            _ => &self.redb,
        };
        let outlook = match self.start {
            Some(_) => "the data is as it was, and the next start begins again",
            None => "the Raft log has every write, and the next start finishes the migration",
        };
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_INTERRUPTED,
            ASPEN_SOURCE = %source.display(),
            ASPEN_PHASE = self.phase(),
            "The migration of {} was stopped; {outlook}",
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

    pub(super) fn catches_up(&self) {
        self.state.lock().is_catching_up = true;
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The current phase, the part of it that is done, and the overall progress in percent.
    pub(super) fn progress(&self) -> Option<(Phase, f64, f64)> {
        let state = self.state.lock();
        let (phase, work) = state.current()?;
        Some((*phase, fraction(work), state.percent()))
    }

    fn report_inspecting(&self) {
        let Some((notify, watchdog, app_state)) = &self.start else {
            return;
        };
        app_state.set(http::NodePhase::Migrating(http::Progress {
            phase: INSPECT,
            files: self.state.lock().files.clone(),
            ..http::Progress::default()
        }));
        notify.status("Migrating: inspecting the data");
        watchdog.progress(INSPECT);
    }

    /// Reports the progress to `/health`, the service manager and the watchdog.
    fn report_progress(&self, state: &ReporterState) {
        let (Some((notify, watchdog, app_state)), Some((&phase, work))) =
            (&self.start, state.current())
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
        let seconds_left = overall.map(|overall| overall.max(for_phase.unwrap_or_default()));
        app_state.set(http::NodePhase::Migrating(http::Progress {
            phase: phase.name(),
            percent,
            seconds_left,
            done: work.done,
            total: work.total,
            steps: state.steps(),
            files: state.files.clone(),
        }));
        notify.status(&format!("Migrating {percent} %: {}", describe(phase, work)));
        watchdog.progress(state.phase());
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
        if let Some((_, watchdog, _)) = &self.start {
            watchdog.step(self.phase());
        }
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
