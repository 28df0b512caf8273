#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::error::Error as _;
use std::os::unix::fs::symlink;
use std::time::{Duration, UNIX_EPOCH};

use nix::unistd::{Gid, Uid};

use super::*;
use common::unprivileged;

mod shapes;

pub(crate) fn migrated() -> Migrated {
    Migrated {
        from: Backend::Redb,
        to: Backend::Sqlite,
        at: "2026-11-22T18:37:34Z".into(),
        fingerprint: "v2:12:0011".into(),
        keys: 1234,
        last_applied: Some(1300),
        backup: "/srv/state-machine.redb.backup-20261122-183734".into(),
        version: "0.1.0".into(),
    }
}

/// The table as it is written anew.
pub(super) const TABLE: &str = r#"# Written by aspen-node after it migrated this node's data.
[cluster.migrated]
from = "redb"
to = "sqlite"
at = "2026-11-22T18:37:34Z"
fingerprint = "v2:12:0011"
keys = 1234
last_applied = 1300
backup = "/srv/state-machine.redb.backup-20261122-183734"
version = "0.1.0"
"#;

const CONFIG: &str = "# Ours\n[cluster]\nstorage_backend = \"redb\" # legacy\n";

/// A directory with the file in it.
fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn expected() -> String {
    format!("# Ours\n\n{TABLE}\n[cluster]\nstorage_backend = \"sqlite\" # legacy\n")
}

fn failure(path: &Path) -> RewriteError {
    record_migration(path, &migrated()).unwrap_err()
}

#[test]
fn a_migration_is_written_once_and_then_nothing_is_touched() {
    let (dir, path) = file(CONFIG);
    assert_eq!(
        record_migration(&path, &migrated()).unwrap(),
        RewriteOutcome::Written
    );
    assert_eq!(std::fs::read_to_string(&path).unwrap(), expected());

    let long_ago = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    let before = path.metadata().unwrap();
    assert_eq!(
        record_migration(&path, &migrated()).unwrap(),
        RewriteOutcome::Unchanged
    );
    let after = path.metadata().unwrap();
    assert_eq!((before.dev(), before.ino()), (after.dev(), after.ino()));
    assert_eq!(after.modified().unwrap(), long_ago);
    assert_eq!(names(dir.path()), ["config.toml"]);
}

#[test]
fn mode_and_owner_are_kept() {
    let (_dir, path) = file(CONFIG);
    // Only root can give a file away; anyone else checks that it stays their own.
    if Uid::effective().is_root() {
        nix::unistd::chown(
            &path,
            Some(Uid::from_raw(12345)),
            Some(Gid::from_raw(54321)),
        )
        .unwrap();
    }
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
    let before = path.metadata().unwrap();
    record_migration(&path, &migrated()).unwrap();
    let after = path.metadata().unwrap();
    assert_ne!(before.ino(), after.ino());
    assert_eq!(
        (before.mode(), before.uid(), before.gid()),
        (after.mode(), after.uid(), after.gid())
    );
}

const USER: u32 = 4242;

fn set_mode_and_owner(path: &Path, mode: u32, user: u32) {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
    // Without root these tests end before this would matter.
    let _ = nix::unistd::chown(path, Some(Uid::from_raw(user)), None);
}

/// Whether the system denied the permission to write or replace the file.
fn is_denied(error: &RewriteError) -> bool {
    let reason = match &error.failure {
        RewriteFailure::Write { source, .. } => source,
        RewriteFailure::Replace { source, .. } => source.io(),
        _ => return false,
    };
    reason.kind() == io::ErrorKind::PermissionDenied
}

#[test]
fn a_file_whose_owner_a_new_file_cannot_get_is_rewritten_itself() {
    let (dir, path) = file(CONFIG);
    set_mode_and_owner(dir.path(), 0o755, USER);
    set_mode_and_owner(&path, 0o666, 0);
    if unprivileged(USER, || record_migration(&path, &migrated()).unwrap()).is_none() {
        return;
    }
    assert_eq!(std::fs::read_to_string(&path).unwrap(), expected());
    let after = path.metadata().unwrap();
    assert_eq!((after.uid(), after.mode() & 0o7777), (0, 0o666));
    assert_eq!(names(dir.path()), ["config.toml"]);
}

#[test]
fn a_rewrite_of_the_file_itself_is_finished_after_a_kill() {
    for has_stand_in in [false, true] {
        let (dir, path) = file(CONFIG);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        let original = dir.path().join(".config.toml.original.aspen-tmp");
        std::fs::hard_link(&path, &original).unwrap();
        if has_stand_in {
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, expected()).unwrap();
            std::fs::write(&original, "torn".repeat(1000)).unwrap();
        }
        record_migration(&path, &migrated()).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected());
        assert_eq!(path.metadata().unwrap().mode() & 0o7777, 0o640);
        assert_eq!(names(dir.path()), ["config.toml"]);
    }
}

#[test]
fn a_link_that_is_planted_as_the_original_is_not_written_to() {
    let (dir, path) = file(CONFIG);
    let (_other_dir, other) = file("of somebody else");
    std::fs::hard_link(&other, dir.path().join(".config.toml.original.aspen-tmp")).unwrap();
    record_migration(&path, &migrated()).unwrap();
    assert_eq!(std::fs::read_to_string(&other).unwrap(), "of somebody else");
    assert_eq!(names(dir.path()), ["config.toml"]);
}

#[test]
fn a_file_or_directory_that_may_not_be_written_to_stays_as_it_was() {
    // The first is what a packaged file that belongs to root looks like to a service.
    for (dir_user, mode, file_user) in [(USER, 0o644, 0), (0, 0o600, USER)] {
        let (dir, path) = file(CONFIG);
        set_mode_and_owner(dir.path(), 0o755, dir_user);
        set_mode_and_owner(&path, mode, file_user);
        let Some(error) = unprivileged(USER, || failure(&path)) else {
            return;
        };
        match error.failure {
            RewriteFailure::Write { .. } => assert_eq!(file_user, 0),
            RewriteFailure::Replace { .. } => assert_eq!(dir_user, 0),
            _ => panic!("{error:?}"),
        }
        assert!(is_denied(&error), "{error:?}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), CONFIG);
        assert_eq!(names(dir.path()), ["config.toml"]);
    }
}

#[test]
fn a_service_rewrites_its_own_file_without_any_privilege() {
    let (dir, path) = file(CONFIG);
    set_mode_and_owner(dir.path(), 0o755, USER);
    set_mode_and_owner(&path, 0o640, USER);
    if let Some(outcome) = unprivileged(USER, || record_migration(&path, &migrated()).unwrap()) {
        assert_eq!(outcome, RewriteOutcome::Written);
        let after = path.metadata().unwrap();
        assert_eq!((after.uid(), after.mode() & 0o7777), (USER, 0o640));
    }
}

/// An access list: the owner reads and writes, one more user and the group read.
fn access_list() -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] = [
        (1, 6, u32::MAX),
        (2, 4, 4242),
        (4, 4, u32::MAX),
        (16, 4, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

#[test]
fn an_access_list_is_kept_and_none_is_inherited() {
    let (_dir, path) = file(CONFIG);
    if xattr::set(&path, ACCESS_LIST, &access_list()).is_err() {
        eprintln!("not tested: this file system has no access lists");
        return;
    }
    let mode = path.metadata().unwrap().mode();
    record_migration(&path, &migrated()).unwrap();
    assert_eq!(xattr::get(&path, ACCESS_LIST).unwrap(), Some(access_list()));
    assert_eq!(path.metadata().unwrap().mode(), mode);

    let (dir, path) = file(CONFIG);
    let mode = path.metadata().unwrap().mode();
    xattr::set(dir.path(), "system.posix_acl_default", &access_list()).unwrap();
    record_migration(&path, &migrated()).unwrap();
    assert_eq!(xattr::get(&path, ACCESS_LIST).unwrap(), None);
    assert_eq!(path.metadata().unwrap().mode(), mode);
}

#[test]
fn a_symbolic_link_stays_and_the_file_that_it_names_is_rewritten() {
    let (dir, path) = file(CONFIG);
    let elsewhere = tempfile::tempdir().unwrap();
    let link = elsewhere.path().join("node.toml");
    symlink(&path, elsewhere.path().join("middle")).unwrap();
    symlink("middle", &link).unwrap();
    record_migration(&link, &migrated()).unwrap();
    assert_eq!(std::fs::read_link(&link).unwrap(), Path::new("middle"));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), expected());
    assert_eq!(names(dir.path()), ["config.toml"]);
    assert_eq!(names(elsewhere.path()), ["middle", "node.toml"]);
}

#[test]
fn leftovers_of_a_killed_run_are_removed_even_if_nothing_else_changes() {
    let (dir, path) = file(CONFIG);
    let leftover = dir.path().join(".config.toml.aspen-tmp");
    std::fs::write(&leftover, "half a fi").unwrap();
    record_migration(&path, &migrated()).unwrap();
    assert_eq!(names(dir.path()), ["config.toml"]);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), expected());

    std::fs::write(&leftover, "half a fi").unwrap();
    assert_eq!(
        record_migration(&path, &migrated()).unwrap(),
        RewriteOutcome::Unchanged
    );
    assert_eq!(names(dir.path()), ["config.toml"]);
}

#[test]
fn a_link_planted_at_the_temporary_name_is_not_written_through() {
    let (dir, path) = file(CONFIG);
    let victim = dir.path().join("victim");
    std::fs::write(&victim, "precious").unwrap();
    symlink(&victim, dir.path().join(".config.toml.aspen-tmp")).unwrap();
    record_migration(&path, &migrated()).unwrap();
    assert_eq!(std::fs::read_to_string(&victim).unwrap(), "precious");
    assert_eq!(names(dir.path()), ["config.toml", "victim"]);
}

#[test]
fn a_failure_says_what_to_write_by_hand() {
    let error = failure(Path::new("/nowhere/config.toml"));
    assert!(matches!(error.failure, RewriteFailure::Find { .. }));
    assert_eq!(
        error.to_string(),
        "/nowhere/config.toml does not record the migration"
    );
    assert_eq!(error.by_hand, "storage_backend = \"sqlite\"");
    assert_eq!(
        error.source().unwrap().to_string(),
        "cannot find /nowhere/config.toml"
    );
}

#[test]
fn a_file_from_windows_is_rewritten_as_utf8_and_keeps_its_text() {
    for saved in crate::input::encoding::as_windows_saves(&format!("# é\n{CONFIG}")) {
        let (_dir, path) = file("");
        std::fs::write(&path, saved).unwrap();
        assert!(names_other_backend(&path, Backend::Sqlite));
        record_migration(&path, &migrated()).unwrap();
        let expected = format!("\u{feff}# é\n{}", expected());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
    }
}

#[test]
fn a_read_only_file_is_respected_unless_nothing_has_to_change() {
    let (dir, path) = file(CONFIG);
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o444)).unwrap();
    let error = failure(&path);
    assert!(matches!(
        error.failure,
        RewriteFailure::ReadOnly { mode: 0o444, .. }
    ));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), CONFIG);
    assert_eq!(names(dir.path()), ["config.toml"]);

    let (_dir, path) = file(&expected());
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o444)).unwrap();
    assert_eq!(
        record_migration(&path, &migrated()).unwrap(),
        RewriteOutcome::Unchanged
    );
}

#[test]
fn a_file_that_cannot_be_replaced_stays_as_it_was() {
    let (dir, path) = file(CONFIG);
    std::fs::create_dir(dir.path().join(".config.toml.aspen-tmp")).unwrap();
    let error = failure(&path);
    assert!(
        matches!(error.failure, RewriteFailure::Replace { .. }),
        "{:?}",
        error.failure
    );
    assert!(!is_denied(&error), "{error:?}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), CONFIG);
}

#[test]
fn an_invalid_configuration_is_not_changed() {
    let (_dir, path) = file("[cluster\n");
    let error = failure(&path);
    assert!(matches!(
        error.failure,
        RewriteFailure::Parse { line: 1, .. }
    ));

    let large = "#".repeat(usize::try_from(MAX_FILE).unwrap() + 1);
    let (_dir, path) = file(&large);
    assert!(matches!(
        failure(&path).failure,
        RewriteFailure::Read { .. }
    ));

    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(
        failure(dir.path()).failure,
        RewriteFailure::Read { .. }
    ));
}
