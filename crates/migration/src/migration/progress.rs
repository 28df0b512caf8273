//! The progress that the steps report, and the flag that stops them.

use std::error::Error;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::detect::decide::table::Decision;
use super::history::HistoryError;
use crate::rows::control::{CopyControl, CopyObserver, StepControl, VerifiedPart};
use crate::rows::metadata::Metadata;
use crate::rows::read_error::Unsortable;
use aspen_base::config::rewrite::RewriteError;
use aspen_base::os::system_resources::Exhausted;

/// A part of the work that takes time. Several may run at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The legacy Raft log's own checksums are verified. Counted in bytes.
    LogCheck,
    /// The entries of the legacy Raft log that will be taken over are read and checked. Counted in
    /// entries.
    LogRead,
    /// The source's own checksums are verified. Counted in bytes.
    Check,
    /// The backup is made. Counted in bytes.
    Backup,
    /// Rows are copied. Counted in rows.
    Copy,
    /// The copy is verified. Counted in rows.
    Verify,
    /// The backup of the legacy Raft log is made. Counted in bytes.
    LogBackup,
    /// The entries of the legacy Raft log are copied. Counted in entries.
    LogCopy,
    /// The copy of the log is verified. Counted in entries.
    LogVerify,
}

impl Phase {
    /// All phases, in the order in which they begin.
    pub const ALL: [Self; 9] = [
        Self::LogCheck,
        Self::LogRead,
        Self::Check,
        Self::Backup,
        Self::Copy,
        Self::Verify,
        Self::LogBackup,
        Self::LogCopy,
        Self::LogVerify,
    ];

    /// Its name in the text log and in status reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::LogCheck => "log-check",
            Self::LogRead => "log-read",
            Self::Check => "check",
            Self::Backup => "backup",
            Self::Copy => "copy",
            Self::Verify => "verify",
            Self::LogBackup => "log-backup",
            Self::LogCopy => "log-copy",
            Self::LogVerify => "log-verify",
        }
    }

    /// The unit in which its work is counted.
    #[must_use]
    pub fn unit(self) -> Unit {
        match self {
            Self::LogCheck | Self::Check | Self::Backup | Self::LogBackup => Unit::Bytes,
            Self::Copy | Self::Verify => Unit::Keys,
            Self::LogRead | Self::LogCopy | Self::LogVerify => Unit::Entries,
        }
    }

    /// This phase's share of the work on its file, in percent, from measured runs.
    #[must_use]
    pub fn percent(self) -> f64 {
        match self {
            Self::Check => 30.0,
            Self::Backup | Self::LogBackup => 20.0,
            Self::Copy => 35.0,
            Self::Verify | Self::LogRead | Self::LogVerify => 15.0,
            Self::LogCheck | Self::LogCopy => 25.0,
        }
    }

    /// Whether it belongs to the Raft log, not to the state machine.
    #[must_use]
    pub fn is_log_phase(self) -> bool {
        self == self.to_log_phase()
    }

    /// The corresponding phase for the Raft log.
    #[must_use]
    pub fn to_log_phase(self) -> Self {
        match self {
            Self::LogCheck | Self::Check => Self::LogCheck,
            Self::LogRead => Self::LogRead,
            Self::Backup | Self::LogBackup => Self::LogBackup,
            Self::Copy | Self::LogCopy => Self::LogCopy,
            Self::Verify | Self::LogVerify => Self::LogVerify,
        }
    }
}

/// The unit in which the work of a phase is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Bytes of a file.
    Bytes,
    /// Keys of the state machine.
    Keys,
    /// Entries of the Raft log.
    Entries,
}

/// Something that a reader of the output may want to know.
#[derive(Debug)]
#[non_exhaustive]
pub enum MigrationEvent<'a> {
    /// The source is about to be opened.
    Opening,
    /// The source is open, has passed the checks before the copy, and has this many rows.
    Counted(u64),
    /// The source's metadata was read.
    Metadata(&'a Metadata),
    /// The target is about to be made and filled.
    Creating,
    /// The source is larger than memory, but its rows cannot be sorted. So the source is read in
    /// key order, which is slower. A copy that has begun starts again at the first row.
    ReadInKeyOrder {
        /// The source.
        source: &'a Path,
        /// Why the rows are not read in file order.
        why: &'a Unsortable,
    },
    /// Verification begins. It is never skipped, so the value is always `true`.
    Verifying(bool),
    /// A part of the copy matches the source.
    PartVerified(VerifiedPart),
    /// A backup was made or found, and is durable under its name. If the migration fails, a backup
    /// that this run made is removed again, provided that the source is unchanged.
    BackupMade {
        /// The file that was backed up.
        source: &'a Path,
        /// The backup.
        backup: &'a Path,
    },
    /// The backup is now permanent.
    BackedUp {
        /// The file that was backed up.
        source: &'a Path,
        /// The backup.
        backup: &'a Path,
    },
    /// A Raft log in a legacy format is about to be taken over.
    LogFound {
        /// Its length in bytes.
        bytes: u64,
    },
    /// A file of a legacy node was renamed to the name that Aspen uses, or was set aside.
    Renamed {
        /// Its old name.
        from: &'a Path,
        /// Its new name.
        to: &'a Path,
    },
    /// The last commit of this file is torn. The commit before it is used, which loses no write.
    TornCommit(&'a Path),
    /// The data lacks writes that the legacy node had confirmed.
    WritesLost {
        /// How that came about.
        cause: &'a str,
    },
    /// The Raft log is durable in the current format under its name.
    LogTakenOver(&'a LogTakenOver),
    /// The target is durable under its name: the commit point.
    Published(&'a Path),
    /// redb's allocator state in this source is corrupt, and was rebuilt in memory. The rows are
    /// intact.
    BookkeepingRebuilt(&'a Path),
    /// A phase is done.
    Finished(Phase),
    /// These leftovers of an earlier run were removed.
    LeftoversRemoved(&'a [PathBuf]),
    /// Companion files exist, but their SQLite database is gone. They are left in place: they
    /// matter only when a new database is to be created.
    CompanionsLeft(&'a [PathBuf]),
    /// A database stays hard-linked: there is no room for a copy.
    StaysShared {
        /// The database.
        database: &'a Path,
        /// The error, which says how much space the copy needs.
        error: &'a (dyn Error + 'static),
    },
    /// The decision of this start.
    Decided(&'a Decision),
    /// The copy is published, but its source cannot be retired.
    NotRetired {
        /// The source.
        source: &'a Path,
        /// Why.
        error: &'a (dyn Error + 'static),
    },
    /// The history could not be written.
    HistoryFailed(&'a HistoryError),
    /// The record in the database could not be completed.
    RecordFailed(&'a (dyn Error + 'static)),
    /// Old backups were removed.
    BackupsRemoved(&'a [PathBuf]),
    /// Old backups could not be removed.
    PruneFailed(&'a (dyn Error + 'static)),
    /// The data directory has no state machine, though this configuration file records a migration.
    DataMissing(&'a Path),
    /// The configuration file now records the migration.
    ConfigRewritten(&'a Path),
    /// The configuration file could not be rewritten, and still names the old backend.
    ConfigFailed(&'a RewriteError),
    /// The configuration file could not be rewritten, but its backend is right.
    ConfigLacksRecord(&'a RewriteError),
}

/// Whether the reason of a [`MigrationEvent::ReadInKeyOrder`] suggests a faulty disk or faulty
/// memory. The source has passed its integrity check before that event. So if the sorted rows are
/// wrong, they were corrupted during sorting.
#[must_use]
pub fn suggests_a_fault(reason: &Unsortable) -> bool {
    match reason {
        Unsortable::Different | Unsortable::OutOfOrder => true,
        Unsortable::Io(error) => {
            Exhausted::of(error).is_none() && error.kind() != ErrorKind::Interrupted
        }
        _ => false,
    }
}

/// The result of taking over a Raft log.
#[derive(Debug)]
pub struct LogTakenOver {
    /// The log.
    pub path: PathBuf,
    /// The backup of the legacy file.
    pub backup: PathBuf,
    /// The fingerprint of the legacy file.
    pub fingerprint: String,
    /// How many entries the log has.
    pub entries: u64,
    /// Time from opening the log to publishing it, without the work on the state machine in
    /// between.
    pub took: Duration,
}

/// Receives the events and progress of a migration. Several threads call it.
pub trait Observer: Sync {
    /// Something happened.
    fn event(&self, event: &MigrationEvent<'_>);
    /// `done` of `total` units of a phase are done; called often.
    fn work(&self, phase: Phase, done: u64, total: u64);
}

/// Ignores all events and progress.
pub struct NoObserver;

impl Observer for NoObserver {
    fn event(&self, _: &MigrationEvent<'_>) {}
    fn work(&self, _: Phase, _: u64, _: u64) {}
}

/// Translates phases with [`Phase::to_log_phase`]. The code for the check and the backup reports
/// phases of the state machine, even when it works on the Raft log.
pub(super) struct LogPhaseObserver<'a>(pub(super) &'a dyn Observer);

impl Observer for LogPhaseObserver<'_> {
    fn event(&self, event: &MigrationEvent<'_>) {
        match event {
            MigrationEvent::Finished(phase) => self
                .0
                .event(&MigrationEvent::Finished(phase.to_log_phase())),
            event => self.0.event(event),
        }
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        self.0.work(phase.to_log_phase(), done, total);
    }
}

impl CopyObserver for &dyn Observer {
    fn copying(&self, done: u64, total: u64) {
        self.work(Phase::Copy, done, total);
    }

    fn verifying(&self, done: u64, total: u64) {
        self.work(Phase::Verify, done, total);
    }

    fn verified(&self, part: VerifiedPart) {
        self.event(&MigrationEvent::PartVerified(part));
    }
}

/// The observer and the stop flag of a migration.
pub type Control<'a> = StepControl<'a, dyn Observer + 'a>;

impl Control<'_> {
    /// The control for the code that copies or verifies rows.
    pub(super) fn copy_control(&self) -> CopyControl<'_> {
        self.reporting_to(&self.observer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_phases_of_a_file_are_all_of_the_work_on_it() {
        use Phase::*;
        let sum = |phases: &[Phase]| phases.iter().map(|phase| phase.percent()).sum::<f64>();
        assert_eq!(sum(&[Check, Backup, Copy, Verify]), 100.0);
        assert_eq!(
            sum(&[LogCheck, LogRead, LogBackup, LogCopy, LogVerify]),
            100.0
        );
    }

    /// Records the reported phases.
    #[derive(Default)]
    struct Phases(parking_lot::Mutex<Vec<Phase>>);

    impl Observer for Phases {
        fn event(&self, event: &MigrationEvent<'_>) {
            if let MigrationEvent::Finished(phase) = event {
                self.0.lock().push(*phase);
            }
        }

        fn work(&self, phase: Phase, _: u64, _: u64) {
            self.0.lock().push(phase);
        }
    }

    #[test]
    fn work_on_the_raft_log_is_passed_on_as_phases_of_the_log() {
        let phases = Phases::default();
        LogPhaseObserver(&phases).work(Phase::Check, 1, 2);
        LogPhaseObserver(&phases).event(&MigrationEvent::Finished(Phase::Backup));
        assert_eq!(*phases.0.lock(), [Phase::LogCheck, Phase::LogBackup]);
        assert!(Phase::LogCheck.is_log_phase() && !Phase::Check.is_log_phase());
    }
}
