//! Turns the reports of a migration into its [`StartProgress`], and into messages of the journal.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::DecimalBytes;
use parking_lot::Mutex;

use super::messages::log;
use crate::http::KeptFile;
use crate::service::progress::{PhaseWork, ProgressSinks, StartProgress, StartStage};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::telemetry::{events, milliseconds};
use aspen_migration::migration::Prepared;
use aspen_migration::migration::convert::backup;
use aspen_migration::migration::detect::decide::table::Decision;
use aspen_migration::migration::progress::{MigrationEvent, Observer, Phase, Unit};
use aspen_migration::rows::kind::FileKind;

/// How often progress is reported.
const INTERVAL: Duration = Duration::from_secs(1);

/// Observes one attempt at a migration.
pub(super) struct Reporter {
    /// `None` while the node serves.
    sinks: Option<ProgressSinks>,
    dir: DataDir,
    pub(super) began: Instant,
    pub(super) progress: Mutex<StartProgress>,
    reported_at: Mutex<Option<Instant>>,
}

impl Reporter {
    /// Without `sinks`, the migration is a live one, and this only logs.
    pub(super) fn new(sinks: Option<ProgressSinks>, dir: &DataDir) -> Self {
        let mut progress = StartProgress::default();
        progress.is_live = sinks.is_none();
        Self {
            sinks,
            dir: dir.clone(),
            began: Instant::now(),
            progress: Mutex::new(progress),
            reported_at: Mutex::default(),
        }
    }

    pub(super) fn stage(&self) -> StartStage {
        self.progress.lock().stage()
    }

    /// Logs that the migration was stopped on request.
    pub(super) fn interrupted(&self) {
        let source = match self.progress.lock().redb_bytes {
            0 if self.sinks.is_some() => self.dir.raft_log(),
            _ => self.dir.redb(),
        };
        let outlook = match self.sinks {
            Some(_) => "the data is as it was, and the next start begins again",
            None => "the Raft log has every write, and the next start finishes the migration",
        };
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_INTERRUPTED,
            ASPEN_SOURCE = %source.display(),
            ASPEN_PHASE = self.stage().name(),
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
            ASPEN_SOURCE = %self.dir.redb().display(),
            ASPEN_TARGET = %self.dir.sqlite().display(),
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

    fn began_migrating(&self, to: FileKind) {
        let redb = self.dir.redb();
        let bytes = durable::metadata(&redb).map_or(0, |metadata| metadata.len());
        let (verb, target, goal) = match to {
            FileKind::Redb => (
                "Converting",
                self.dir.redb(),
                " to the current format of redb",
            ),
            _ => ("Migrating", self.dir.sqlite(), " from redb to SQLite"),
        };
        tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_STARTED,
            ASPEN_SOURCE = %redb.display(),
            ASPEN_TARGET = %target.display(),
            ASPEN_BYTES = bytes,
            "{verb} {} ({}){goal}", redb.display(), DecimalBytes(bytes)
        );
        let mut progress = self.progress.lock();
        progress.stays_in_redb = to == FileKind::Redb;
        progress.redb_bytes = bytes;
        progress.files.push(kept_file(&redb, bytes));
        self.report(&mut progress);
    }

    fn found_log(&self, bytes: u64) {
        let log = self.dir.raft_log();
        tracing::info!(
            target: "aspen::migration",
            "Converting the Raft log {} ({})", log.display(), DecimalBytes(bytes)
        );
        let mut progress = self.progress.lock();
        progress.log_bytes = bytes;
        progress.files.push(kept_file(&log, bytes));
        if progress.redb_bytes == 0 {
            self.report(&mut progress);
        }
    }

    fn report(&self, progress: &mut StartProgress) {
        if let Some(sinks) = &self.sinks {
            // Before the node serves, the migration has all the time, and no client writes.
            progress.estimate(self.began.elapsed(), 100, 0);
            sinks.report(progress);
        }
    }

    fn is_report_due(&self) -> bool {
        self.reported_at
            .lock()
            .is_none_or(|at| at.elapsed() >= INTERVAL)
    }

    /// A backup that shares the blocks of its source copies no byte.
    fn bytes_done(&self, phase: Phase, work: &PhaseWork) -> String {
        let source = match phase {
            Phase::Backup if work.done == 0 => self.dir.redb(),
            Phase::LogBackup if work.done == 0 => self.dir.raft_log(),
            _ => return DecimalBytes(work.done).to_string(),
        };
        let kind = if has_linked_backup(&source) {
            "hard link"
        } else {
            "reflink"
        };
        format!(
            "a {kind} to {} ({})",
            file_name(&source),
            DecimalBytes(work.total)
        )
    }

    fn log_finished(&self, phase: Phase, work: &PhaseWork) {
        let milliseconds = milliseconds(work.since.elapsed());
        let (keys, bytes, amount) = match phase.unit() {
            Unit::Keys => (Some(work.total), None, format!("{} keys", work.total)),
            Unit::Entries => (None, None, format!("{} entries", work.total)),
            Unit::Bytes => (None, Some(work.done), self.bytes_done(phase, work)),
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
            MigrationEvent::Decided(Decision::Migrate) => self.began_migrating(FileKind::Sqlite),
            MigrationEvent::Decided(Decision::UpgradeRedb) => self.began_migrating(FileKind::Redb),
            MigrationEvent::LogFound { bytes } => self.found_log(*bytes),
            MigrationEvent::Finished(phase) => {
                let mut progress = self.progress.lock();
                let work = progress.work(*phase);
                work.ended = Some(Instant::now());
                self.log_finished(*phase, work);
                // The Raft log is usually small, so its phases end too quickly to report each one.
                if !phase.is_log_phase() || self.is_report_due() {
                    self.report(&mut progress);
                }
            }
            MigrationEvent::ReadInKeyOrder { .. } => {
                // The copy restarts. Reset the phase, so that the repeated work counts as progress.
                self.progress.lock().phases.remove(&Phase::Copy);
                log(event, self.dir.path());
            }
            MigrationEvent::BackupMade { source, backup } => {
                let files = &mut self.progress.lock().files;
                if let Some(kept) = files.iter_mut().find(|it| it.name == file_name(source)) {
                    kept.backup = Some(file_name(backup));
                }
            }
            event => log(event, self.dir.path()),
        }
        if let Some(sinks) = &self.sinks {
            sinks.watchdog.step(self.stage().name());
        }
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        let mut progress = self.progress.lock();
        let work = progress.work(phase);
        // A phase may begin again: the Raft log is read backwards, and then forwards.
        if done == 0 {
            work.done = 0;
        }
        // Only an increase counts as progress: a hang must not look alive.
        let advanced = done > work.done;
        work.done = work.done.max(done);
        work.total = total;
        if advanced && self.is_report_due() {
            *self.reported_at.lock() = Some(Instant::now());
            self.report(&mut progress);
        }
    }
}

fn has_linked_backup(source: &Path) -> bool {
    let inode = |path: &Path| durable::metadata(path).ok().map(|metadata| metadata.ino());
    let backups = backup::list(source).unwrap_or_default();
    backups.iter().any(|(_, path)| inode(path) == inode(source))
}

fn kept_file(file: &Path, bytes: u64) -> KeptFile {
    KeptFile {
        name: file_name(file),
        bytes,
        backup: None,
    }
}

fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or(path.as_os_str());
    name.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::http::{self, AppState};
    use crate::service::start_watchdog::StartWatchdog;
    use aspen_base::os::systemd_notify::Notify;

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
            let sinks = ProgressSinks {
                notify,
                watchdog,
                app_state: app_state.clone(),
            };
            let reporter = Reporter::new(Some(sinks), &data_dir);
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
