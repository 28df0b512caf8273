//! Other people and programs change the files during a start, or create links and odd names before
//! it. No data may be lost at any moment, neither theirs nor the node's.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use aspen::{
    Backend, BackupKind, Exit, MigrationError, MigrationEvent, NoObserver, Observer, Phase,
    Prepared,
};

use super::on_disk::start_watched;
use super::{R, S};
use common::disk::{Disk, is_root};
use common::fixture::{self, Scratch, scratch};
use common::killed::killed_in_transaction;
use common::{contents, listing, read};

const LOG: &str = "raft-log.redb";
const KINDS: [BackupKind; 3] = [BackupKind::Auto, BackupKind::Copy, BackupKind::Link];

/// Runs an action once, at the first event that matches a predicate.
struct ActAtEvent<F>(fn(&MigrationEvent<'_>) -> bool, Mutex<Option<F>>);

impl<F: FnOnce() + Send> Observer for ActAtEvent<F> {
    fn event(&self, event: &MigrationEvent<'_>) {
        if self.0(event)
            && let Some(act) = self.1.lock().unwrap().take()
        {
            act();
        }
    }
    fn work(&self, _: Phase, _: u64, _: u64) {}
}

/// Starts with `backend`, and calls `act` at the first event that matches `trigger`.
pub(super) fn start_while(
    dir: &Path,
    backend: Backend,
    kind: BackupKind,
    trigger: fn(&MigrationEvent<'_>) -> bool,
    act: impl FnOnce() + Send,
) -> Result<Prepared, MigrationError> {
    let observer = ActAtEvent(trigger, Mutex::new(Some(act)));
    let result = start_watched(dir, backend, kind, 3, &observer);
    assert!(observer.1.into_inner().unwrap().is_none(), "never done");
    result
}

fn start(dir: &Path, backend: Backend) -> Result<Prepared, MigrationError> {
    start_watched(dir, backend, BackupKind::Auto, 3, &NoObserver)
}

/// A legacy node's data, and a newer state of the same files beside it.
fn two_states() -> (Scratch, Scratch) {
    let of = |name| fixture::one("legacy", name).unpack();
    (of("plain"), of("unclean"))
}

/// Whether some regular file in `dir` has the content with this SHA-256.
fn has_file_with(dir: &Path, sha256: &str) -> bool {
    let mut paths = listing(dir).into_iter().map(|name| dir.join(name));
    paths.any(|path| path.symlink_metadata().unwrap().is_file() && read::sha256(&path) == sha256)
}

fn backups(dir: &Path, of: &str) -> Vec<PathBuf> {
    let prefix = format!("{of}.backup-");
    let names = listing(dir).into_iter();
    let names = names.filter(|name| name.starts_with(&prefix));
    names.map(|name| dir.join(name)).collect()
}

/// The backup is made in parallel with the copy, and may finish later.
fn wait_for_backup(dir: &Path, of: &str) {
    let since = std::time::Instant::now();
    while backups(dir, of).is_empty() {
        assert!(since.elapsed().as_secs() < 60, "there is no backup of {of}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn counted(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Counted(_))
}

fn verified(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Finished(Phase::Verify))
}

fn published(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Published(path) if path.ends_with(S))
}

fn backed_up(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Finished(Phase::Backup))
}

/// How a newer file replaces an existing one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Replacement {
    /// `mv newer name`.
    Rename,
    /// `cp newer name`: overwrites the existing file in place.
    Overwrite,
}

impl Replacement {
    fn put(self, newer: &Path, name: &Path) {
        match self {
            Self::Rename => std::fs::rename(newer, name).unwrap(),
            Self::Overwrite => std::fs::copy(newer, name).map(|_| ()).unwrap(),
        }
    }
}

#[test(slow)]
fn a_newer_file_that_replaces_the_source_is_kept_and_migrated_by_the_next_start() {
    let cases = [
        (
            counted as fn(&MigrationEvent<'_>) -> bool,
            BackupKind::Auto,
            Replacement::Rename,
        ),
        (backed_up, BackupKind::Auto, Replacement::Rename),
        (backed_up, BackupKind::Copy, Replacement::Rename),
        (backed_up, BackupKind::Copy, Replacement::Overwrite),
        (verified, BackupKind::Auto, Replacement::Overwrite),
        (verified, BackupKind::Link, Replacement::Rename),
    ];
    for (n, (trigger, kind, replacement)) in cases.into_iter().enumerate() {
        let (dir, other) = two_states();
        let (newer, old) = (read::sha256(&other.join(R)), read::sha256(&dir.join(R)));
        // If the backup was complete before the replacement, it holds the old content.
        let kept = replacement == Replacement::Overwrite && kind == BackupKind::Copy
            || replacement == Replacement::Rename && n > 0;
        let act = || {
            if kept {
                wait_for_backup(&dir, R);
            }
            replacement.put(&other.join(R), &dir.join(R));
        };
        let error = start_while(&dir, Backend::Sqlite, kind, trigger, act).unwrap_err();
        assert_eq!(error.exit(), Exit::TemporaryFailure, "{n}: {error}");
        let reason = "state-machine.redb was replaced or changed by another program";
        assert!(error.to_string().contains(reason), "{n}: {error}");
        assert_eq!(read::sha256(&dir.join(R)), newer, "{n}");
        assert!(!dir.join(S).exists(), "{n}: {:?}", listing(&dir));
        assert!(
            !kept || has_file_with(&dir, &old),
            "{n}: {:?}",
            listing(&dir)
        );
        // The next start migrates the newer file.
        assert!(start(&dir, Backend::Sqlite).unwrap().migrated_now);
        let rows = read::sqlite_table(&dir.join(S), "state_machine_kv");
        let state = fixture::one("legacy", "unclean");
        assert_eq!(read::rows_sha256(&rows), state.state().rows_sha256);
        assert!(has_file_with(&dir, &newer), "{n}: {:?}", listing(&dir));
    }
}

#[test(slow)]
fn a_newer_file_that_appears_after_the_commit_point_is_kept_and_the_next_start_refuses() {
    let cases = [
        (BackupKind::Auto, Replacement::Rename),
        (BackupKind::Copy, Replacement::Rename),
        (BackupKind::Copy, Replacement::Overwrite),
    ];
    for (kind, replacement) in cases {
        let (dir, other) = two_states();
        let (newer, old) = (read::sha256(&other.join(R)), read::sha256(&dir.join(R)));
        let act = || replacement.put(&other.join(R), &dir.join(R));
        let error = start_while(&dir, Backend::Sqlite, kind, published, act).unwrap_err();
        assert_eq!(error.exit(), Exit::TemporaryFailure, "{error}");
        let refused = start(&dir, Backend::Sqlite).unwrap_err();
        assert_eq!(refused.exit(), Exit::Data, "{refused}");
        assert!(
            refused.to_string().contains("there are two state machines"),
            "{refused}"
        );
        assert_eq!(read::sha256(&dir.join(R)), newer);
        assert!(has_file_with(&dir, &old), "{:?}", listing(&dir));
    }
}

#[test(slow)]
fn a_redb_format_upgrade_does_not_overwrite_a_newer_file_that_replaced_its_source() {
    let log_verified =
        |event: &MigrationEvent<'_>| matches!(event, MigrationEvent::Finished(Phase::LogVerify));
    let cases = [
        (
            R,
            verified as fn(&MigrationEvent<'_>) -> bool,
            BackupKind::Auto,
        ),
        (R, verified, BackupKind::Copy),
        (LOG, log_verified, BackupKind::Auto),
        (LOG, log_verified, BackupKind::Copy),
    ];
    for (name, trigger, kind) in cases {
        let (dir, other) = two_states();
        let (newer, old) = (
            read::sha256(&other.join(name)),
            read::sha256(&dir.join(name)),
        );
        let act = || {
            wait_for_backup(&dir, name);
            Replacement::Rename.put(&other.join(name), &dir.join(name));
        };
        let error = start_while(&dir, Backend::Redb, kind, trigger, act).unwrap_err();
        assert_eq!(error.exit(), Exit::TemporaryFailure, "{error}");
        assert!(error.to_string().contains(name), "{error}");
        assert_eq!(read::sha256(&dir.join(name)), newer);
        assert!(has_file_with(&dir, &old), "{:?}", listing(&dir));
        start(&dir, Backend::Redb).unwrap();
        assert!(
            has_file_with(&dir, &newer),
            "its backup: {:?}",
            listing(&dir)
        );
    }
}

#[test(slow)]
fn a_link_with_a_backups_name_is_no_backup() {
    for kind in KINDS {
        let (dir, _) = two_states();
        let old = read::sha256(&dir.join(R));
        let link = dir.join("state-machine.redb.backup-20261101-000000");
        symlink(R, &link).unwrap();
        let prepared = start_watched(&dir, Backend::Sqlite, kind, 3, &NoObserver).unwrap();
        let kept = prepared.record.unwrap().backup.unwrap();
        assert_ne!(kept, link);
        assert!(kept.symlink_metadata().unwrap().is_file());
        assert_eq!(read::sha256(&kept), old);
    }
}

#[test(slow)]
fn a_backup_that_is_replaced_by_a_symbolic_link_is_detected_before_the_source_is_retired() {
    let before = KINDS.map(|kind| (kind, backed_up as fn(&MigrationEvent<'_>) -> bool));
    let after = KINDS.map(|kind| (kind, published as fn(&MigrationEvent<'_>) -> bool));
    for (kind, trigger) in before.into_iter().chain(after) {
        let (dir, _) = two_states();
        let old = read::sha256(&dir.join(R));
        let replace = || {
            let backup = backups(&dir, R).remove(0);
            std::fs::remove_file(&backup).unwrap();
            symlink(dir.join(R), &backup).unwrap();
        };
        let result = start_while(&dir, Backend::Sqlite, kind, trigger, replace);
        assert!(has_file_with(&dir, &old), "{:?}", listing(&dir));
        let prepared = result.or_else(|error| {
            assert_eq!(error.exit(), Exit::TemporaryFailure, "{error}");
            assert_eq!(read::sha256(&dir.join(R)), old);
            start(&dir, Backend::Sqlite)
        });
        let kept = prepared.unwrap().record.unwrap().backup.unwrap();
        assert!(kept.symlink_metadata().unwrap().is_file());
        assert_eq!(read::sha256(&kept), old);
        assert!(!dir.join(R).exists());
    }
}

#[test(slow)]
fn a_backup_is_private_and_takes_no_space_unless_a_copy_is_configured() {
    for kind in KINDS {
        let (dir, _) = two_states();
        let inodes = [R, LOG].map(|name| {
            let path = dir.join(name);
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
            path.metadata().unwrap().ino()
        });
        start_watched(&dir, Backend::Sqlite, kind, 3, &NoObserver).unwrap();
        for (name, inode) in [R, LOG].into_iter().zip(inodes) {
            let backups = backups(&dir, name);
            assert_eq!(backups.len(), 1, "{backups:?}");
            let metadata = backups[0].metadata().unwrap();
            assert_eq!((metadata.nlink(), metadata.mode() & 0o7777), (1, 0o600));
            // With reflinks, the backup is a separate file that takes no space.
            let shares = kind == BackupKind::Auto && supports_reflinks(&dir);
            assert_eq!(metadata.ino() == inode, kind != BackupKind::Copy && !shares);
        }
    }
}

fn supports_reflinks(dir: &Path) -> bool {
    let [from, to] = ["from", "to"].map(|name| std::fs::File::create(dir.join(name)).unwrap());
    let shared = aspen::internal::durable::reflink(&from, &to);
    for name in ["from", "to"] {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
    shared
}

#[test]
fn the_backup_of_the_source_is_kept_despite_a_wrong_clock_or_a_linked_directory() {
    let (dir, other) = two_states();
    let old = read::sha256(&dir.join(R));
    // The source's backup got its name from a clock that was reset to 1970. Two others look newer.
    let current = dir.join("state-machine.redb.backup-19700101-000005");
    std::fs::copy(dir.join(R), &current).unwrap();
    for year in [2024, 2025] {
        let name = format!("state-machine.redb.backup-{year}0102-030405");
        std::fs::copy(other.join(R), dir.join(name)).unwrap();
    }
    let elsewhere = scratch();
    let linked = elsewhere.join("data");
    symlink(&*dir, &linked).unwrap();
    for path in [&linked, &dir.to_path_buf()] {
        let prepared =
            start_watched(path, Backend::Sqlite, BackupKind::Auto, 1, &NoObserver).unwrap();
        assert_eq!(
            prepared.record.unwrap().backup,
            Some(linked.join(current.file_name().unwrap()))
        );
        assert_eq!(read::sha256(&current), old);
        assert_eq!(backups(&dir, R).len(), 2, "the other old one is gone");
    }
}

#[test]
fn a_source_that_a_crash_left_under_its_retired_name_is_recovered() {
    let retired = "state-machine.redb.aspen-retired";
    let (dir, other) = two_states();
    let (old, newer) = (read::sha256(&dir.join(R)), read::sha256(&other.join(R)));
    std::fs::rename(dir.join(R), dir.join(retired)).unwrap();
    assert!(start(&dir, Backend::Sqlite).unwrap().migrated_now);
    assert!(has_file_with(&dir, &old) && !dir.join(retired).exists());
    // If another file has taken the original name, the retired file is kept.
    std::fs::copy(other.join(R), dir.join(retired)).unwrap();
    std::fs::copy(backups(&dir, R).remove(0), dir.join(R)).unwrap();
    start(&dir, Backend::Sqlite).unwrap();
    assert!(
        has_file_with(&dir, &old) && has_file_with(&dir, &newer),
        "{:?}",
        listing(&dir)
    );
    assert!(!dir.join(retired).exists() && !dir.join(R).exists());
}

#[test]
fn a_raft_log_with_a_hard_link_gets_its_own_inode() {
    let (dir, _) = two_states();
    start(&dir, Backend::Sqlite).unwrap();
    let (log, kept) = (dir.join(LOG), dir.join("kept by hand"));
    let before = read::sha256(&log);
    std::fs::hard_link(&log, &kept).unwrap();
    start(&dir, Backend::Sqlite).unwrap();
    assert_ne!(
        log.metadata().unwrap().ino(),
        kept.metadata().unwrap().ino()
    );
    assert_eq!(
        [read::sha256(&log), read::sha256(&kept)],
        [before.clone(), before]
    );
}

/// `cp -al` creates such hard links, and so do deduplication tools.
#[test]
fn a_database_and_its_write_ahead_log_with_hard_links_get_their_own_inodes() {
    let fixture = fixture::one("golden", "ordinary-sqlite-unclean");
    let dir = fixture.unpack();
    let beside = ["", "-wal"].map(|end| {
        let [own, kept] = [S, "kept by hand"].map(|name| dir.join(format!("{name}{end}")));
        std::fs::hard_link(&own, &kept).unwrap();
        [own, kept]
    });
    start(&dir, Backend::Sqlite).unwrap();
    for [own, kept] in &beside {
        let inode = |path: &Path| path.metadata().unwrap().ino();
        assert_ne!(inode(own), inode(kept));
        assert_eq!(read::sha256(own), read::sha256(kept));
    }
    let rows = read::sqlite_table(&dir.join(S), "state_machine_kv");
    assert_eq!(read::rows_sha256(&rows), fixture.state().rows_sha256);
}

/// The hard link does not belong to Aspen, and is no reason to refuse a start.
#[test]
fn a_hard_linked_database_is_used_as_it_is_if_there_is_no_space_for_a_copy() {
    if !is_root("a disk without room for a second database") {
        return;
    }
    // The disk is smaller than the reserve that a start leaves free.
    let disk = Disk::tmpfs(8 << 20);
    let (own, kept) = (disk.path().join(S), disk.path().join("kept by hand"));
    let fixture = fixture::one("golden", "ordinary-sqlite-clean");
    std::fs::copy(fixture.unpack().join(S), &own).unwrap();
    std::fs::hard_link(&own, &kept).unwrap();
    let stays_shared =
        |event: &MigrationEvent<'_>| matches!(event, MigrationEvent::StaysShared { .. });
    start_while(
        disk.path(),
        Backend::Sqlite,
        BackupKind::Auto,
        stays_shared,
        || (),
    )
    .unwrap();
    assert_eq!(listing(disk.path()), ["aspen.lock", "kept by hand", S]);
    assert_eq!(own.metadata().unwrap().nlink(), 2);
}

/// Otherwise the hard-linked copy would combine an old database with the node's newer write-ahead
/// log.
#[test]
fn a_database_stays_hard_linked_if_there_is_no_space_to_copy_its_write_ahead_log_too() {
    if !is_root("a disk without room for a second write-ahead log") {
        return;
    }
    let disk = Disk::tmpfs(32 << 20);
    let data = fixture::one("golden", "ordinary-sqlite-unclean").unpack();
    let [own, log] = [S.to_owned(), format!("{S}-wal")].map(|name| {
        let own = disk.path().join(&name);
        std::fs::copy(data.join(&name), &own).unwrap();
        std::fs::hard_link(&own, disk.path().join(format!("kept {name}"))).unwrap();
        own
    });
    // SQLite does not shrink the write-ahead log when it reuses it.
    let file = std::fs::File::options().write(true).open(&log).unwrap();
    file.set_len(20 << 20).unwrap();
    let stays_shared =
        |event: &MigrationEvent<'_>| matches!(event, MigrationEvent::StaysShared { .. });
    let (backend, backup) = (Backend::Sqlite, BackupKind::Auto);
    start_while(disk.path(), backend, backup, stays_shared, || ()).unwrap();
    assert_eq!(own.metadata().unwrap().nlink(), 2);
}

/// The record of the migration cannot be read until SQLite has rolled the transaction back. A node
/// that is configured for redb does not roll it back.
#[test]
fn the_migration_record_is_read_after_another_program_was_killed_in_a_transaction() {
    let (dir, _) = two_states();
    start(&dir, Backend::Sqlite).unwrap();
    let (database, backup) = (dir.join(S), backups(&dir, R).remove(0));
    killed_in_transaction(&database);
    std::fs::copy(&backup, dir.join(R)).unwrap();
    let before = contents(&dir);
    assert_eq!(start(&dir, Backend::Redb).unwrap_err().exit(), Exit::Config);
    assert_eq!(contents(&dir), before);
    let prepared = start(&dir, Backend::Sqlite).unwrap();
    assert_eq!(prepared.record.unwrap().backup, Some(backup));
    assert!(!dir.join(R).exists());
}

#[test]
fn the_operators_hard_link_to_the_source_becomes_its_backup() {
    let (dir, _) = two_states();
    let (old, kept) = (
        read::sha256(&dir.join(R)),
        dir.join("state-machine.redb.backup-20261101-000000"),
    );
    std::fs::hard_link(dir.join(R), &kept).unwrap();
    let prepared = start_watched(&dir, Backend::Sqlite, BackupKind::Copy, 3, &NoObserver).unwrap();
    assert_eq!(prepared.record.unwrap().backup.as_ref(), Some(&kept));
    assert_eq!(backups(&dir, R).len(), 1);
    assert_eq!(
        (read::sha256(&kept), kept.metadata().unwrap().nlink()),
        (old, 1)
    );
}
