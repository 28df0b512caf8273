//! Makes and finds the backup of a file that is about to be migrated.
//!
//! A backup lies beside its source, under the source's name with a time stamp. It is a reflink, a hard
//! link or a copy, as `migration.backup` and the file system allow.
//!
//! - `retention` removes old backups.
//! - `local` finds the backup that a repair would use.
//!
//! A backup has the same bytes as its source, and is durable before it is used. An identical backup that
//! exists already is reused, so repeated attempts leave one backup for each source.

pub mod local;
pub(crate) mod retention;

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime, PrimitiveDateTime};

use super::source_file::SourceFile;
use crate::datafile::reader::{Identity, identify};
use crate::migration::MigrationError;
use crate::migration::error::step::BackupError;
use crate::migration::progress::{Control, MigrationEvent, Phase};
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use aspen_base::config::values::BackupKind;
use aspen_base::fs::durable::{self, COPY_CHUNK, DurableError};
use aspen_base::fs::names;
use aspen_base::fs::same_file::ExaminedFile;
use aspen_base::os::{seccomp, throttle};

/// The time stamp in a backup's name, in UTC. It has the format of the `date +%Y%m%d-%H%M%S` with which
/// the operators' migration guide names a manual backup.
const STAMP: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]-[hour][minute][second]");

/// A backup under its final name.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The backup's path.
    pub path: PathBuf,
    /// Whether this run made it; if not, this run found an earlier backup.
    pub new: bool,
    /// The open backup, by which it is told from another file that takes its name.
    handle: Arc<ExaminedFile>,
}

impl Backup {
    /// Whether the path still names the same file that was made or found.
    #[must_use]
    pub(crate) fn is_present(&self) -> bool {
        self.handle.is_at(&self.path).unwrap_or(false)
    }

    /// Fails unless the backup [is present](Self::is_present). If the disk fails during that check,
    /// returns the disk's error.
    pub(crate) fn require_present(&self) -> Result<(), MigrationError> {
        let is_present = self.handle.is_at(&self.path);
        if !is_present.map_err(SourceError::read(&self.path))? {
            return Err(MigrationError::Replaced(self.path.clone()));
        }
        Ok(())
    }

    /// The backup's path, if that path still names the backup.
    pub(crate) fn path_if_present(&self) -> Option<&Path> {
        self.is_present().then_some(&self.path)
    }

    /// Whether the backup can be removed without loss: `original` still has its name, and the same
    /// content as the backup. If not, the backup may be the only copy of that content.
    pub(crate) fn is_redundant(&self, original: &SourceFile) -> bool {
        let is_link = self.handle.is_same(original.handle());
        original.is_at_its_path().unwrap_or(false) && (is_link || original.check_content().is_ok())
    }

    /// Removes the backup, if its path still names it.
    pub(crate) fn discard(&self) -> Result<(), DurableError> {
        if self.is_present() {
            durable::remove(&self.path)?;
            durable::fsync_parent(&self.path)?;
        }
        Ok(())
    }
}

/// Opens and identifies the redb file at `path`. `None` if the file cannot be read, is not a redb
/// file, or is a symbolic link.
pub(crate) fn identify_redb(path: &Path) -> Option<(ExaminedFile, Identity)> {
    let (file, identity) = identify(path).ok()?;
    let handle = ExaminedFile::new(file).ok()?;
    let is_redb = identity.kind == FileKind::Redb;
    (is_redb && handle.is_at(path).ok()?).then_some((handle, identity))
}

/// Finds a backup of `source` whose header matches `fingerprint`.
#[must_use]
pub(crate) fn with_fingerprint(source: &Path, fingerprint: &str) -> Option<PathBuf> {
    let mut backups = list(source).ok()?.into_iter().map(|(_, path)| path);
    backups
        .find(|path| identify_redb(path).is_some_and(|(_, found)| found.fingerprint == fingerprint))
}

/// Whether `leftover`, the temporary name for a copy of `path`, names another program's file. Such
/// a file has no backup and must be kept. It gets that name in three steps: the program renames its
/// file to `path`; a migration exchanges the names of `path` and the copy; and the migration is
/// killed before it can undo the exchange.
#[must_use]
pub(crate) fn was_displaced(path: &Path, leftover: &Path) -> bool {
    let (Some((_, old)), Some((_, current))) = (identify_redb(leftover), identify_redb(path))
    else {
        return false;
    };
    // If `path` still names a legacy file, the exchange has not happened.
    !current.is_legacy()
        && old.fingerprint != current.fingerprint
        && with_fingerprint(path, &old.fingerprint).is_none()
}

/// The time stamp in a backup's name; `None` for other files.
fn stamp_of(source: &Path, candidate: &Path) -> Option<OffsetDateTime> {
    let prefix = format!("{}{}", source.file_name()?.to_str()?, names::BACKUP_INFIX);
    let stamp = candidate.file_name()?.to_str()?.strip_prefix(&prefix)?;
    PrimitiveDateTime::parse(stamp, STAMP)
        .ok()
        .map(PrimitiveDateTime::assume_utc)
}

/// All files that are named like a backup of `source`, with their time stamps, newest first.
pub fn list(source: &Path) -> Result<Vec<(OffsetDateTime, PathBuf)>, BackupError> {
    let dir = durable::parent(source);
    let read_error = |error| BackupError::Read {
        path: dir.to_owned(),
        source: error,
    };
    let mut found = Vec::new();
    for name in durable::list(dir).map_err(read_error)? {
        let path = dir.join(name);
        if let Some(at) = stamp_of(source, &path) {
            found.push((at, path));
        }
    }
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found)
}

/// A free name for a backup made at `at`.
pub(crate) fn free_name(source: &Path, mut at: OffsetDateTime) -> PathBuf {
    loop {
        let stamp = at
            .format(STAMP)
            .unwrap_or_else(|_| at.unix_timestamp().to_string());
        let path = names::with_suffix(source, &format!("{}{stamp}", names::BACKUP_INFIX));
        if !durable::exists(&path) {
            return path;
        }
        // The name is taken. Use the next second, so that the names stay unique and sorted.
        at += Duration::SECOND;
    }
}

/// Bytes of a file on disk, holes not counted.
#[must_use]
pub fn allocated_bytes(metadata: &Metadata) -> u64 {
    (metadata.blocks() * 512).min(metadata.len())
}

/// Bytes that a new backup of `source` will take on disk. A copy counts in full: a reflink needs no
/// space, but the file system may refuse it.
#[must_use]
pub(crate) fn estimate_bytes(kind: Option<BackupKind>, source: &Path, metadata: &Metadata) -> u64 {
    match kind {
        None | Some(BackupKind::Link) => 0,
        Some(BackupKind::Auto) if can_be_linked(source, metadata) => 0,
        Some(BackupKind::Auto | BackupKind::Copy) => allocated_bytes(metadata),
    }
}

/// Predicts whether a hard link to `source` will succeed, without making one.
fn can_be_linked(source: &Path, metadata: &Metadata) -> bool {
    use nix::sys::statfs::{FsType, MSDOS_SUPER_MAGIC, statfs};
    use nix::unistd::{AccessFlags, access, geteuid};
    /// linux/magic.h
    const EXFAT_SUPER_MAGIC: FsType = FsType(0x2011_BAB0);
    let without_links = [MSDOS_SUPER_MAGIC, EXFAT_SUPER_MAGIC];
    let has_links = statfs(source).is_ok_and(|fs| !without_links.contains(&fs.filesystem_type()));
    // fs.protected_hardlinks: linking another user's file needs read and write permission.
    let own = geteuid().is_root() || geteuid().as_raw() == metadata.uid();
    has_links && (own || access(source, AccessFlags::R_OK | AccessFlags::W_OK).is_ok())
}

/// Makes the backup of `original`, or finds one that an earlier run or the operator made. An
/// existing backup counts only after a byte-by-byte comparison.
///
/// The caller sets `cancelled` when another step of the migration has failed.
///
/// # Errors
/// When the backup cannot be made, `control` says to stop, or `cancelled` is set. No partial file
/// is left then.
pub(crate) fn make(
    original: &SourceFile,
    kind: BackupKind,
    at: OffsetDateTime,
    control: &Control<'_>,
    cancelled: &AtomicBool,
) -> Result<Backup, BackupError> {
    let stopped = || control.stopped() || cancelled.load(Ordering::Relaxed);
    let length = original.handle().file().metadata();
    control.observer.work(
        Phase::Backup,
        0,
        length.map_or(0, |metadata| metadata.len()),
    );
    let result = (|| {
        if let Some(backup) = find(original, control, &stopped)? {
            return Ok(backup);
        }
        let path = free_name(original.path(), at);
        let handle = Arc::new(match kind {
            BackupKind::Link => link(original, &path)?,
            _ => copy_or_link(original, kind, &path, control, &stopped)?,
        });
        let backup = Backup {
            path,
            new: true,
            handle,
        };
        if let Err(error) = durable::fsync_parent(&backup.path) {
            let _ = backup.discard();
            return Err(error.into());
        }
        Ok(backup)
    })();
    match result {
        Ok(backup) => {
            control
                .observer
                .event(&MigrationEvent::Finished(Phase::Backup));
            Ok(backup)
        }
        Err(_) if stopped() => Err(BackupError::Stopped),
        Err(error) => Err(error),
    }
}

/// Makes `path` a hard link to the original. From now on, nothing may write to the original,
/// because a write would also change the backup.
fn link(original: &SourceFile, path: &Path) -> Result<ExaminedFile, BackupError> {
    let file = original.handle().file();
    // An operator may have copied the original into place a moment ago, so its content may not be
    // durable yet.
    durable::fsync(file, path)?;
    let handle = into_handle(path, file.try_clone())?;
    handle.link(path)?;
    Ok(handle)
}

/// Makes the backup by the first method that works: a reflink, a hard link (only with `Auto`), a
/// copy of the bytes.
fn copy_or_link(
    original: &SourceFile,
    kind: BackupKind,
    path: &Path,
    control: &Control<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<ExaminedFile, BackupError> {
    let (temporary, file) = (
        names::temporary_backup(original.path()),
        original.handle().file(),
    );
    durable::remove(&temporary)?;
    let target = durable::create_new(&temporary)?;
    if kind == BackupKind::Auto
        && !durable::reflink(file, &target)
        // If the file system or this user cannot make a hard link either, fall back to a copy.
        && let Ok(linked) = link(original, path)
    {
        // If the removal fails, the next start removes the file.
        let _ = durable::remove(&temporary);
        return Ok(linked);
    }
    let metadata = file.metadata().ok();
    if let Some(metadata) = &metadata {
        // If root converts a node's data, the backup must belong to the node's user, too.
        let _ = seccomp::fchown(&target, metadata.uid(), metadata.gid());
    }
    let (mut done, total) = (0, metadata.map_or(0, |metadata| metadata.len()));
    let made = durable::copy(file, &target, &temporary, &mut |bytes| {
        throttle::rest();
        done += bytes;
        control.observer.work(Phase::Backup, done, total);
        if stopped() {
            Err(io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    })
    .and_then(|_| durable::fsync(&target, &temporary))
    .and_then(|()| durable::rename_new(&temporary, path));
    if made.is_err() {
        durable::remove(&temporary)?;
    }
    made?;
    into_handle(path, Ok(target))
}

fn into_handle(path: &Path, file: io::Result<File>) -> Result<ExaminedFile, BackupError> {
    let handle = file.and_then(ExaminedFile::new);
    handle.map_err(|source| BackupError::Read {
        path: path.to_owned(),
        source,
    })
}

/// Finds a backup with the same content as `original`, byte for byte, and makes it durable.
///
/// # Errors
/// When the directory cannot be read, the backup cannot be made durable, or `stopped` says so.
pub(crate) fn find(
    original: &SourceFile,
    control: &Control<'_>,
    stopped: &dyn Fn() -> bool,
) -> Result<Option<Backup>, BackupError> {
    for (_, path) in list(original.path())? {
        let Some((handle, identity)) = identify_redb(&path) else {
            continue;
        };
        if identity.fingerprint != original.fingerprint() {
            continue;
        }
        let same = same_bytes(original.handle(), &handle, control, stopped);
        if stopped() {
            return Err(BackupError::Stopped);
        }
        // An unreadable file does not count as a backup.
        if same.unwrap_or(false) {
            // A manual copy and its directory entry may not be durable yet.
            durable::fsync(handle.file(), &path)?;
            durable::fsync_parent(&path)?;
            let (new, handle) = (false, Arc::new(handle));
            return Ok(Some(Backup { path, new, handle }));
        }
    }
    Ok(None)
}

fn same_bytes(
    a: &ExaminedFile,
    b: &ExaminedFile,
    control: &Control<'_>,
    stopped: &dyn Fn() -> bool,
) -> io::Result<bool> {
    if a.is_same(b) {
        // Both names lead to one file. A hard link is a valid backup, because it keeps the file
        // when the source is removed. A bind mount (the link count is 1) is not.
        return Ok(a.link_count()? > 1);
    }
    let (a, b) = (a.file(), b.file());
    let length = a.metadata()?.len();
    if length != b.metadata()?.len() {
        return Ok(false);
    }
    let step = usize::try_from(COPY_CHUNK / 8).map_err(io::Error::other)?;
    let (mut left, mut right) = (vec![0; step], vec![0; step]);
    let mut at = 0;
    while at < length {
        if stopped() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let len = usize::try_from((length - at).min(step as u64)).map_err(io::Error::other)?;
        a.read_exact_at(&mut left[..len], at)?;
        b.read_exact_at(&mut right[..len], at)?;
        if left[..len] != right[..len] {
            return Ok(false);
        }
        at += len as u64;
        control.observer.work(Phase::Backup, at, length);
    }
    Ok(true)
}

/// The backup name that `source` is renamed to when it has no other backup. An earlier start may
/// have recorded a name and been killed before the rename: then that name is used. Otherwise a free
/// name is chosen.
pub(crate) fn name_for(source: &Path, recorded: Option<&Path>, at: OffsetDateTime) -> PathBuf {
    let recorded = recorded.filter(|path| {
        stamp_of(source, path).is_some()
            && path.parent() == source.parent()
            && !durable::exists(path)
    });
    recorded.map_or_else(|| free_name(source, at), Path::to_owned)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, chown};

    use super::*;
    use common::unprivileged;
    use time::macros::datetime;

    #[test]
    fn two_backups_in_one_second_get_two_names() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("state-machine.redb");
        let at = datetime!(2026-12-31 23:59:59 UTC);
        let first = free_name(&source, at);
        std::fs::write(&first, "").unwrap();
        assert!(first.ends_with("state-machine.redb.backup-20261231-235959"));
        assert!(free_name(&source, at).ends_with("state-machine.redb.backup-20270101-000000"));
    }

    #[test]
    fn a_recorded_name_is_used_only_beside_its_source() {
        let (source, at) = ("/none/state-machine.redb", datetime!(2026-01-01 0:00 UTC));
        let beside = Path::new("/none/state-machine.redb.backup-20250101-000000");
        assert_eq!(name_for(source.as_ref(), Some(beside), at), beside);
        let elsewhere = Path::new("/state-machine.redb.backup-20250101-000000");
        assert_ne!(name_for(source.as_ref(), Some(elsewhere), at), elsewhere);
    }

    #[test]
    fn only_a_backup_by_copy_needs_space_where_a_link_can_be_made() {
        let source = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&source, [1; 8192]).unwrap();
        let metadata = source.path().metadata().unwrap();
        let needed = |kind| estimate_bytes(Some(kind), source.path(), &metadata);
        assert_eq!(needed(BackupKind::Auto), 0);
        assert_eq!(needed(BackupKind::Copy), allocated_bytes(&metadata));
    }

    #[test]
    fn the_backup_of_another_users_file_needs_space_unless_this_user_may_read_and_write_it() {
        const USER: u32 = 4242;
        let source = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&source, [1; 8192]).unwrap();
        let needed = |mode| {
            std::fs::set_permissions(&source, Permissions::from_mode(mode)).unwrap();
            let about = source.path().metadata().unwrap();
            let estimate = || estimate_bytes(Some(BackupKind::Auto), source.path(), &about);
            unprivileged(USER, estimate).map(|bytes| (bytes, allocated_bytes(&about)))
        };
        for (mode, is_linked) in [(0o644, false), (0o622, false), (0o666, true)] {
            let Some((bytes, of_copy)) = needed(mode) else {
                return;
            };
            assert_eq!(bytes, if is_linked { 0 } else { of_copy }, "{mode:o}");
        }
        // Its owner may link it whatever its mode is.
        chown(&source, Some(USER), None).unwrap();
        assert_eq!(needed(0o400).unwrap().0, 0);
    }

    #[test]
    fn nothing_was_displaced_while_the_legacy_file_has_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let [path, leftover] = ["source.redb", "leftover"].map(|name| dir.path().join(name));
        drop(redb2::Database::create(&path).unwrap());
        drop(redb::Database::create(&leftover).unwrap());
        assert!(!was_displaced(&path, &leftover));
        assert!(was_displaced(&leftover, &path));
    }
}
