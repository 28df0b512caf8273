//! Copies a state machine into another backend or file format. The node, `aspen-migrate`, and the
//! restore, repair and rollback of `aspenctl` share this code.
//!
//! The source is only read. Its rows are written to a temporary file beside the target, which is read
//! back, compared with the source, and synced. Meanwhile another thread backs the source up, if a backup
//! is wanted. The caller then publishes the copy with one rename.
//!
//! - `converter`: the steps up to a durable copy: open, back up, copy, verify.
//! - `publish`: the rename of the copy, which is the commit point.
//! - [`checks`]: checks space, permissions, file systems and the size of rows.
//! - `open_source`: opens a source and verifies its checksums, with progress reports.
//! - `source_file`: notices if another program changes or replaces the source, and retires the source.
//! - `backup`: makes, finds and removes backups of a source.
//!
//! Any step may fail safely. Until [`Converted::publish_to`] renames the copy, a failure removes every
//! file that this run made. The one exception is the backup, which stays if the source has changed or
//! lost its name.

pub mod checks;
mod converter;
pub(crate) mod open_source;
mod publish;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use time::OffsetDateTime;

use self::backup::Backup;
use self::checks::{PlannedWrites, Problem, Problems};
pub(super) use self::converter::Converter;
pub use self::publish::IfExists;
pub(super) use self::publish::{NewBackup, Unpublished, file_for_copy, rename_into_place};
use self::source_file::SourceFile;
use super::MigrationError;
use super::detect::standalone::SourceOverrides;
use super::history::{self, Record, RunInfo, Seconds, Verified};
use super::progress::{Control, MigrationEvent};
use crate::datafile::reader::Source;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::stream::ReadSummary;
use aspen_base::config::values::BackupKind;
use aspen_base::fs::durable::DurableError;
use aspen_base::model::rfc3339;

/// What to copy where.
#[derive(Clone, Copy)]
pub struct Conversion<'a> {
    /// The file to read.
    pub source: &'a Path,
    /// The file to create.
    pub target: &'a Path,
    /// The target's backend.
    pub target_kind: FileKind,
    /// Whether the target is for the legacy release. It then lacks the data that a legacy node does not
    /// know. A redb target gets file format v2 and a snapshot. Both make the file larger, and the caller
    /// must count that in `extra_bytes`.
    pub for_legacy: bool,
    /// Whether the source is backed up, and how.
    pub backup: Option<BackupKind>,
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
        let identity = source.identity();
        let now = OffsetDateTime::now_utc();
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
            from: history::backend_name(identity.kind).to_owned(),
            to: history::backend_name(self.target_kind).to_owned(),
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
            verified: Verified::Full,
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
    /// Renames the copy to `target`, which is the commit point. `if_exists` says what to do if a file has
    /// that name already. Returns the source, still locked, the record, and the source's backup.
    ///
    /// # Errors
    /// When the source or its backup was changed, the rename fails, or `control` says to stop. The
    /// copy is not published then. The sync of the directory can also fail, after the rename. The
    /// copy is then removed again, but it stays at `target` if it was to replace a file, if the source has
    /// lost its name, or if the removal fails.
    pub fn publish_to(
        self,
        target: &Path,
        if_exists: IfExists,
        control: &Control<'_>,
    ) -> Result<(Source, Record, Option<Backup>), MigrationError> {
        let backup = self.unpublished.publish(target, if_exists, control)?;
        Ok((self.source, self.record, backup))
    }

    /// A handle that identifies the copy, whatever name it has later.
    pub(crate) fn handle_of_copy(&self) -> Result<File, SourceError> {
        let temporary = &self.unpublished.temporary;
        let handle = temporary.file.try_clone();
        handle.map_err(SourceError::read(&temporary.path))
    }

    /// Fails if the source has no backup. A start checks this before its commit point, because the source
    /// is retired afterwards. Only a bug can make the check fail.
    pub(super) fn require_backup(&self) -> Result<(), MigrationError> {
        if self.unpublished.backup.is_some() {
            return Ok(());
        }
        let reason =
            "the source has no backup. The source is unchanged. This is a bug: please report it";
        let copy = &self.unpublished.temporary.path;
        Err(DurableError::new("publish", copy, std::io::Error::other(reason)).into())
    }

    /// The source's file.
    pub(super) fn original(&self) -> &Arc<SourceFile> {
        &self.unpublished.original
    }
}

/// Checks the source, backs it up, copies it, and verifies the copy. The caller publishes the result.
///
/// # Errors
/// When a step fails, or `control` says to stop. No file that existed before has been changed then,
/// except that temporary files of a killed run may have been removed.
pub fn convert(
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<Converted, MigrationError> {
    convert_with(request, &SourceOverrides::default(), control)
}

/// Like [`convert`], but `overrides` chooses the source's commit and adjusts the copy's metadata.
pub fn convert_with(
    request: &Conversion<'_>,
    overrides: &SourceOverrides,
    control: &Control<'_>,
) -> Result<Converted, MigrationError> {
    Converter::open(request, overrides, control)?.back_up_during(|converter| {
        let copy = converter.copy()?;
        converter.verify(copy)
    })
}

/// The dry run: checks the environment and the source, measures every row, and writes nothing. Finds the
/// problems that [`convert`] would find before it copies. No digest is computed, so the field `checksum`
/// of the returned record has no meaning.
///
/// # Errors
/// When a problem would prevent the conversion.
pub fn convert_dry(
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    convert_dry_at(request, CommitChoice::Last, control)
}

/// Like [`convert_dry`], for this `commit` of the source.
pub(crate) fn convert_dry_at(
    request: &Conversion<'_>,
    commit: CommitChoice,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    let checked = (|| {
        control.observer.event(&MigrationEvent::Opening);
        let mut source = open_source::open(request.source, commit, control)?;
        let planned = request.planned_writes();
        let (_, mut problems) = checks::check(&source, planned)?;
        open_source::check(&mut source, FileRole::StateMachine, control)?;
        problems.extend(checks::check_rows(&mut source, planned)?);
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
    checked.map_err(|error: MigrationError| error.normalize(request.target, 0))
}

pub(super) fn fail_on_problems(problems: Vec<Problem>) -> Result<(), MigrationError> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(MigrationError::Preflight(Problems(problems)))
}

pub mod backup;
pub(crate) mod source_file;
#[cfg(test)]
mod tests;
