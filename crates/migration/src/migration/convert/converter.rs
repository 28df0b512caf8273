//! The steps of a conversion: open, back up, copy, verify.
//!
//! The types enforce the order. Only [`Converter::verify`] makes an [`AcceptedCopy`], and only
//! [`Converter::back_up_during`] turns that into a [`Converted`], which can be published.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use super::checks::{self, FreeSpace};
use super::publish::{NewBackup, Unpublished, file_for_copy};
use super::source_file::SourceFile;
use super::{Conversion, Converted, backup, fail_on_problems, open_source};
use crate::datafile::reader::Source;
use crate::datafile::reader::stream::stream;
use crate::datafile::writer::for_legacy;
use crate::migration::MigrationError;
use crate::migration::detect::standalone::SourceOverrides;
use crate::migration::history::{Record, Seconds};
use crate::migration::progress::{Control, MigrationEvent, Phase};
use crate::redb::build::v3;
use crate::redb::tables::FileRole;
use crate::rows::expected::Expected;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::stream::ReadSummary;
use crate::rows::write_error::TargetError;
use crate::sqlite::build::{Purpose, Unverified};
use crate::sqlite::{self, Access, MAX_ROW_BYTES, build};
use aspen_base::fs::durable;
use aspen_base::fs::temporary_file::TemporaryFile;
use aspen_base::os::threads::{self, set_on_drop};

/// A conversion whose source is open and locked, and which has passed [`Converter::run_checks`].
pub(crate) struct Converter<'a> {
    request: &'a Conversion<'a>,
    overrides: &'a SourceOverrides,
    control: &'a Control<'a>,
    source: Source,
    /// The identity of the file that `source` reads. The backup thread shares it.
    original: Arc<SourceFile>,
    /// Whether [`Converter::run_checks`] has verified the source's checksums already.
    is_source_checked: bool,
    seconds: Seconds,
}

/// A complete copy in a temporary file, with a summary of what was read from the source.
struct WrittenCopy {
    temporary: TemporaryFile,
    read: ReadSummary,
    metadata: Metadata,
}

/// A copy that is written, but not yet compared with its source.
pub(crate) struct UnverifiedCopy {
    /// The handle that verifies a SQLite copy; `None` for a copy in redb.
    sqlite: Option<Unverified>,
    copy: WrittenCopy,
}

/// A copy that was compared with its source in full.
pub(crate) struct AcceptedCopy(WrittenCopy);

impl<'a> Converter<'a> {
    /// Opens the source read-only, under a shared lock, and checks that the conversion can succeed.
    pub(crate) fn open(
        request: &'a Conversion<'a>,
        overrides: &'a SourceOverrides,
        control: &'a Control<'a>,
    ) -> Result<Self, MigrationError> {
        control.observer.event(&MigrationEvent::Opening);
        let normalize = |error: MigrationError| error.normalize(request.target, 0);
        let mut source = open_source::open(request.source, overrides.commit, control)
            .map_err(|error| normalize(error.into()))?;
        let original = SourceFile::of(&source).map_err(|error| normalize(error.into()))?;
        source.set_sort_dir(durable::parent(request.target));
        let mut converter = Self {
            request,
            overrides,
            control,
            source,
            original: Arc::new(original),
            is_source_checked: false,
            seconds: Seconds::default(),
        };
        match converter.run_checks() {
            Ok(()) => Ok(converter),
            Err(error) => Err(converter.explain(error)),
        }
    }

    /// Runs `make_copy` on this thread while another thread backs the source up, if the request asks for
    /// a backup. Returns when both the backup and the copy are durable.
    pub(crate) fn back_up_during(
        mut self,
        make_copy: impl FnOnce(&mut Self) -> Result<AcceptedCopy, MigrationError>,
    ) -> Result<Converted, MigrationError> {
        let request = self.request;
        let control = self.control;
        let original = Arc::clone(&self.original);
        let cancelled = &AtomicBool::new(false);
        let back_up = move || -> Result<_, MigrationError> {
            let Some(kind) = request.backup else {
                return Ok(None);
            };
            let backup = backup::make(&original, kind, request.run_info.at, control, cancelled)?;
            Ok(Some(NewBackup::new(backup, &original, control)))
        };

        let result = std::thread::scope(|scope| {
            let thread = threads::start_in(scope, "backup", back_up).map_err(SourceError::from)?;
            // A guard, so that a panic cancels the backup too.
            let cancel_backup = set_on_drop(cancelled);
            let copy = make_copy(&mut self);
            if copy.is_ok() {
                std::mem::forget(cancel_backup);
            } else {
                drop(cancel_backup);
            }

            let wait_started = Instant::now();
            let backup = thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            self.seconds.backup = wait_started.elapsed().as_secs_f64();
            // The copy's error comes first: the backup may have failed only because it was cancelled.
            self.record_and_sync(copy?, backup?)
        });
        match result {
            Ok((record, unpublished)) => Ok(Converted {
                source: self.source,
                record,
                unpublished,
            }),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Checks the source, and copies it into a temporary file beside the target.
    pub(crate) fn copy(&mut self) -> Result<UnverifiedCopy, MigrationError> {
        if !self.is_source_checked {
            self.check_source()?;
        }
        let request = self.request;
        let observer = self.control.observer;
        let rows = self.source.rows()?;
        observer.event(&MigrationEvent::Counted(rows));
        let metadata = self.metadata_for_copy()?;
        observer.event(&MigrationEvent::Metadata(&metadata));

        observer.work(Phase::Copy, 0, rows);
        observer.event(&MigrationEvent::Creating);
        let started = Instant::now();
        let (temporary, read, sqlite) =
            write_copy(&mut self.source, rows, &metadata, request, self.control)?;
        let found = read.rows_digest.rows;
        if found != rows {
            return Err(TargetError::Count {
                wanted: rows,
                found,
            }
            .into());
        }
        let contents = metadata.contents(read.rows_digest, read.idempotency_digest);
        metadata.require_intact_backup(request.source, &contents)?;
        temporary.lock_and_check_name()?;
        // Most of the data is being written back already; the rest follows during verification.
        durable::start_writeback(&temporary.file, 0, 0);
        self.seconds.copy = started.elapsed().as_secs_f64();
        observer.event(&MigrationEvent::Finished(Phase::Copy));
        let copy = WrittenCopy {
            temporary,
            read,
            metadata,
        };
        Ok(UnverifiedCopy { sqlite, copy })
    }

    /// Reads the copy back and compares it with the source, which must not have changed meanwhile.
    pub(crate) fn verify(&mut self, copy: UnverifiedCopy) -> Result<AcceptedCopy, MigrationError> {
        let UnverifiedCopy { sqlite, copy } = copy;
        let request = self.request;
        let observer = self.control.observer;
        durable::test_pause_point("verify", &copy.temporary.path);
        let started = Instant::now();
        observer.work(Phase::Verify, 0, copy.read.rows_digest.rows);
        observer.event(&MigrationEvent::Verifying(true));

        compare(request, &copy, sqlite, self.control)?;
        observer.event(&MigrationEvent::Finished(Phase::Verify));
        copy.temporary.lock_and_check_name()?;
        self.source.require_unchanged()?;
        self.seconds.verify = started.elapsed().as_secs_f64();
        Ok(AcceptedCopy(copy))
    }

    /// Checks disk space, permissions and file systems. If space is tight, the rows are measured before
    /// the backup uses any of that space. The rows are also checked if another problem was found, so that
    /// the operator sees all problems at once.
    fn run_checks(&mut self) -> Result<(), MigrationError> {
        let planned = self.request.planned_writes();
        let (space, mut problems) = checks::check(&self.source, planned)?;
        if space == FreeSpace::Tight || !problems.is_empty() {
            let started = Instant::now();
            open_source::check(&mut self.source, FileRole::StateMachine, self.control)?;
            problems.extend(checks::check_rows(&mut self.source, planned)?);
            self.seconds.check = started.elapsed().as_secs_f64();
            self.is_source_checked = true;
        }
        fail_on_problems(problems)
    }

    /// Verifies the source's own checksums, and that no row is too large. If a redb source is in the page
    /// cache, the pages with its key-value pairs are skipped here: the copying verifies the checksum of
    /// each page that it reads.
    fn check_source(&mut self) -> Result<(), MigrationError> {
        let source = &mut self.source;
        let started = Instant::now();
        open_source::check_before_copy(source, self.control)?;
        self.seconds.check = started.elapsed().as_secs_f64();
        if self.request.target_kind == FileKind::Sqlite && source.may_hold_huge_value(MAX_ROW_BYTES)
        {
            let planned = self.request.planned_writes();
            fail_on_problems(checks::check_row_sizes(source, planned)?)?;
        }
        Ok(())
    }

    /// The source's metadata, with the overrides applied.
    fn metadata_for_copy(&self) -> Result<Metadata, SourceError> {
        let mut metadata = self.source.metadata()?;
        for key in &self.overrides.stale_ttls {
            metadata.expiries.remove(key);
        }
        metadata
            .rename_members(&self.overrides.renamed_members)
            .map_err(std::io::Error::other)
            .map_err(SourceError::read(self.request.source))?;
        Ok(metadata)
    }

    /// Writes the record of the conversion into a SQLite copy, and makes the copy durable.
    fn record_and_sync(
        &self,
        AcceptedCopy(copy): AcceptedCopy,
        backup: Option<NewBackup>,
    ) -> Result<(Record, Unpublished), MigrationError> {
        let request = self.request;
        let mut record = request.record(&self.source, &copy.read, &copy.metadata, self.seconds);
        record.backup = backup.as_ref().map(|new| new.backup.path.clone());
        if request.target_kind == FileKind::Sqlite && !request.for_legacy {
            store_record(&copy.temporary.path, &record)?;
        }
        durable::fsync(&copy.temporary.file, &copy.temporary.path)?;
        let unpublished = Unpublished {
            original: Arc::clone(&self.original),
            backup,
            temporary: copy.temporary,
        };
        Ok((record, unpublished))
    }

    /// Returns the error to report for a failed conversion. If another program has changed the source,
    /// that replaces `error` as the likely cause. If space ran out, the error says how much is needed.
    fn explain(self, error: MigrationError) -> MigrationError {
        let error = self.original.explain(error, self.request.backup.is_some());
        checks::with_needed_bytes(error, self.source, self.request.planned_writes())
    }
}

/// Makes the copy. If the sorted rows cannot be read, or differ from the rows that the source's
/// backend reads, starts again and lets the backend read all rows.
pub(super) fn write_copy(
    source: &mut Source,
    rows: u64,
    metadata: &Metadata,
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<(TemporaryFile, ReadSummary, Option<Unverified>), MigrationError> {
    loop {
        if let Some(why) = source.key_order_reason() {
            let source = source.path();
            let event = MigrationEvent::ReadInKeyOrder { source, why };
            control.observer.event(&event);
        }
        let temporary = file_for_copy(source, request.target)?;
        control.observer.work(Phase::Copy, 0, rows);
        let path = &temporary.path;
        let file = &temporary.file;
        let stop = &control.stop;
        let copy_control = control.copy_control();
        let copied = stream(source, rows, &copy_control, |feed| {
            match request.target_kind {
                kind if request.for_legacy => {
                    for_legacy::build(kind, path, file, feed, metadata, stop)
                }
                FileKind::Sqlite => {
                    build::build(path, Purpose::StateMachine, feed, metadata, stop).map(Some)
                }
                _ => v3::build(path, file, feed, metadata, stop).map(|()| None),
            }
        });
        match copied {
            Ok((sqlite, read)) => return Ok((temporary, read, sqlite)),
            Err(TargetError::Source(error)) => source.fall_back_to_backend(error)?,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Compares all of the copy with the data that was read.
fn compare(
    request: &Conversion<'_>,
    copy: &WrittenCopy,
    sqlite: Option<Unverified>,
    control: &Control<'_>,
) -> Result<(), TargetError> {
    let path = &copy.temporary.path;
    let file = &copy.temporary.file;
    let control = control.copy_control();
    let expected = Expected {
        read: &copy.read,
        metadata: &copy.metadata,
    };
    match sqlite {
        sqlite if request.for_legacy => for_legacy::verify(sqlite, path, file, expected, &control),
        Some(sqlite) => sqlite.verify(expected, &control),
        None => v3::verify(path, file, expected, &control),
    }
}

fn store_record(path: &Path, record: &Record) -> Result<(), MigrationError> {
    let connection = sqlite::open(path, Access::Write).map_err(TargetError::from)?;
    let failed = TargetError::sqlite("write the record to", path);
    sqlite::migration_record::insert(
        &connection,
        &record.id,
        &record.completed_at,
        &record.source_fingerprint,
        record,
    )
    .map_err(failed)?;
    connection.close().map_err(|(_, source)| failed(source))?;
    Ok(())
}
