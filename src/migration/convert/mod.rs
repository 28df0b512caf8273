//! Copies a state machine into another engine or file format. The node, `aspen-migrate` and the
//! restore command of `aspenctl` share this code.
//! It uses `backup` and what that uses.
//!
//! 1. Open the source read-only, under a shared lock.
//! 2. Preflight: space, permissions, file systems, rows too large.
//! 3. Verify the source's own checksums, but leave those of cached pairs to the copy, which verifies each
//!    page that it reads. Make the backup concurrently, unless space is tight.
//! 4. Copy into a temporary file beside the target.
//! 5. Verify the copy.
//! 6. Wait until the backup is durable.
//! 7. Write the record of the migration into the copy (SQLite only), and fsync the copy.
//!
//! Any step may fail safely. Until [`Converted::publish`] renames the copy, a failure removes every
//! file that this run made. Only a backup stays, if the source has changed or lost its name.

pub mod preflight;
mod publish;
pub(crate) mod redb_open_progress;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use time::OffsetDateTime;

use self::preflight::{FreeSpace, PlannedWrites, Problem, Problems};
pub(super) use self::publish::{NewBackup, Unpublished, file_for_copy, rename_into_place};
use super::MigrationError;
use super::backup::{self, Backup};
use super::history::{self, Record, RunInfo, Seconds, Verified};
use super::original_file::Original;
use super::planner::lone_file::SourceView;
use super::progress::{Control, MigrationEvent, Phase};
use crate::config::settings::BackupKind;
use crate::format::checksum::RowSum;
use crate::format::sqlite::{self, Access, MAX_ROW_BYTES};
use crate::format::{Kind, rfc3339};
use crate::fs::durable::{self, DurableError};
use crate::fs::temporary_file::TemporaryFile;
use crate::os::threads::{self, SetOnDrop};
use crate::statefile::copy_rows::{self, ReadSummary, SampledRow};
use crate::statefile::reader::{CommitChoice, FileRole, Metadata, Source, SourceError};
use crate::statefile::writer::{self, Expected, TargetError};

/// What to copy where.
#[derive(Clone, Copy)]
pub struct Conversion<'a> {
    /// The file to read.
    pub source: &'a Path,
    /// The file to create.
    pub target: &'a Path,
    /// Its engine.
    pub target_kind: Kind,
    /// Whether the target is for the legacy release. It then lacks the data that a legacy node does
    /// not know. A redb file has format v2 and a snapshot. What these two add to its size belongs in
    /// `extra_bytes`.
    pub for_legacy: bool,
    /// Whether the source is backed up, and how.
    pub backup: Option<BackupKind>,
    /// How the copy is verified.
    pub verify: Verified,
    /// Bytes that will be written in addition to the backup and the copy.
    pub extra_bytes: u64,
    /// Files that are renamed, removed or replaced once the copy is published.
    pub files_to_retire: &'a [PathBuf],
    /// The program that began the conversion, and when.
    pub run_info: &'a RunInfo,
}

impl<'a> Conversion<'a> {
    pub(crate) fn planned_writes(&self) -> PlannedWrites<'a> {
        PlannedWrites {
            target: self.target,
            kind: self.target_kind,
            backup: self.backup,
            extra_bytes: self.extra_bytes,
            files_to_retire: self.files_to_retire,
        }
    }

    /// The record of this conversion, with the current time as its end. It names no backup yet.
    fn record(
        &self,
        source: &Source,
        read: &ReadSummary,
        metadata: &Metadata,
        mut seconds: Seconds,
    ) -> Record {
        let (identity, now) = (source.identity(), OffsetDateTime::now_utc());
        seconds.total = (now - self.run_info.at).as_seconds_f64();
        let started_at = rfc3339(self.run_info.at);
        let id_suffix: String = identity.fingerprint.chars().rev().take(8).collect();
        let host = nix::unistd::gethostname().unwrap_or_default();
        Record {
            id: format!("{started_at}-{id_suffix}"),
            program: self.run_info.program.clone(),
            uid: nix::unistd::geteuid().as_raw(),
            host: host.to_string_lossy().into_owned(),
            started_at,
            completed_at: rfc3339(now),
            from: history::engine_name(identity.kind).to_owned(),
            to: history::engine_name(self.target_kind).to_owned(),
            source: self.source.to_owned(),
            source_bytes: identity.length,
            source_fingerprint: identity.fingerprint.clone(),
            source_closed_cleanly: identity.closed_cleanly,
            target: self.target.to_owned(),
            backup: None,
            keys: read.rows_digest.rows,
            checksum: read.rows_digest.to_string(),
            idempotency_keys: Some(read.idempotency_digest.rows).filter(|rows| *rows > 0),
            expiring_keys: Some(metadata.expiries.len() as u64).filter(|keys| *keys > 0),
            verified: self.verify,
            last_applied: metadata.last_applied,
            seconds,
        }
    }
}

/// A complete, verified, durable copy that still has its temporary name.
pub struct Converted {
    /// The source, still locked.
    pub source: Source,
    /// The record of the conversion.
    pub record: Record,
    unpublished: Unpublished,
}

impl Converted {
    /// Gives the copy its name: the commit point. With `replace`, the copy replaces the file at
    /// `target`; without it, `target` must not exist.
    ///
    /// # Errors
    /// When the source or its backup was changed, the rename fails, or `control` says to stop. The
    /// copy is not published then. The sync of the directory can also fail, after the rename. The
    /// copy is then removed again, but it stays at `target` if `replace` is set, if the source has
    /// lost its name, or if the removal fails.
    pub fn publish(
        self,
        target: &Path,
        replace: bool,
        control: &Control<'_>,
    ) -> Result<(Source, Record, Option<Backup>), MigrationError> {
        let backup = self.unpublished.publish(target, replace, control)?;
        Ok((self.source, self.record, backup))
    }

    /// A handle that identifies the copy, whatever name it has later.
    pub(crate) fn handle_of_copy(&self) -> Result<File, SourceError> {
        let temporary = &self.unpublished.temporary;
        let handle = temporary.file.try_clone();
        handle.map_err(SourceError::read(&temporary.path))
    }

    /// The conditions for a start's commit point, after which the source is retired. Only a bug can
    /// break them.
    pub(super) fn require_verified_with_backup(&self) -> Result<(), MigrationError> {
        if self.record.verified == Verified::None {
            return Err(self.cannot_publish("the copy was not verified"));
        }
        if self.unpublished.backup.is_none() {
            return Err(self.cannot_publish("the source has no backup"));
        }
        Ok(())
    }

    pub(super) fn cannot_publish(&self, reason: &str) -> MigrationError {
        let reason = format!("{reason}. The source is unchanged. This is a bug: please report it");
        let copy = &self.unpublished.temporary.path;
        DurableError::new("publish", copy, std::io::Error::other(reason)).into()
    }

    /// The source's file.
    pub(super) fn original(&self) -> &Arc<Original> {
        &self.unpublished.original
    }
}

/// Does steps 1 to 7.
///
/// # Errors
/// When a step fails, or `control` says to stop. No file that existed before has been changed then,
/// except that temporary files of a killed run may have been removed.
pub fn convert(
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<Converted, MigrationError> {
    convert_view(request, &SourceView::default(), control)
}

/// Like [`convert`], for this `view` of the source.
pub(crate) fn convert_view(
    request: &Conversion<'_>,
    view: &SourceView,
    control: &Control<'_>,
) -> Result<Converted, MigrationError> {
    control.observer.event(&MigrationEvent::Opening);
    let opened = (|| {
        let source = redb_open_progress::open(request.source, view.commit, control)?;
        Ok((Arc::new(Original::of(&source)?), source))
    })();
    let (original, mut source) =
        opened.map_err(|error: MigrationError| error.normalize(request.target, 0))?;
    match run(request, view, &mut source, &original, control) {
        Ok((record, unpublished)) => Ok(Converted {
            source,
            record,
            unpublished,
        }),
        Err(error) => {
            let error = original.explain(error, request.backup.is_some());
            Err(preflight::with_needed_bytes(
                error,
                source,
                request.planned_writes(),
            ))
        }
    }
}

fn run(
    request: &Conversion<'_>,
    view: &SourceView,
    source: &mut Source,
    original: &Arc<Original>,
    control: &Control<'_>,
) -> Result<(Record, Unpublished), MigrationError> {
    let planned = request.planned_writes();
    source.sort_in(durable::parent(request.target));
    let (space, mut problems) = preflight::check(source, planned)?;

    let mut seconds = Seconds::default();
    let cancelled = AtomicBool::new(false);
    let make_backup = || {
        let make = |kind| backup::make(original, kind, request.run_info.at, control, &cancelled);
        let made = request.backup.map(make).transpose();
        made.map(|backup| backup.map(|backup| NewBackup::new(backup, original, control)))
    };
    let check_started = Instant::now();
    // If the preflight found a problem, check the rows too before failing. The operator then sees
    // all problems at once.
    let check_before_backup = space == FreeSpace::Tight || !problems.is_empty();
    if check_before_backup {
        redb_open_progress::check(source, FileRole::StateMachine, control)?;
        problems.extend(preflight::check_rows(source, planned)?);
        fail_on_problems(problems)?;
        seconds.check = check_started.elapsed().as_secs_f64();
    }
    std::thread::scope(|scope| {
        let backup = threads::start_in(scope, "backup", make_backup).map_err(SourceError::from)?;
        let copied = (|| {
            let cancel_on_failure = SetOnDrop(&cancelled);
            if !check_before_backup {
                redb_open_progress::check_before_copy(source, control)?;
                seconds.check = check_started.elapsed().as_secs_f64();
                if request.target_kind == Kind::Sqlite && source.may_hold_huge_value(MAX_ROW_BYTES)
                {
                    fail_on_problems(preflight::check_row_sizes(source, planned)?)?;
                }
            }
            copy_and_verify(source, request, view, &mut seconds, control)
                .inspect(|_| std::mem::forget(cancel_on_failure))
        })();
        let wait_started = Instant::now();
        let backup = backup
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        seconds.backup = wait_started.elapsed().as_secs_f64();
        let (temporary, read, metadata) = copied?;
        let backup = backup?;
        let mut record = request.record(source, &read, &metadata, seconds);
        record.backup = backup.as_ref().map(|new| new.backup.path.clone());
        if request.target_kind == Kind::Sqlite && !request.for_legacy {
            store_record(&temporary.path, &record)?;
        }
        durable::fsync(&temporary.file, &temporary.path)?;
        let unpublished = Unpublished {
            original: Arc::clone(original),
            backup,
            temporary,
        };
        Ok((record, unpublished))
    })
}

/// The dry run: does steps 1 to 3 without the backup, measures every row, and writes nothing. Finds
/// the problems that [`convert`] would find before it copies. The checksum in the returned record
/// has no meaning.
///
/// # Errors
/// When a problem would prevent the conversion.
pub fn survey(request: &Conversion<'_>, control: &Control<'_>) -> Result<Record, MigrationError> {
    survey_at(request, CommitChoice::Last, control)
}

/// Like [`survey`], for this `commit` of the source.
pub(crate) fn survey_at(
    request: &Conversion<'_>,
    commit: CommitChoice,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    let surveyed = (|| {
        control.observer.event(&MigrationEvent::Opening);
        let mut source = redb_open_progress::open(request.source, commit, control)?;
        let planned = request.planned_writes();
        let (_, mut problems) = preflight::check(&source, planned)?;
        redb_open_progress::check(&mut source, FileRole::StateMachine, control)?;
        problems.extend(preflight::check_rows(&mut source, planned)?);
        fail_on_problems(problems)?;
        let rows = source.rows()?;
        control.observer.event(&MigrationEvent::Counted(rows));
        let metadata = source.metadata()?;
        source.require_unchanged()?;
        control.observer.event(&MigrationEvent::Metadata(&metadata));
        let mut read = ReadSummary::default();
        read.rows_digest.rows = rows;
        let mut record = request.record(&source, &read, &metadata, Seconds::default());
        record.verified = Verified::None;
        Ok(record)
    })();
    surveyed.map_err(|error: MigrationError| error.normalize(request.target, 0))
}

pub(super) fn fail_on_problems(problems: Vec<Problem>) -> Result<(), MigrationError> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(MigrationError::Preflight(Problems(problems)))
}

fn copy_and_verify(
    source: &mut Source,
    request: &Conversion<'_>,
    view: &SourceView,
    seconds: &mut Seconds,
    control: &Control<'_>,
) -> Result<(TemporaryFile, ReadSummary, Metadata), MigrationError> {
    let observer = control.observer;
    let rows = source.rows()?;
    observer.event(&MigrationEvent::Counted(rows));
    let mut metadata = source.metadata()?;
    for key in &view.stale_ttls {
        metadata.expiries.remove(key);
    }
    let renamed = metadata.rename_members(&view.renamed_members);
    renamed.map_err(|error| SourceError::read(request.source)(std::io::Error::other(error)))?;
    observer.event(&MigrationEvent::Metadata(&metadata));
    observer.work(Phase::Copy, 0, rows);
    observer.event(&MigrationEvent::Creating);
    let copy_started = Instant::now();
    let (temporary, read, pair_sum) = copy(source, rows, &metadata, request, control)?;
    let (wanted, found) = (rows, read.rows_digest.rows);
    if found != wanted {
        return Err(TargetError::Count { wanted, found }.into());
    }
    let contents = metadata.contents(read.rows_digest, read.idempotency_digest);
    metadata.require_intact_backup(request.source, &contents)?;
    temporary.claim()?;
    // Most of the data is being written back already; the rest follows during verification.
    durable::start_writeback(&temporary.file, 0, 0);
    seconds.copy = copy_started.elapsed().as_secs_f64();
    observer.event(&MigrationEvent::Finished(Phase::Copy));

    durable::hold_point("verify", &temporary.path);
    let verify_started = Instant::now();
    observer.work(Phase::Verify, 0, rows);
    observer.event(&MigrationEvent::Verifying(request.verify != Verified::None));
    let expected = Expected {
        read: &read,
        pair_sum,
        metadata: &metadata,
    };
    let sample = match request.verify {
        Verified::Sample => Some(sample_of(source, &read.sample)?),
        _ => None,
    };
    verify(request, &temporary, expected, sample.as_deref(), control)?;
    if request.verify != Verified::None {
        observer.event(&MigrationEvent::Finished(Phase::Verify));
    }
    temporary.claim()?;
    source.require_unchanged()?;
    seconds.verify = verify_started.elapsed().as_secs_f64();
    Ok((temporary, read, metadata))
}

/// Makes the copy. If the sorted rows cannot be read, or differ from the rows that the source's
/// engine reads, starts again and lets the engine read all rows. Also returns the sum of the pairs.
pub(super) fn copy(
    source: &mut Source,
    rows: u64,
    metadata: &Metadata,
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<(TemporaryFile, ReadSummary, RowSum), MigrationError> {
    loop {
        if let Some(why) = source.left_to_engine() {
            let source = source.path();
            let event = MigrationEvent::ReadInKeyOrder { source, why };
            control.observer.event(&event);
        }
        let temporary = file_for_copy(source, request.target)?;
        control.observer.work(Phase::Copy, 0, rows);
        let (path, file, stop) = (&temporary.path, &temporary.file, &control.stop);
        let copy_control = control.copy_control();
        let copied = copy_rows::stream(source, rows, &copy_control, |feed| {
            let sums = feed.sums();
            let built = match request.target_kind {
                kind if request.for_legacy => {
                    writer::for_legacy::build(kind, path, file, feed, metadata, stop)
                }
                Kind::Sqlite => writer::sqlite::build_unchecked(path, feed, metadata, stop),
                _ => writer::redb::build(path, file, feed, metadata, stop),
            };
            built.map(|()| sums)
        });
        match copied {
            Ok((sums, read)) => {
                // Without them the copy is incomplete, and its verification fails.
                let sums = sums.get().copied().unwrap_or_default();
                return Ok((temporary, read, sums.pairs));
            }
            Err(TargetError::Source(error)) => source.fall_back_to_engine(error)?,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Compares the copy with the data that was read: all rows, or only the `sample`. A copy for the
/// legacy release is always compared in full. The pages of a SQLite copy are checked even if the request
/// asks for no verification.
fn verify(
    request: &Conversion<'_>,
    copy: &TemporaryFile,
    expected: Expected<'_>,
    sample: Option<&[SampledRow]>,
    control: &Control<'_>,
) -> Result<(), TargetError> {
    let (path, file, control) = (&copy.path, &copy.file, &control.copy_control());
    match (request.target_kind, sample) {
        (Kind::Sqlite, _) if request.verify == Verified::None => {
            writer::sqlite::verify_pages(path, expected, control)
        }
        _ if request.verify == Verified::None => Ok(()),
        (kind, _) if request.for_legacy => {
            writer::for_legacy::verify(kind, path, file, expected, control)
        }
        (Kind::Sqlite, None) => writer::sqlite::verify(path, expected, control),
        (Kind::Sqlite, Some(sample)) => {
            writer::sqlite::verify_sample(path, expected, sample, control)
        }
        (_, sample) => writer::redb::verify(path, file, expected, sample, control),
    }
}

/// The sampled keys with the values that the source has for them now.
fn sample_of(source: &Source, keys: &[(u64, String)]) -> Result<Vec<SampledRow>, SourceError> {
    let rows = keys.iter().map(|(number, key)| {
        Ok(SampledRow {
            number: *number,
            key: key.clone(),
            value: source.get(key)?,
        })
    });
    rows.collect()
}

fn store_record(path: &Path, record: &Record) -> Result<(), MigrationError> {
    let connection = sqlite::open(path, Access::Write).map_err(TargetError::from)?;
    let failed = TargetError::sqlite("write the record to", path);
    history::store(&connection, record).map_err(failed)?;
    connection.close().map_err(|(_, source)| failed(source))?;
    Ok(())
}

#[cfg(test)]
mod tests;
