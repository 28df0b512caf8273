//! Finds the problems that would make the migration fail, before the copy is begun, and reports
//! them together. These are the checks of one conversion; those of a whole start are in
//! `service::start_checks`.
//!
//! With less free space than about eight times the source, all rows are read once more to measure the copy.
//! The space for a copy in redb assumes sparse files. Without them the conversion may need twice as much; it
//! then fails, and changes nothing.

mod copy_size;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::AccessFlags;

use self::copy_size::CopySize;
use super::backup;
use crate::datafile::reader::{Source, identify};
use crate::migration::MigrationError;
pub(crate) use crate::migration::error::failed_check::{Problem, Problems};
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::rows::read_error::{SourceError, Unsortable};
use aspen_base::config::values::BackupKind;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::{attributes_and_quota, names, reserve};
use aspen_base::model::idempotency;
use aspen_base::os::threads;

/// Bytes that must stay free after the migration, so that the node can write its Raft log.
pub const RESERVE_BYTES: u64 = 16 << 20;
/// Fixed part of a copy's size: schema, inner pages of small tables, index of the write-ahead log.
const FIXED_BYTES: u64 = 1 << 20;
/// The size of an empty redb file. A copy in redb needs this in addition to [`FIXED_BYTES`].
const FIXED_REDB_BYTES: u64 = 2 << 20;
/// A migration makes 7 files: the copy, a new Raft log, a backup of each old file, the sorted rows,
/// `migrations.jsonl` and the rewritten configuration file. The node then needs 2 more files beside
/// its database and 1 beside its Raft log.
const NEEDED_INODES: u64 = 10;

/// Whether the free space exceeds a quick upper bound, or the rows must be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FreeSpace {
    /// The free space exceeds an upper bound of what the migration writes, or its amount is unknown.
    /// The backup can then be made while the source's integrity is checked.
    Plenty,
    /// The free space may be too small. Call [`check_rows`] before the backup is made.
    Tight,
}

/// The writes that a migration plans.
#[derive(Clone, Copy, Debug)]
pub struct PlannedWrites<'a> {
    /// The copy's path.
    pub target: &'a Path,
    /// The copy's backend.
    pub kind: FileKind,
    /// The backup, when one is made.
    pub backup: Option<BackupKind>,
    /// Bytes that are written in addition to the copy and the backup.
    pub extra_bytes: u64,
    /// Files that will be renamed, removed or replaced.
    pub files_to_retire: &'a [PathBuf],
}

/// Finds the problems that do not depend on the rows. A lack of space is not among them: if the result is
/// [`FreeSpace::Tight`], [`check_rows`] must decide whether the space is enough.
pub(crate) fn check(
    source: &Source,
    planned: PlannedWrites<'_>,
) -> Result<(FreeSpace, Vec<Problem>), DurableError> {
    let dir = durable::parent(planned.target);
    let problems = check_environment(planned);
    let estimate = estimate_written_bytes(source, planned);
    let space = match writable_bytes(dir)? {
        Some((free, _)) if free < estimate.saturating_add(RESERVE_BYTES) => FreeSpace::Tight,
        _ => FreeSpace::Plenty,
    };
    Ok((space, problems))
}

/// For a dry run that has passed: a warning if the migration would leave so little free space that the
/// node would refuse writes.
pub(crate) fn warning_of_reserve(source: &Path, planned: PlannedWrites<'_>) -> Option<String> {
    // Do not count the backup: once the source is retired, the backup only takes the source's space.
    let planned = PlannedWrites {
        backup: None,
        ..planned
    };
    let dir = durable::parent(planned.target);
    let source = Source::peek(source, FileRole::StateMachine).ok()?;
    // If even the upper bound leaves enough space, as it usually does, the rows need not be read.
    reserve::warning_after(dir, estimate_written_bytes(&source, planned))?;
    // A running node can make the measuring fail. The source's length is then the estimate.
    let bytes = measure(&source, planned).map_or(source.identity().length, |(needed, _)| {
        needed - RESERVE_BYTES
    });
    reserve::warning_after(dir, bytes)
}

/// An upper bound of the bytes that the migration writes, without reading the rows. It is never
/// less than what `measure` counts, so a run that skips measuring decides as the dry run does.
fn estimate_written_bytes(source: &Source, planned: PlannedWrites<'_>) -> u64 {
    // The row count is not verified yet. If the count is wrong, the integrity check will report
    // that.
    let rows = source.rows().unwrap_or(0);
    estimate_backup_and_copy_bytes(source.path(), None)
        .saturating_add(max_redb_bytes(rows.min(source.identity().length), 0))
        .saturating_add(backup_bytes(source, planned.backup) + planned.extra_bytes)
        .saturating_add(source.sorting_bytes())
}

/// Finds the problems that do not depend on the content of the source.
fn check_environment(planned: PlannedWrites<'_>) -> Vec<Problem> {
    let dir = durable::parent(planned.target);
    let mut problems = check_directory(dir);
    problems.extend(check_inodes(dir));
    let retired = planned.files_to_retire.iter();
    problems.extend(retired.flat_map(|path| check_movable(path, planned.backup)));
    if planned.kind == FileKind::Sqlite
        && !attributes_and_quota::shares_memory(dir, &names::temporary(planned.target))
    {
        problems.push(Problem::NoSharedMemory(dir.to_owned()));
    }
    problems.extend(check_threads());
    let stays = |path: &PathBuf| !planned.files_to_retire.contains(path);
    if planned.kind == FileKind::Sqlite
        && let Some(path) = stray_companion(planned.target).filter(stays)
    {
        problems.push(Problem::InTheWay(path));
    }
    problems
}

/// An upper bound of the bytes that the backup and the copy of `source` take, without the overhead
/// of each row. Returns 0 if the size of `source` cannot be read.
#[must_use]
pub(crate) fn estimate_backup_and_copy_bytes(source: &Path, backup: Option<BackupKind>) -> u64 {
    /// How many times larger than its source a copy can be. SQLite's worst case is keys of a little more
    /// than 1000 bytes: each index entry then has an overflow page. redb's worst case is long keys, too
    /// (see [`CopySize::bytes`]).
    const MAX_GROWTH: u64 = 8;
    let [wal, ..] = names::sqlite_companions(source);
    let in_wal = durable::metadata(&wal).map_or(0, |metadata| metadata.len());
    durable::metadata(source).map_or(0, |metadata| {
        let copy = MAX_GROWTH * (metadata.len() + in_wal) + FIXED_BYTES + FIXED_REDB_BYTES;
        backup::estimate_bytes(backup, source, &metadata) + copy
    })
}

/// Bytes that the backup of `source` will take; 0 if a backup with its fingerprint exists already.
pub(crate) fn backup_bytes(source: &Source, backup: Option<BackupKind>) -> u64 {
    let (path, fingerprint) = (source.path(), &source.identity().fingerprint);
    match source.file().metadata() {
        Ok(metadata) if backup::with_fingerprint(path, fingerprint).is_none() => {
            backup::estimate_bytes(backup, path, &metadata)
        }
        _ => 0,
    }
}

/// The result of [`dry_run_with_warning`].
#[derive(Debug)]
pub struct LiveDryRun {
    /// How many rows there are.
    pub rows: u64,
    /// The problems that would prevent the migration.
    pub problems: Vec<Problem>,
}

/// Finds the problems that would prevent the migration of `redb` to `planned.target` at the next
/// start of the node that uses `redb` now. The file is in use, so its rows come from `scan`, and
/// its checksums are not verified. Also returns the warning of [`warning_of_reserve`].
///
/// # Errors
/// When `scan` fails, or the free space cannot be queried.
pub fn dry_run_with_warning<E: From<DurableError>>(
    redb: &Path,
    planned: PlannedWrites<'_>,
    scan: impl FnOnce(&mut dyn FnMut(&str, &str)) -> Result<(), E>,
) -> Result<(LiveDryRun, Option<String>), E> {
    let mut problems = check_environment(planned);
    let mut size = CopySize::default();
    scan(&mut |key, value| problems.extend(size.add_row(planned.kind, key, value)))?;
    let metadata = durable::metadata(redb);
    let backup = metadata.as_ref().map_or(0, |metadata| {
        backup::estimate_bytes(planned.backup, redb, metadata)
    });
    // The file also holds the records of idempotent writes, which `scan` omits. Their size is at
    // most the smaller of the file's size and `idempotency::MAX_BYTES`. See `measure` for the
    // factor 4.
    let idempotency_bytes =
        metadata.map_or(0, |metadata| 4 * metadata.len().min(idempotency::MAX_BYTES));
    let needed =
        backup + size.bytes(planned.kind) + idempotency_bytes + FIXED_BYTES + RESERVE_BYTES;
    let dir = durable::parent(planned.target);
    problems.extend(check_space(dir, needed, planned.backup)?);
    let mut warning = None;
    if problems.is_empty() {
        warning = reserve::warning_after(dir, size.bytes(planned.kind) + FIXED_BYTES);
    }
    let rows = size.rows;
    Ok((LiveDryRun { rows, problems }, warning))
}

/// Reads every row of a verified source, and reports a lack of space and the rows that are too large for
/// SQLite. If space is short, frees the temporary file of sorted rows and checks the space again.
pub(crate) fn check_rows(
    source: &mut Source,
    planned: PlannedWrites<'_>,
) -> Result<Vec<Problem>, MigrationError> {
    let (needed, mut problems) = measure_with_fallback(source, planned)?;
    let dir = durable::parent(planned.target);
    let mut shortage = check_space(dir, needed, planned.backup)?;
    let sorting_bytes = source.sorting_bytes();
    if shortage.is_some() && sorting_bytes > 0 {
        // Without sorting, the migration takes longer, but it may have enough space.
        source.give_up_sorting(Unsortable::NoRoom(sorting_bytes));
        shortage = check_space(dir, needed, planned.backup)?;
    }
    problems.splice(0..0, shortage);
    Ok(problems)
}

/// Like [`check_rows`], but finds only the rows that SQLite cannot hold. Use it while the backup is being
/// written: `check_rows` would then count the backup twice, as used space and as needed space.
pub(crate) fn check_row_sizes(
    source: &mut Source,
    planned: PlannedWrites<'_>,
) -> Result<Vec<Problem>, SourceError> {
    measure_with_fallback(source, planned).map(|(_, problems)| problems)
}

/// Normalizes `error`. If space ran out, measures the rows, so that the error names the same number of
/// needed bytes as a dry run would. Space runs out only in a write, and so after `source` was verified.
pub(super) fn with_needed_bytes(
    error: MigrationError,
    mut source: Source,
    planned: PlannedWrites<'_>,
) -> MigrationError {
    let needed = match error.exhausted_resource() {
        Some(_) => measure_with_fallback(&mut source, planned).map_or(0, |(needed, _)| needed),
        None => 0,
    };
    // Remove the source's temporary file of sorted rows before the free space is read for the message.
    drop(source);
    error.normalize(planned.target, needed)
}

/// Like `measure`. If the temporary file of sorted rows fails, measures again, reading through redb
/// or SQLite.
fn measure_with_fallback(
    source: &mut Source,
    planned: PlannedWrites<'_>,
) -> Result<(u64, Vec<Problem>), SourceError> {
    measure(source, planned).or_else(|error| {
        source.fall_back_to_backend(error)?;
        measure(source, planned)
    })
}

/// Returns the free bytes that the migration needs, and a problem for each row that SQLite cannot
/// hold.
pub(in crate::migration) fn measure(
    source: &Source,
    planned: PlannedWrites<'_>,
) -> Result<(u64, Vec<Problem>), SourceError> {
    let mut problems = Vec::new();
    let mut size = CopySize::default();
    source.scan(&mut |key, value| {
        problems.extend(size.add_row(planned.kind, key, value));
        Ok(())
    })?;
    let mut idempotency_bytes = 0;
    source.scan_idempotency(&mut |_, key, record| {
        // The key counts twice, because it is also in an index; 32 bytes allow for overhead. The
        // factor is 4 because pages may be half full, and the file may grow by doubling.
        idempotency_bytes += 4 * (2 * key.len() + record.len() + 32) as u64;
        Ok(())
    })?;
    let expiring = source.expiries()?.into_keys();
    let expiry_bytes: u64 = expiring.map(|key| 4 * (key.len() + 32) as u64).sum();
    let needed = backup_bytes(source, planned.backup)
        + planned.extra_bytes
        + size.bytes(planned.kind)
        + idempotency_bytes
        + expiry_bytes
        + FIXED_BYTES
        + RESERVE_BYTES;
    Ok((needed, problems))
}

/// Finds the problems that prevent replacing `path`, if copy and backup take at most `bytes`.
pub(crate) fn check_replaceable(
    path: &Path,
    bytes: u64,
    backup: BackupKind,
) -> Result<Vec<Problem>, DurableError> {
    let dir = durable::parent(path);
    let mut problems = check_directory(dir);
    problems.extend(check_movable(path, Some(backup)));
    problems.extend(check_space(dir, bytes + RESERVE_BYTES, Some(backup))?);
    Ok(problems)
}

/// Finds the problems that prevent creating, renaming and removing files in `dir`.
fn check_directory(dir: &Path) -> Vec<Problem> {
    if let Some(reason) = attributes_and_quota::of_directory(dir) {
        let path = dir.to_owned();
        return vec![Problem::Immovable { path, reason }];
    }
    match nix::unistd::access(dir, AccessFlags::W_OK | AccessFlags::X_OK) {
        Ok(()) => Vec::new(),
        Err(Errno::EROFS) => vec![Problem::ReadOnly(dir.to_owned())],
        Err(_) => vec![Problem::NotWritable(dir.to_owned())],
    }
}

/// Finds what prevents the removal of `path`, or the creation of the hard link that is its backup.
fn check_movable(path: &Path, backup: Option<BackupKind>) -> Option<Problem> {
    let path = path.to_owned();
    match attributes_and_quota::of_file(&path) {
        Some(reason) => Some(Problem::Immovable { path, reason }),
        None if backup == Some(BackupKind::Link) => check_linkable(path),
        None => None,
    }
}

/// Returns a problem if the hard link that `migration.backup = "link"` requires cannot be made.
fn check_linkable(path: PathBuf) -> Option<Problem> {
    // If the file is unreadable, the code that needs to read the file reports the error.
    let (file, identity) = identify(&path).ok()?;
    if backup::with_fingerprint(&path, &identity.fingerprint).is_some() {
        return None;
    }
    let reason = attributes_and_quota::link_error(&file, &names::temporary_backup(&path))?;
    let reason = reason.to_string();
    Some(Problem::NoLink { path, reason })
}

/// Tries to start as many threads at once as a migration needs.
fn check_threads() -> Option<Problem> {
    const AT_ONCE: usize = 4;
    threads::require(AT_ONCE).err().map(|_| Problem::NoThread)
}

fn check_space(
    dir: &Path,
    needed: u64,
    backup: Option<BackupKind>,
) -> Result<Option<Problem>, DurableError> {
    let left = writable_bytes(dir)?.filter(|(found, _)| *found < needed);
    Ok(left.map(|(found, by_quota)| Problem::Space {
        dir: dir.to_owned(),
        needed,
        found,
        by_quota,
        backup,
    }))
}

/// Bytes that can still be written in `dir`, and whether a quota sets the limit; `None` if unknown.
fn writable_bytes(dir: &Path) -> Result<Option<(u64, bool)>, DurableError> {
    let on_disk = durable::free_space(dir)?.map(|free| (free, false));
    let in_quota = attributes_and_quota::quota_left(dir).map(|left| (left, true));
    Ok(on_disk.into_iter().chain(in_quota).min())
}

fn check_inodes(dir: &Path) -> Option<Problem> {
    let found = durable::free_inodes(dir).filter(|found| *found < NEEDED_INODES);
    found.map(|found| Problem::Inodes {
        dir: dir.to_owned(),
        needed: NEEDED_INODES,
        found,
    })
}

/// The maximum size of a redb file with `rows` rows that hold `content` bytes in total. The factor
/// is 4 because pages that are filled in key order end up half full, and the file grows by
/// doubling.
pub(crate) fn max_redb_bytes(rows: u64, content: u64) -> u64 {
    /// Overhead of a row: the offsets of its key and value, and its share of the page's overhead.
    const ROW: u64 = 18;
    4 * (content + ROW * rows)
}

/// Finds a SQLite companion file, such as the `-wal` file, that must not exist beside `target`.
pub(super) fn stray_companion(target: &Path) -> Option<PathBuf> {
    names::sqlite_companions(target)
        .into_iter()
        .find(|path| durable::exists(path))
}
