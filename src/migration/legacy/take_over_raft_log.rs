//! Taking over a legacy Raft log: a file of redb's format v2 becomes one of v3
//! that holds the same entries, byte for byte, and the same metadata.
//!
//! 1. `examine`: lock the log and open it read-only; verify its own
//!    checksums; read every entry and every metadata record. Writes nothing. It runs before the
//!    state machine is converted, so a damaged log fails the start before any data has changed.
//! 2. `LegacyLog::take_over`: back the log up, copy it into a temporary file,
//!    read that back and compare it.
//! 3. Publish: rename over the log, sync the directory.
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
//! The table of snapshots is not copied: it holds derived data, which is wrong in every legacy
//! file.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use crate::config::settings::BackupKind;
use crate::format::digest::Digester;
use crate::format::entry::{COMMITTED, Entry, LAST_PURGED, VOTE, Vote};
use crate::format::raft_metadata::{self, LogId, RecordError};
use crate::fs::durable;
use crate::migration::convert::temporary_file::Temporary;
use crate::migration::convert::{
    NewBackup, Unpublished, fail_on_problems, preflight, redb_open_progress,
};
use crate::migration::error::step::RaftLogError;
use crate::migration::original_file::Original;
use crate::migration::progress::{Control, LogPhaseObserver, LogTakenOver, MigrationEvent, Phase};
use crate::migration::{MigrationError, backup};
use crate::statefile::reader::{FileRole, Source, StopScan};
use crate::statefile::writer::TargetError;
use crate::statefile::writer::raft_log::{self, LogContents, LogWriter};

/// Fixed part of a log's size: an empty log takes 1.6 MB in redb.
const FIXED_BYTES: u64 = 2 << 20;
/// Entries between two checks of the stop flag, and two progress reports.
const ENTRIES_PER_REPORT: u64 = 1_000;

/// A legacy log that can be taken over, open and locked.
pub(crate) struct LegacyLog {
    source: Source,
    original: Arc<Original>,
    backup: BackupKind,
    contents: LogContents,
    needed_bytes: u64,
    examination_time: Duration,
}

/// Does step 1 for the log `path`, which is to be backed up as `backup` says.
///
/// # Errors
/// When the file is in use, damaged or not a Raft log, or `control` says to stop.
pub(crate) fn examine(
    path: &Path,
    backup: BackupKind,
    control: &Control<'_>,
) -> Result<LegacyLog, MigrationError> {
    let began = Instant::now();
    let observer_for_log = LogPhaseObserver(control.observer);
    let control: Control<'_> = control.reporting_to(&observer_for_log);
    let examined = (|| {
        let mut source = redb_open_progress::open(path, &control)?;
        let original = Arc::new(Original::of(&source)?);
        redb_open_progress::check(&mut source, FileRole::RaftLog, &control)?;
        let (contents, bytes) = read(&source, &control)?;
        let copy = preflight::max_redb_bytes(contents.entries.rows, bytes) + FIXED_BYTES;
        Ok(LegacyLog {
            needed_bytes: copy + preflight::backup_bytes(&source, Some(backup)),
            source,
            original,
            backup,
            contents,
            examination_time: began.elapsed(),
        })
    })();
    examined.map_err(|error: MigrationError| error.normalize(path, 0))
}

/// Reads and checks the whole log. Returns what the new log must hold, and the size of the
/// entries in bytes.
fn read(source: &Source, control: &Control<'_>) -> Result<(LogContents, u64), MigrationError> {
    let mut records = BTreeMap::new();
    for (name, bytes) in source.log_records()? {
        let record = convert_record(&name, bytes).map_err(|error| RaftLogError::Record {
            path: source.path().to_owned(),
            source: error,
        })?;
        records.extend(record.map(|bytes| (name, bytes)));
    }
    let (mut digester, mut bytes, mut last) = (Digester::default(), 0, None);
    let total = source.entries()?;
    scan(source, Phase::LogRead, total, control, |index, entry| {
        check_entry(source.path(), last, index, entry)?;
        last = Some(index);
        bytes += (size_of::<u64>() + entry.len()) as u64;
        raft_log::add_to_digest(&mut digester, index, entry);
        Ok(())
    })?;
    let entries = digester.finish();
    control
        .observer
        .event(&MigrationEvent::Finished(Phase::LogRead));
    Ok((LogContents { entries, records }, bytes))
}

/// Converts a metadata record for the new log. A legacy node may have stored a position (committed
/// or last purged) as an `Option<LogId>`. The new log stores a plain `LogId`, and has no record
/// where the legacy node stored `None`.
fn convert_record(name: &str, bytes: Vec<u8>) -> Result<Option<Vec<u8>>, RecordError> {
    match name {
        VOTE => Vote::decode(&bytes).map(|_| Some(bytes)),
        COMMITTED => convert_position(COMMITTED, &bytes),
        LAST_PURGED => convert_position(LAST_PURGED, &bytes),
        _ => Ok(Some(bytes)),
    }
}

/// Encodes a position as a plain `LogId`, whether `bytes` hold that form or an `Option<LogId>`.
/// Returns `None` if they hold `None`.
fn convert_position(name: &'static str, bytes: &[u8]) -> Result<Option<Vec<u8>>, RecordError> {
    let id: Option<LogId> = match raft_metadata::position(name, bytes) {
        Ok(id) => Some(id),
        Err(error) => raft_metadata::last_applied(bytes).map_err(|_| error)?,
    };
    id.map(|id| raft_metadata::encode_position(name, id))
        .transpose()
}

/// Fails unless `bytes` encode the entry at `index`, and `index` follows `last`.
fn check_entry(
    path: &Path,
    last: Option<u64>,
    index: u64,
    bytes: &[u8],
) -> Result<(), RaftLogError> {
    let path = || path.to_owned();
    if let Some(last) = last.filter(|last| last.checked_add(1) != Some(index)) {
        let (path, next) = (path(), index);
        return Err(RaftLogError::Gap { path, last, next });
    }
    let damaged = |source| RaftLogError::Entry {
        path: path(),
        index,
        source,
    };
    let entry = Entry::decode(bytes).map_err(damaged)?;
    let own_index = entry.log_id.index;
    if own_index != index {
        let path = path();
        return Err(RaftLogError::Misplaced {
            path,
            index,
            own_index,
        });
    }
    match entry.encode().map_err(damaged)? == bytes {
        true => Ok(()),
        false => Err(RaftLogError::NonCanonical {
            path: path(),
            index,
        }),
    }
}

/// Hands every entry to `sink`, until it fails or `control` says to stop, and
/// reports this as the work of `phase` on `total` entries.
fn scan(
    source: &Source,
    phase: Phase,
    total: u64,
    control: &Control<'_>,
    mut sink: impl FnMut(u64, &[u8]) -> Result<(), MigrationError>,
) -> Result<(), MigrationError> {
    control.observer.work(phase, 0, total);
    let (mut failure, mut done) = (None, 0);
    source.scan_entries(&mut |index, entry| {
        done += 1;
        let result = sink(index, entry).and_then(|()| report_or_stop(phase, done, total, control));
        result.map_err(|error| {
            failure = Some(error);
            StopScan
        })
    })?;
    failure.map_or(Ok(()), Err)
}

/// After every [`ENTRIES_PER_REPORT`] entries and after the last one: reports progress, and fails
/// if `control` says to stop.
fn report_or_stop(
    phase: Phase,
    done: u64,
    total: u64,
    control: &Control<'_>,
) -> Result<(), MigrationError> {
    if done.is_multiple_of(ENTRIES_PER_REPORT) || done == total {
        control.observer.work(phase, done, total);
        if control.stopped() {
            return Err(MigrationError::Stopped);
        }
    }
    Ok(())
}

impl LegacyLog {
    /// Bytes that backup and copy take at most.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.needed_bytes
    }

    /// The log's path.
    pub(crate) fn path(&self) -> &Path {
        self.source.path()
    }

    /// Fails if there is no room for the backup and the copy, or the log cannot be replaced.
    pub(crate) fn require_replaceable(&self) -> Result<(), MigrationError> {
        let problems = preflight::check_replaceable(self.path(), self.needed_bytes, self.backup)?;
        fail_on_problems(problems)
    }

    /// Does steps 2 and 3, with a backup named after the time `at`.
    ///
    /// # Errors
    /// When anything fails or `control` says to stop. Nothing has changed then, with one exception:
    /// if the sync of the directory fails after the rename, the log is already replaced.
    pub(crate) fn take_over(
        self,
        at: time::OffsetDateTime,
        control: &Control<'_>,
    ) -> Result<LogTakenOver, MigrationError> {
        let (path, needed) = (self.source.path().to_owned(), self.needed_bytes);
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
            entries: self.contents.entries.rows,
            took,
        };
        let backup = NewBackup::new(backup.clone(), original, control);
        let temporary = self.copy(control)?;
        self.verify(&temporary, control)?;
        durable::fsync(temporary.file(), temporary.path())?;
        let unpublished = Unpublished {
            original: Arc::clone(original),
            backup: Some(backup),
            temporary,
        };
        unpublished.publish(path, true, control)?;
        Ok(outcome(self.examination_time + began.elapsed()))
    }

    fn copy(&self, control: &Control<'_>) -> Result<Temporary, MigrationError> {
        let total = self.contents.entries.rows;
        let temporary = Temporary::for_copy_of(&self.source, self.path())?;
        let mut writer =
            LogWriter::create(temporary.path(), temporary.file(), &self.contents.records)?;
        let mut copied = 0;
        let copy_entry = |index: u64, entry: &[u8]| -> Result<(), MigrationError> {
            copied += 1;
            #[cfg(debug_assertions)]
            crate::statefile::copy_rows::test_delay(copied, total, &control.copy_control());
            Ok(writer.push(index, entry)?)
        };
        scan(&self.source, Phase::LogCopy, total, control, copy_entry)?;
        writer.finish()?;
        // redb released the lock when it closed the file.
        temporary.lock()?;
        control
            .observer
            .event(&MigrationEvent::Finished(Phase::LogCopy));
        Ok(temporary)
    }

    fn verify(&self, temporary: &Temporary, control: &Control<'_>) -> Result<(), MigrationError> {
        let total = self.contents.entries.rows;
        control.observer.work(Phase::LogVerify, 0, total);
        let report = |done| {
            report_or_stop(Phase::LogVerify, done, total, control).map_err(|_| TargetError::Stopped)
        };
        raft_log::verify(temporary.path(), temporary.file(), &self.contents, &report)?;
        temporary.lock()?;
        control
            .observer
            .event(&MigrationEvent::Finished(Phase::LogVerify));
        Ok(())
    }
}
