//! What other people and programs do to the files while a start works on them,
//! and with links and odd names before it: no byte that they or the node put
//! there is lost at any moment.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use aspen::config::settings::{Backend, BackupKind};
use aspen::exit::Exit;
use aspen::migration::progress::{Event, Observer, Phase};
use aspen::migration::{MigrationError, Prepared};

use super::on_disk::start_watched;
use super::{R, S};
use crate::common::Silent;
use crate::common::disk::{Disk, is_root};
use crate::common::fixture::{self, Scratch, scratch};
use crate::common::killed::killed_in_transaction;
use crate::common::{contents, listing, read};

const LOG: &str = "raft-log.redb";
const KINDS: [BackupKind; 3] = [BackupKind::Auto, BackupKind::Copy, BackupKind::Link];

/// Does something once, when `chosen` says that it is time.
struct Meanwhile<F>(fn(&Event<'_>) -> bool, Mutex<Option<F>>);

impl<F: FnOnce() + Send> Observer for Meanwhile<F> {
    fn event(&self, event: &Event<'_>) {
        if self.0(event)
            && let Some(act) = self.1.lock().unwrap().take()
        {
            act();
        }
    }
    fn work(&self, _: Phase, _: u64, _: u64) {}
}

/// A start with `backend` during which `act` is done at the event that is `chosen`.
pub(super) fn start_while(
    dir: &Path,
    backend: Backend,
    kind: BackupKind,
    chosen: fn(&Event<'_>) -> bool,
    act: impl FnOnce() + Send,
) -> Result<Prepared, MigrationError> {
    let meanwhile = Meanwhile(chosen, Mutex::new(Some(act)));
    let result = start_watched(dir, backend, kind, 3, &meanwhile);
    assert!(meanwhile.1.into_inner().unwrap().is_none(), "never done");
    result
}

fn start(dir: &Path, backend: Backend) -> Result<Prepared, MigrationError> {
    start_watched(dir, backend, BackupKind::Auto, 3, &Silent)
}

/// A legacy node's data, and a newer state of the same files beside it.
fn two_states() -> (Scratch, Scratch) {
    let of = |name| fixture::one("legacy", name).unpack();
    (of("plain"), of("unclean"))
}

/// Whether some regular file in `dir` has the content with this SHA-256.
fn holds(dir: &Path, sha256: &str) -> bool {
    let mut paths = listing(dir).into_iter().map(|name| dir.join(name));
    paths.any(|path| path.symlink_metadata().unwrap().is_file() && read::sha256(&path) == sha256)
}

fn backups(dir: &Path, of: &str) -> Vec<PathBuf> {
    let prefix = format!("{of}.backup-");
    let names = listing(dir).into_iter();
    let names = names.filter(|name| name.starts_with(&prefix));
    names.map(|name| dir.join(name)).collect()
}

/// It is made beside the copy, and may be done later than that.
fn wait_for_backup(dir: &Path, of: &str) {
    let since = std::time::Instant::now();
    while backups(dir, of).is_empty() {
        assert!(since.elapsed().as_secs() < 60, "there is no backup of {of}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn counted(event: &Event<'_>) -> bool {
    matches!(event, Event::Counted(_))
}

fn verified(event: &Event<'_>) -> bool {
    matches!(event, Event::Verified)
}

fn published(event: &Event<'_>) -> bool {
    matches!(event, Event::Published(path) if path.ends_with(S))
}

fn backed_up(event: &Event<'_>) -> bool {
    matches!(event, Event::Finished(Phase::Backup))
}

/// Puts a newer file in the place of another.
#[derive(Clone, Copy, Debug, PartialEq)]
enum How {
    /// `mv newer name`.
    Rename,
    /// `cp newer name`, into the file that has the name.
    Overwrite,
}

impl How {
    fn put(self, newer: &Path, name: &Path) {
        match self {
            Self::Rename => std::fs::rename(newer, name).unwrap(),
            Self::Overwrite => std::fs::copy(newer, name).map(|_| ()).unwrap(),
        }
    }
}

#[test]
fn a_newer_file_under_the_sources_name_is_never_removed_and_the_next_start_goes_by_it() {
    let cases = [
        (
            counted as fn(&Event<'_>) -> bool,
            BackupKind::Auto,
            How::Rename,
        ),
        (backed_up, BackupKind::Auto, How::Rename),
        (backed_up, BackupKind::Copy, How::Rename),
        (backed_up, BackupKind::Copy, How::Overwrite),
        (verified, BackupKind::Auto, How::Overwrite),
        (verified, BackupKind::Link, How::Rename),
    ];
    for (n, (chosen, kind, how)) in cases.into_iter().enumerate() {
        let (dir, other) = two_states();
        let (newer, old) = (read::sha256(&other.join(R)), read::sha256(&dir.join(R)));
        // Where there was a backup already, what was overwritten is in it.
        let kept = how == How::Overwrite && kind == BackupKind::Copy || how == How::Rename && n > 0;
        let act = || {
            if kept {
                wait_for_backup(&dir, R);
            }
            how.put(&other.join(R), &dir.join(R));
        };
        let error = start_while(&dir, Backend::Sqlite, kind, chosen, act).unwrap_err();
        assert_eq!(error.exit(), Exit::Locked, "{n}: {error}");
        let reason = "state-machine.redb was replaced or changed by another program";
        assert!(error.to_string().contains(reason), "{n}: {error}");
        assert_eq!(read::sha256(&dir.join(R)), newer, "{n}");
        assert!(!dir.join(S).exists(), "{n}: {:?}", listing(&dir));
        assert!(!kept || holds(&dir, &old), "{n}: {:?}", listing(&dir));
        // As if the newer one had been there from the beginning.
        assert!(start(&dir, Backend::Sqlite).unwrap().migrated_now);
        let rows = read::sqlite_table(&dir.join(S), "state_machine_kv");
        let state = fixture::one("legacy", "unclean");
        assert_eq!(read::rows_sha256(&rows), state.state().rows_sha256);
        assert!(holds(&dir, &newer), "{n}: {:?}", listing(&dir));
    }
}

#[test]
fn a_newer_file_that_comes_after_the_commit_point_stays_and_a_person_decides() {
    let cases = [
        (BackupKind::Auto, How::Rename),
        (BackupKind::Copy, How::Rename),
        (BackupKind::Copy, How::Overwrite),
    ];
    for (kind, how) in cases {
        let (dir, other) = two_states();
        let (newer, old) = (read::sha256(&other.join(R)), read::sha256(&dir.join(R)));
        let act = || how.put(&other.join(R), &dir.join(R));
        let error = start_while(&dir, Backend::Sqlite, kind, published, act).unwrap_err();
        assert_eq!(error.exit(), Exit::Locked, "{error}");
        let refused = start(&dir, Backend::Sqlite).unwrap_err();
        assert_eq!(refused.exit(), Exit::Data, "{refused}");
        assert!(
            refused.to_string().contains("there are two state machines"),
            "{refused}"
        );
        assert_eq!(read::sha256(&dir.join(R)), newer);
        assert!(holds(&dir, &old), "{:?}", listing(&dir));
    }
}

#[test]
fn a_newer_file_is_not_replaced_by_the_copy_of_an_older_one_in_redbs_new_format() {
    let log_verified = |event: &Event<'_>| matches!(event, Event::Finished(Phase::LogVerify));
    let cases = [
        (R, verified as fn(&Event<'_>) -> bool, BackupKind::Auto),
        (R, verified, BackupKind::Copy),
        (LOG, log_verified, BackupKind::Auto),
        (LOG, log_verified, BackupKind::Copy),
    ];
    for (name, chosen, kind) in cases {
        let (dir, other) = two_states();
        let (newer, old) = (
            read::sha256(&other.join(name)),
            read::sha256(&dir.join(name)),
        );
        let act = || {
            wait_for_backup(&dir, name);
            How::Rename.put(&other.join(name), &dir.join(name));
        };
        let error = start_while(&dir, Backend::Redb, kind, chosen, act).unwrap_err();
        assert_eq!(error.exit(), Exit::Locked, "{error}");
        assert!(error.to_string().contains(name), "{error}");
        assert_eq!(read::sha256(&dir.join(name)), newer);
        assert!(holds(&dir, &old), "{:?}", listing(&dir));
        start(&dir, Backend::Redb).unwrap();
        assert!(holds(&dir, &newer), "its backup: {:?}", listing(&dir));
    }
}

#[test]
fn a_link_with_a_backups_name_is_no_backup() {
    for kind in KINDS {
        let (dir, _) = two_states();
        let old = read::sha256(&dir.join(R));
        let link = dir.join("state-machine.redb.backup-20261101-000000");
        symlink(R, &link).unwrap();
        let prepared = start_watched(&dir, Backend::Sqlite, kind, 3, &Silent).unwrap();
        let kept = prepared.record.unwrap().backup.unwrap();
        assert_ne!(kept, link);
        assert!(kept.symlink_metadata().unwrap().is_file());
        assert_eq!(read::sha256(&kept), old);
    }
}

#[test]
fn a_backup_that_is_replaced_by_a_link_is_noticed_before_the_source_goes() {
    let before = KINDS.map(|kind| (kind, backed_up as fn(&Event<'_>) -> bool));
    let after = KINDS.map(|kind| (kind, published as fn(&Event<'_>) -> bool));
    for (kind, chosen) in before.into_iter().chain(after) {
        let (dir, _) = two_states();
        let old = read::sha256(&dir.join(R));
        let replace = || {
            let backup = backups(&dir, R).remove(0);
            std::fs::remove_file(&backup).unwrap();
            symlink(dir.join(R), &backup).unwrap();
        };
        let result = start_while(&dir, Backend::Sqlite, kind, chosen, replace);
        assert!(holds(&dir, &old), "{:?}", listing(&dir));
        let prepared = result.or_else(|error| {
            assert_eq!(error.exit(), Exit::Locked, "{error}");
            assert_eq!(read::sha256(&dir.join(R)), old);
            start(&dir, Backend::Sqlite)
        });
        let kept = prepared.unwrap().record.unwrap().backup.unwrap();
        assert!(kept.symlink_metadata().unwrap().is_file());
        assert_eq!(read::sha256(&kept), old);
        assert!(!dir.join(R).exists());
    }
}

#[test]
fn a_backup_takes_no_space_unless_a_copy_is_asked_for_and_is_then_nobody_elses() {
    for kind in KINDS {
        let (dir, _) = two_states();
        let inodes = [R, LOG].map(|name| {
            let path = dir.join(name);
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
            path.metadata().unwrap().ino()
        });
        start_watched(&dir, Backend::Sqlite, kind, 3, &Silent).unwrap();
        for (name, inode) in [R, LOG].into_iter().zip(inodes) {
            let backups = backups(&dir, name);
            assert_eq!(backups.len(), 1, "{backups:?}");
            let about = backups[0].metadata().unwrap();
            assert_eq!((about.nlink(), about.mode() & 0o7777), (1, 0o600));
            // Where blocks can be shared, it is a file of its own without taking any.
            let shares = kind == BackupKind::Auto && reflinks(&dir);
            assert_eq!(about.ino() == inode, kind != BackupKind::Copy && !shares);
        }
    }
}

fn reflinks(dir: &Path) -> bool {
    let [from, to] = ["from", "to"].map(|name| std::fs::File::create(dir.join(name)).unwrap());
    let shared = aspen::fs::durable::reflink(&from, &to);
    for name in ["from", "to"] {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
    shared
}

#[test]
fn what_the_data_was_made_from_is_kept_whatever_the_clock_said_and_whatever_path_leads_there() {
    let (dir, other) = two_states();
    let old = read::sha256(&dir.join(R));
    // By a clock that begins at 1970, beside two that look newer.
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
        let prepared = start_watched(path, Backend::Sqlite, BackupKind::Auto, 1, &Silent).unwrap();
        assert_eq!(
            prepared.record.unwrap().backup,
            Some(linked.join(current.file_name().unwrap()))
        );
        assert_eq!(read::sha256(&current), old);
        assert_eq!(backups(&dir, R).len(), 2, "the other old one is gone");
    }
}

#[test]
fn a_file_of_which_a_crash_left_only_the_name_for_retiring_gets_its_own_back() {
    let retired = "state-machine.redb.aspen-retired";
    let (dir, other) = two_states();
    let (old, newer) = (read::sha256(&dir.join(R)), read::sha256(&other.join(R)));
    std::fs::rename(dir.join(R), dir.join(retired)).unwrap();
    assert!(start(&dir, Backend::Sqlite).unwrap().migrated_now);
    assert!(holds(&dir, &old) && !dir.join(retired).exists());
    // Beside another that has the name by now, it is kept.
    std::fs::copy(other.join(R), dir.join(retired)).unwrap();
    std::fs::copy(backups(&dir, R).remove(0), dir.join(R)).unwrap();
    start(&dir, Backend::Sqlite).unwrap();
    assert!(
        holds(&dir, &old) && holds(&dir, &newer),
        "{:?}",
        listing(&dir)
    );
    assert!(!dir.join(retired).exists() && !dir.join(R).exists());
}

#[test]
fn a_raft_log_that_shares_its_blocks_with_a_copy_of_the_operators_gets_its_own() {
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

/// `cp -al` makes such a copy, and so do programs that look for equal files to save space.
#[test]
fn a_database_and_its_write_ahead_log_that_are_shared_with_such_a_copy_get_their_own_blocks() {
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

/// The other name is none of Aspen's, and no reason not to serve.
#[test]
fn a_database_that_is_shared_is_used_as_it_is_where_there_is_no_room_for_another() {
    if !is_root("a disk without room for a second database") {
        return;
    }
    // Less than what a start leaves free.
    let disk = Disk::tmpfs(8 << 20);
    let (own, kept) = (disk.path().join(S), disk.path().join("kept by hand"));
    let fixture = fixture::one("golden", "ordinary-sqlite-clean");
    std::fs::copy(fixture.unpack().join(S), &own).unwrap();
    std::fs::hard_link(&own, &kept).unwrap();
    let is_told = |event: &Event<'_>| matches!(event, Event::StaysShared { .. });
    start_while(
        disk.path(),
        Backend::Sqlite,
        BackupKind::Auto,
        is_told,
        || (),
    )
    .unwrap();
    assert_eq!(listing(disk.path()), ["aspen.lock", "kept by hand", S]);
    assert_eq!(own.metadata().unwrap().nlink(), 2);
}

/// The copy by hard links would have the older database and the node's newer write-ahead log.
#[test]
fn a_database_stays_shared_where_there_is_room_for_it_and_not_for_its_write_ahead_log() {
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
    // As long as it once was: SQLite keeps the file when it begins anew.
    let file = std::fs::File::options().write(true).open(&log).unwrap();
    file.set_len(20 << 20).unwrap();
    let is_told = |event: &Event<'_>| matches!(event, Event::StaysShared { .. });
    let (backend, backup) = (Backend::Sqlite, BackupKind::Auto);
    start_while(disk.path(), backend, backup, is_told, || ()).unwrap();
    assert_eq!(own.metadata().unwrap().nlink(), 2);
}

/// Until SQLite has taken the transaction back, nobody can tell what the database was made from. A node
/// that is to use redb leaves that to others.
#[test]
fn a_database_in_which_another_program_was_killed_still_says_what_it_was_made_from() {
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
fn a_second_name_that_the_operator_gave_the_source_is_its_backup() {
    let (dir, _) = two_states();
    let (old, kept) = (
        read::sha256(&dir.join(R)),
        dir.join("state-machine.redb.backup-20261101-000000"),
    );
    std::fs::hard_link(dir.join(R), &kept).unwrap();
    let prepared = start_watched(&dir, Backend::Sqlite, BackupKind::Copy, 3, &Silent).unwrap();
    assert_eq!(prepared.record.unwrap().backup.as_ref(), Some(&kept));
    assert_eq!(backups(&dir, R).len(), 1);
    assert_eq!(
        (read::sha256(&kept), kept.metadata().unwrap().nlink()),
        (old, 1)
    );
}
