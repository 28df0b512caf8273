//! Takes over a legacy Raft log: replaces the file in redb's format v2 by a file in format v3 that holds
//! the log's metadata and its last entries, byte for byte. A legacy node never purges its log, but this
//! node would purge it at once. So the older entries count as purged, and only the backup has them.
//!
//! - `examine`: lock the log and open it read-only; verify its own
//!   checksums; read the last entries and all metadata. Writes nothing. It runs before the
//!   state machine is converted, so a corrupt log fails the start before any data has changed.
//! - `LegacyLog::take_over`: back the log up, copy it into a temporary file,
//!   read that back and compare it.
//! - Publish: rename over the log, sync the directory.
//!
//! The process may be killed at any point. Until the rename, the log is unchanged, and a killed run
//! leaves only files with reserved names, or a backup that the next run finds. After the rename,
//! the log is in the current format, which the next start leaves alone. A failure or a stop before
//! the rename removes the files that this run made.
//!
//! Invariants: the legacy file is never written to, so a hard-linked backup stays unchanged.
//! Entries are copied byte for byte. The bytes of each must encode exactly one entry, its index
//! must be the one that it is stored under, and the indexes must have no gap. This module does not
//! check where the log begins, or whether the log matches the state machine: the code that opens
//! both files does that.
//!
//! Entries are left out only if the state machine's last applied entry is among those that stay.
//! Otherwise the whole log is taken over.
//!
//! The exception to these rules is a log that is out of order (see `detect::raft_log::stored_log`). On a
//! node that is alone, the new log begins after the last applied entry, with terms and a vote that fit
//! that entry. The state machine stays as it is, so the rename of the log is the only step of this
//! repair.
//!
//! The table of snapshots is not copied: it holds derived data, which is wrong in every legacy
//! file.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use super::read_raft_log::{LogTail, has_entry, read, read_in_order, report_or_stop};
use crate::datafile::reader::Source;
use crate::migration::MigrationError;
use crate::migration::convert::source_file::SourceFile;
use crate::migration::convert::{
    IfExists, NewBackup, Unpublished, backup, checks, fail_on_problems, file_for_copy, open_source,
};
use crate::migration::detect::plan::LogToTakeOver;
use crate::migration::detect::raft_log::stored_log::StoredLog;
use crate::migration::progress::{Control, LogPhaseObserver, LogTakenOver, MigrationEvent, Phase};
use crate::redb::build::raft_log::{self, LogWriter};
use crate::redb::tables::FileRole;
use crate::rows::metadata::Metadata;
use crate::rows::write_error::TargetError;
use aspen_base::config::values::BackupKind;
use aspen_base::fs::durable;
use aspen_base::fs::temporary_file::TemporaryFile;

/// Fixed part of a log's size: an empty log takes 1.6 MB in redb.
const FIXED_BYTES: u64 = 2 << 20;

/// Bytes of applied entries in a short tail: enough for a member that stopped a little earlier.
const APPLIED_TAIL_BYTES: u64 = 1 << 20;

/// A legacy log that can be taken over, open and locked.
pub(crate) struct LegacyLog {
    source: Source,
    original: Arc<SourceFile>,
    backup: BackupKind,
    tail: LogTail,
    /// How long it took to open and check the log, for the report of the total time.
    examination_time: Duration,
}

/// Opens and checks `log`, whose current path is `path`, and chooses the entries to take over: those that
/// the state machine has not applied, and `keep` bytes of applied entries before them (see
/// [`applied_bytes`]). `backup` says how the log will be backed up.
///
/// # Errors
/// When the file is in use, corrupt or not a Raft log, or `control` says to stop.
pub(crate) fn check(
    path: &Path,
    log: &LogToTakeOver,
    backup: BackupKind,
    keep: u64,
    control: &Control<'_>,
) -> Result<LegacyLog, MigrationError> {
    let bytes = durable::metadata(path).map_or(0, |metadata| metadata.len());
    control.observer.event(&MigrationEvent::LogFound { bytes });
    let examined = if log.is_tail_only {
        examine_end(path, log, backup, keep.min(APPLIED_TAIL_BYTES), control)?
    } else {
        examine(path, log, backup, keep, control)?
    };
    let fitted = examined.fitted_to(&log.state, control);
    fitted.map_err(|error| error.normalize(path, 0))
}

/// Like [`LegacyLog::needed_bytes`], for a log that a running node still has open. If the entries cannot
/// be read because that node writes, their size is estimated as the smaller of `keep` and the file's
/// length.
pub(crate) fn needed_bytes_while_in_use(
    log: &LogToTakeOver,
    backup: BackupKind,
    mut keep: u64,
    control: &Control<'_>,
) -> Result<u64, MigrationError> {
    if log.is_tail_only {
        keep = keep.min(APPLIED_TAIL_BYTES);
    }
    let keep = applied_bytes(keep, &log.state);
    let applied = log.state.last_applied.map_or(u64::MAX, |id| id.index);
    let source = Source::peek(&log.path, FileRole::RaftLog)?;
    let (entries, bytes) = match read(&source, keep, applied, control) {
        Ok(tail) => (tail.contents.entries.rows, tail.bytes),
        Err(_) => (0, keep.min(source.identity().length)),
    };
    Ok(needed_bytes(&source, backup, entries, bytes))
}

fn needed_bytes(source: &Source, backup: BackupKind, entries: u64, bytes: u64) -> u64 {
    let copy = checks::max_redb_bytes(entries, bytes);
    copy + FIXED_BYTES + checks::backup_bytes(source, Some(backup))
}

/// Verifies all checksums of the log, and reads its end.
pub(crate) fn examine(
    path: &Path,
    log: &LogToTakeOver,
    backup: BackupKind,
    keep: u64,
    control: &Control<'_>,
) -> Result<LegacyLog, MigrationError> {
    examine_with(path, backup, control, |control| {
        let mut source = open_source::open(path, log.commit, control)?;
        let original = SourceFile::of(&source)?;
        open_source::check(&mut source, FileRole::RaftLog, control)?;
        let applied = log.state.last_applied.map_or(u64::MAX, |id| id.index);
        let tail = read(&source, applied_bytes(keep, &log.state), applied, control)?;
        Ok((tail, original, source))
    })
}

/// Like [`examine`], but reads and checks only what is to be taken over.
fn examine_end(
    path: &Path,
    log: &LogToTakeOver,
    backup: BackupKind,
    keep: u64,
    control: &Control<'_>,
) -> Result<LegacyLog, MigrationError> {
    examine_with(path, backup, control, |control| {
        let role = FileRole::RaftLog;
        let source = open_source::open_page_by_page(path, log.commit, role, control)?;
        let original = SourceFile::of(&source)?;
        let applied = log.state.last_applied.map_or(0, |id| id.index);
        Ok((read(&source, keep, applied, control)?, original, source))
    })
}

/// How many bytes of applied entries to take over. They are kept so that other members can catch up. So a
/// single node keeps only a short tail, unless `keep` is `u64::MAX`, which asks for the whole log.
fn applied_bytes(keep: u64, state: &Metadata) -> u64 {
    let is_alone = state
        .membership
        .iter()
        .any(|it| it.membership.nodes.len() == 1);
    if is_alone && keep < u64::MAX {
        keep.min(APPLIED_TAIL_BYTES)
    } else {
        keep
    }
}

fn examine_with(
    path: &Path,
    backup: BackupKind,
    control: &Control<'_>,
    open: impl FnOnce(&Control<'_>) -> Result<(LogTail, SourceFile, Source), MigrationError>,
) -> Result<LegacyLog, MigrationError> {
    let began = Instant::now();
    let opened = open(&control.reporting_to(&LogPhaseObserver(control.observer)));
    let (tail, original, source) = opened.map_err(|error| error.normalize(path, 0))?;
    Ok(LegacyLog {
        tail,
        source,
        original: Arc::new(original),
        backup,
        examination_time: began.elapsed(),
    })
}

impl LegacyLog {
    /// Bytes that backup and copy take at most.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let entries = self.tail.contents.entries.rows;
        needed_bytes(&self.source, self.backup, entries, self.tail.bytes)
    }

    /// Adjusts the chosen entries to the state machine's metadata `state`. If the tail does not include
    /// the last applied entry, the whole log is taken instead. A log that is out of order is put in order
    /// on a single node, and is refused if the cluster has other members.
    fn fitted_to(
        mut self,
        state: &Metadata,
        control: &Control<'_>,
    ) -> Result<Self, MigrationError> {
        let stored = StoredLog::peek(self.path())?;
        let Some(invalid_state) = stored.invalid_state(state)? else {
            let applied = state.last_applied.filter(|id| id.index >= self.tail.first);
            let reaches = |id| has_entry(&self.source, id);
            if self.tail.first > 0 && !applied.map_or(Ok(false), reaches)? {
                self.tail = read(&self.source, u64::MAX, u64::MAX, control)?;
            }
            return Ok(self);
        };
        let member = invalid_state
            .alone
            .ok_or_else(|| invalid_state.refusal(self.path()))?;
        // Entries that were never applied have been purged. Putting the log in order would hide that gap
        // from the start's checks, so leave the log's positions as they are.
        if stored
            .purged
            .is_some_and(|it| it.index > invalid_state.applied.index)
        {
            return Ok(self);
        }
        if invalid_state.shifted.is_some() {
            let cause = &invalid_state.cause();
            control
                .observer
                .event(&MigrationEvent::WritesLost { cause });
        }
        let members = state.membership.as_ref().and_then(|it| it.log_id);
        let positions = [state.last_applied, stored.purged, stored.last, members];
        let terms = positions.into_iter().flatten().map(|id| id.term);
        let highest = terms.fold(stored.vote.map_or(0, |vote| vote.term), u64::max);
        self.tail = read_in_order(
            &self.source,
            invalid_state.applied,
            (member, highest),
            control,
        )?;
        Ok(self)
    }

    /// The log's path.
    pub(crate) fn path(&self) -> &Path {
        self.source.path()
    }

    /// Fails if there is no room for the backup and the copy, or the log cannot be replaced.
    pub(crate) fn require_replaceable(&self) -> Result<(), MigrationError> {
        let problems = checks::check_replaceable(self.path(), self.needed_bytes(), self.backup)?;
        fail_on_problems(problems)
    }

    /// Backs the log up, copies it, and verifies and publishes the copy. The backup is named
    /// after the time `at`.
    ///
    /// # Errors
    /// When anything fails or `control` says to stop. Nothing has changed then, with one exception:
    /// if the sync of the directory fails after the rename, the log is already replaced.
    pub(crate) fn take_over(
        self,
        at: time::OffsetDateTime,
        control: &Control<'_>,
    ) -> Result<LogTakenOver, MigrationError> {
        let (path, needed) = (self.source.path().to_owned(), self.needed_bytes());
        let observer_for_log = LogPhaseObserver(control.observer);
        let control: Control<'_> = control.reporting_to(&observer_for_log);
        let original = Arc::clone(&self.original);
        self.run(at, &control)
            .map_err(|error| original.explain(error, true).normalize(&path, needed))
    }

    fn run(
        self,
        at: time::OffsetDateTime,
        control: &Control<'_>,
    ) -> Result<LogTakenOver, MigrationError> {
        let began = Instant::now();
        let (path, original) = (self.source.path(), &self.original);
        let never_cancelled = AtomicBool::new(false);
        let backup = backup::make(original, self.backup, at, control, &never_cancelled)?;
        let outcome = |took| LogTakenOver {
            path: path.to_owned(),
            backup: backup.path.clone(),
            fingerprint: original.fingerprint().to_owned(),
            entries: self.tail.contents.entries.rows,
            took,
        };
        let backup = NewBackup::new(backup.clone(), original, control);
        let temporary = self.copy(control)?;
        self.verify(&temporary, control)?;
        durable::fsync(&temporary.file, &temporary.path)?;
        let unpublished = Unpublished {
            original: Arc::clone(original),
            backup: Some(backup),
            temporary,
        };
        unpublished.publish(path, IfExists::Replace, control)?;
        Ok(outcome(self.examination_time + began.elapsed()))
    }

    fn copy(&self, control: &Control<'_>) -> Result<TemporaryFile, MigrationError> {
        let total = self.tail.contents.entries.rows;
        let temporary = file_for_copy(&self.source, self.path())?;
        let mut writer = LogWriter::create(
            &temporary.path,
            &temporary.file,
            &self.tail.contents.records,
        )?;
        let mut copied = 0;
        let copy_entry = |index: u64, entry: &[u8]| -> Result<(), MigrationError> {
            copied += 1;
            #[cfg(debug_assertions)]
            crate::rows::stream::test_delay(copied, total, &control.copy_control());
            Ok(writer.push(index, entry)?)
        };
        self.tail
            .scan(&self.source, Phase::LogCopy, total, control, copy_entry)?;
        writer.finish()?;
        // redb released the lock when it closed the file.
        temporary.lock_and_check_name()?;
        control
            .observer
            .event(&MigrationEvent::Finished(Phase::LogCopy));
        Ok(temporary)
    }

    fn verify(
        &self,
        temporary: &TemporaryFile,
        control: &Control<'_>,
    ) -> Result<(), MigrationError> {
        let total = self.tail.contents.entries.rows;
        control.observer.work(Phase::LogVerify, 0, total);
        let report = |done| {
            report_or_stop(Phase::LogVerify, done, total, control).map_err(|_| TargetError::Stopped)
        };
        raft_log::verify(
            &temporary.path,
            &temporary.file,
            &self.tail.contents,
            &report,
        )?;
        temporary.lock_and_check_name()?;
        control
            .observer
            .event(&MigrationEvent::Finished(Phase::LogVerify));
        Ok(())
    }
}
