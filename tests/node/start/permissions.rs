//! Owners and modes of the files that a node creates, and its errors when it lacks a permission.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::Path;
use std::process::Command;

use common::disk::{Disk, is_root};
use common::fixture::{self, scratch};
use common::node::{Ended, Launch, node_on};
use common::paths::migrate_program;
use common::scenario::{Scenario, ScenarioCopy};
use common::seed::one_of;
use common::{TIMEOUT, contents, convert, finished, listing};

/// The user `nobody`. The node runs as this user if the test runs as root.
const USER: u32 = 65_534;

fn plain() -> Scenario {
    Scenario::new("legacy", "plain", "sqlite")
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Runs the node as [`USER`] if the test runs as root, because permissions do not restrict root.
pub(crate) fn as_user(launch: Launch) -> Launch {
    if !nix::unistd::geteuid().is_root() {
        return launch;
    }
    let user = [format!("--reuid={USER}"), format!("--regid={USER}")];
    launch.wrapped_in(&["setpriv", &user[0], &user[1], "--clear-groups"])
}

/// Gives everything in `root` to that user.
pub(crate) fn give_to_user(root: &Path) {
    give(root, USER);
}

fn give(root: &Path, user: u32) {
    if nix::unistd::geteuid().is_root() {
        for entry in std::fs::read_dir(root).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => give(&path, user),
                false => chown(&path, Some(user), Some(user)).unwrap(),
            }
        }
        chown(root, Some(user), Some(user)).unwrap();
    }
    set_mode(root, 0o755);
}

/// The thread limit counts all processes of a user, so each start gets its own user. Regression:
/// the node waited for a thread that had failed to start, while `/livez` stayed healthy.
#[test(slow)]
fn a_node_and_the_tool_report_a_thread_limit_that_is_too_low_and_exit() {
    if !is_root("threads of a user") {
        return;
    }
    let scenario = plain();
    let (mut served, mut refused) = (0, 0);
    for (user, threads) in (61_000..).zip([1, 2, 4, 6, 8, 10, 12, 16, 40]) {
        let copy = scenario.copy();
        give(copy.data().parent().unwrap(), user);
        let ids = [format!("--reuid={user}"), format!("--regid={user}")];
        let limit = format!("--nproc={threads}");
        // The user may have no access to the build directory. `setpriv` comes last, because it still
        // has root's capabilities when it executes the program.
        let few = [
            "prlimit",
            &limit,
            "setpriv",
            &ids[0],
            &ids[1],
            "--clear-groups",
        ];
        let mut node = copy.launch().wrapped_in(&few).start();
        if node.wait_for_notification("READY=1") {
            node.stop().with(0);
            served += 1;
        } else {
            let text = node.end().with(74).log;
            assert!(text.contains("ulimit -u"), "{threads}: {text}");
            refused += 1;
        }
        let dir = fixture::one("legacy", "plain").unpack();
        give(dir.parent().unwrap(), user);
        let mut tool = std::process::Command::new("timeout");
        tool.args([TIMEOUT, few[0]])
            .args(&few[1..])
            .arg(migrate_program());
        tool.arg("--source").arg(dir.join("state-machine.redb"));
        tool.arg("--target").arg(dir.join("target.db"));
        let run = finished(&tool.arg("--full-verify").output().unwrap());
        let text = run.code == 74 && run.err.contains("ulimit -u");
        assert!(run.code == 0 || text, "{threads}: {run:?}");
    }
    assert!(
        served > 0 && refused > 0,
        "{served} served, {refused} did not"
    );
}

fn refused(launch: Launch, code: i32) -> Ended {
    let mut node = launch.start();
    assert!(!node.wait_for_notification("READY=1"));
    node.end().with(code)
}

#[test(slow)]
fn a_data_directory_and_its_parents_are_made_for_owner_and_group_whatever_the_umask() {
    for (umask, wanted) in [("0", 0o750), ("022", 0o750), ("077", 0o700)] {
        for backend in one_of(["sqlite", "redb"]) {
            let root = scratch();
            let dir = root.join("var/lib/node-1");
            let shell = format!("umask {umask}; exec \"$0\" \"$@\"");
            let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend);
            let launch = launch.wrapped_in(&["sh", "-c", &shell]);
            launch.start().ready_then_stop();
            for made in ["var", "var/lib", "var/lib/node-1"] {
                assert_eq!(mode(&root.join(made)), wanted, "{made} with umask {umask}");
            }
            for name in listing(&dir) {
                assert_eq!(mode(&dir.join(&name)), 0o600, "{name} with umask {umask}");
            }
        }
    }
}

/// Legacy nodes left their files world-readable. After `aspen-migrate` has copied the source, a
/// rename makes it the backup, which holds the same values.
#[test]
fn a_source_that_everybody_could_read_becomes_a_backup_that_only_its_owner_can() {
    let scenario = plain();
    let copy = scenario.copy();
    let source = copy.data().join("state-machine.redb");
    set_mode(&source, 0o644);
    let target = copy.data().join("state-machine.db");
    assert_eq!(convert(&source, &target, &[]).code, 0);
    copy.complete();
    let kept = listing(&copy.data());
    let backup = |name: &&String| name.starts_with("state-machine.redb.backup-");
    let kept = kept.iter().find(backup).unwrap();
    assert_eq!(mode(&copy.data().join(kept)), 0o600);
}

/// Starts a node as the user, on a data directory in `launch_mode`, and expects a refusal. Returns
/// the log, and whether the directory is unchanged.
fn start_denied(prepare: impl FnOnce(&ScenarioCopy<'_>), launch_mode: u32) -> (String, bool) {
    let scenario = plain();
    let copy = scenario.copy();
    prepare(&copy);
    give_to_user(&copy.root);
    set_mode(&copy.data(), launch_mode);
    let before = contents(&copy.data());
    let ended = refused(as_user(copy.launch()), 77);
    set_mode(&copy.data(), 0o750);
    let untouched = contents(&copy.data()) == before;
    (ended.log, untouched)
}

#[test(slow)]
fn a_directory_that_may_not_be_written_to_is_named_and_left_as_it_is() {
    let (log, untouched) = start_denied(|_| {}, 0o555);
    assert!(untouched && log.contains("cannot lock "), "{log}");
    let text = "/data/aspen.lock; check that this user may write to its directory";
    assert!(log.contains(text), "{log}");

    let locked =
        |copy: &ScenarioCopy<'_>| std::fs::write(copy.data().join("aspen.lock"), "").unwrap();
    let (log, untouched) = start_denied(locked, 0o555);
    assert!(untouched && log.contains("may not write to "), "{log}");

    let migrated = |copy: &ScenarioCopy<'_>| drop(copy.complete());
    let (log, untouched) = start_denied(migrated, 0o555);
    assert!(
        untouched && log.contains("Failed to open SQLite database"),
        "{log}"
    );
    assert!(
        log.contains("this user may read and write it and its directory"),
        "{log}"
    );
}

#[test(slow)]
fn a_file_that_may_not_be_read_is_named_and_left_as_it_is() {
    let unreadable = |copy: &ScenarioCopy<'_>| set_mode(&copy.data().join("state-machine.redb"), 0);
    let name = "/data/state-machine.redb";
    // Only the file names are compared, because the mode may keep the test from reading the file.
    let scenario = plain();
    let copy = scenario.copy();
    give_to_user(&copy.root);
    unreadable(&copy);
    let log = refused(as_user(copy.launch()), 77).log;
    assert!(log.contains("cannot read ") && log.contains(name), "{log}");
    assert_eq!(
        listing(&copy.data()),
        ["aspen.lock", "raft-log.redb", "state-machine.redb"]
    );

    let copy = scenario.copy();
    copy.complete();
    give_to_user(&copy.root);
    set_mode(&copy.data().join("state-machine.db"), 0o400);
    let log = refused(as_user(copy.launch()), 77).log;
    assert!(log.contains("Failed to open SQLite database"), "{log}");
    assert!(log.contains("this user may read and write it"), "{log}");
}

#[test]
fn a_directory_of_another_user_is_refused() {
    if !is_root("another user's directory") {
        return;
    }
    let scenario = plain();
    let copy = scenario.copy();
    give_to_user(&copy.root);
    chown(copy.data(), Some(0), Some(0)).unwrap();
    set_mode(&copy.data(), 0o700);
    let before = contents(&copy.data());
    let log = refused(as_user(copy.launch()), 77).log;
    assert!(log.contains("Permission denied"), "{log}");
    assert_eq!(contents(&copy.data()), before);
}

#[test(slow)]
fn a_file_system_that_is_read_only_is_named_and_left_as_it_is() {
    if !is_root("a read-only file system") {
        return;
    }
    let scenario = plain();
    for migrated in [false, true] {
        let disk = Disk::tmpfs(64 << 20);
        let copy = scenario.copy_to(disk.path());
        if migrated {
            copy.complete();
        }
        disk.make_read_only();
        let before = contents(&copy.data());
        let log = refused(copy.launch(), 74).log;
        assert!(log.contains("Read-only file system"), "{log}");
        assert!(log.contains(&copy.data().display().to_string()), "{log}");
        assert_eq!(contents(&copy.data()), before);
    }
}

#[test]
fn files_that_root_creates_in_the_directory_of_a_user_belong_to_that_user() {
    if !is_root("a node as root and then as another user") {
        return;
    }
    let home = scratch();
    give_to_user(&home);
    // One directory exists. Root's node creates the other one, with its parent.
    std::fs::create_dir(home.join("there")).unwrap();
    give_to_user(&home.join("there"));
    for dir in ["there", "made/node-1"] {
        for backend in one_of(["sqlite", "redb", "memory"]) {
            let dir = home.join(dir).join(backend);
            let launch = || node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend);
            // Killed, it leaves all of its files.
            let mut node = launch().start();
            node.ready();
            node.signal(nix::sys::signal::Signal::SIGKILL);
            node.end().killed();
            for name in listing(&dir) {
                let meta = dir.join(&name).metadata().unwrap();
                assert_eq!((meta.uid(), meta.gid()), (USER, USER), "{name}");
            }
            as_user(launch()).start().ready_then_stop();
        }
    }
}

/// SQLite's own limit is 512 bytes.
#[test]
fn a_data_directory_may_have_as_long_a_path_as_the_system_allows() {
    let root = scratch();
    let mut dir = root.to_path_buf();
    while dir.as_os_str().len() < 3_000 {
        dir.push("d".repeat(200));
    }
    let scenario = plain();
    let copy = scenario.copy();
    std::fs::create_dir_all(&dir).unwrap();
    for name in listing(&copy.data()) {
        std::fs::copy(copy.data().join(&name), dir.join(&name)).unwrap();
    }
    node_on(&dir).start().ready_then_stop();
    let (source, target) = (dir.join("state-machine.db"), dir.join("other.redb"));
    assert_eq!(convert(&source, &target, &["--full-verify"]).code, 0);
}

#[test]
fn the_node_user_can_use_data_that_root_migrated_by_the_guide() {
    if !is_root("the tool as root and the node as another user") {
        return;
    }
    let scenario = plain();
    let copy = scenario.copy();
    give_to_user(&copy.root);
    let dir = copy.data();
    let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
    let run = convert(&source, &target, &["--verify"]);
    assert_eq!(run.code, 0, "{run:?}");
    as_user(copy.launch()).start().ready_then_stop();
    for name in listing(&dir) {
        let meta = dir.join(&name).metadata().unwrap();
        assert_eq!((meta.uid(), meta.gid()), (USER, USER), "{name}");
    }
    let config = copy.config().metadata().unwrap();
    assert_eq!((config.uid(), config.gid()), (USER, USER));
    let outcome = copy.outcome();
    assert_eq!(
        outcome.rows_sha256.as_ref(),
        Some(&scenario.state.rows_sha256)
    );
    assert!(outcome.record.is_some());
}

#[test(slow)]
fn every_start_warns_of_a_read_only_configuration_until_the_migration_is_recorded_in_it() {
    let scenario = plain();
    let expected = scenario.copy().complete();
    let copy = scenario.copy();
    let before = std::fs::read(copy.config()).unwrap();
    set_mode(&copy.config(), 0o444);
    for _ in 0..3 {
        let log = copy.launch().start().ready_then_stop().log;
        assert!(
            log.contains(" WARN ") && log.contains("is read-only (mode 0444)"),
            "{log}"
        );
        assert!(log.contains("storage_backend = \"sqlite\""), "{log}");
        assert_eq!(std::fs::read(copy.config()).unwrap(), before);
    }
    set_mode(&copy.config(), 0o640);
    let log = copy.launch().start().ready_then_stop().log;
    assert!(
        log.contains("now says storage_backend = \"sqlite\""),
        "{log}"
    );
    assert_eq!(copy.outcome(), expected);
    assert_eq!(mode(&copy.config()), 0o640);
}

#[test]
fn a_node_warns_and_runs_if_it_cannot_write_to_the_directory_of_its_configuration() {
    let scenario = plain();
    let copy = scenario.copy();
    give_to_user(&copy.data());
    set_mode(&copy.root, 0o755);
    // The usual package: /etc/aspen belongs to root.
    let etc = copy.root.join("etc");
    set_mode(&etc, 0o555);
    let ended = as_user(copy.launch()).start().ready_then_stop();
    set_mode(&etc, 0o755);
    assert!(
        ended.log.contains("does not record the migration: cannot"),
        "{ended:?}"
    );
    assert_eq!(copy.outcome().record.unwrap()["keys"], scenario.state.rows);
}

#[test(slow)]
fn a_data_directory_may_be_a_symbolic_link() {
    let scenario = plain();
    let copy = scenario.copy();
    let elsewhere = copy.root.join("elsewhere");
    std::fs::rename(copy.data(), &elsewhere).unwrap();
    symlink(&elsewhere, copy.data()).unwrap();
    assert_eq!(copy.complete(), scenario.copy().complete());
    assert!(copy.data().is_symlink());
    assert!(elsewhere.join("state-machine.db").exists());
}

/// Asserts that a node refuses the state machine `name` that `create` makes as no regular file.
fn assert_irregular(name: &str, create: impl FnOnce(&Path)) {
    let scenario = plain();
    let copy = scenario.copy();
    let path = copy.data().join(name);
    // Only one of the two is there.
    let _ = std::fs::remove_file(&path);
    create(&path);
    let before = listing(&copy.data());
    let log = refused(copy.launch(), 78).log;
    let after = listing(&copy.data())
        .into_iter()
        .filter(|name| name != "aspen.lock");
    assert_eq!(after.collect::<Vec<_>>(), before);
    assert!(
        log.contains(name) && log.contains("is not a regular file"),
        "{log}"
    );
}

#[test(slow)]
fn a_state_machine_that_is_no_regular_file_is_refused() {
    for name in ["state-machine.redb", "state-machine.db"] {
        let outside = scratch();
        let target = outside.join("target");
        std::fs::write(&target, "somebody's").unwrap();
        assert_irregular(name, |path| symlink(&target, path).unwrap());
        assert_irregular(name, |path| symlink("/nonexistent", path).unwrap());
        assert_irregular(name, |path| std::fs::create_dir(path).unwrap());
        assert_irregular(name, |path| {
            nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        });
        assert_eq!(std::fs::read(&target).unwrap(), b"somebody's");
    }
}

/// Makes one of the data directory's files immutable, or no longer.
fn chattr(change: &str, path: &Path) {
    let changed = Command::new("chattr").arg(change).arg(path).status();
    assert!(changed.unwrap().success(), "{change} {}", path.display());
}

/// Regression: a state machine that is its own mount, as in a container, was migrated. Every later
/// start failed, because the file can be neither renamed nor removed.
#[test(slow)]
fn all_files_that_cannot_be_renamed_are_reported_before_anything_is_written() {
    if !is_root("a source that is a mount of its own") {
        return;
    }
    let disk = Disk::ext4(64 << 20);
    let scenario = plain();
    let copy = scenario.copy_to(disk.path());
    let (source, log) = (
        copy.data().join("state-machine.redb"),
        copy.data().join("raft-log.redb"),
    );
    let mounted = Command::new("mount")
        .arg("--bind")
        .args([&source, &source])
        .status();
    assert!(mounted.unwrap().success());
    chattr("+i", &log);
    let before = contents(&copy.data());
    let refused = refused(copy.launch(), 78);
    let target = copy.data().join("state-machine.db");
    let dry = convert(&source, &target, &["--dry-run"]);
    let mut after = contents(&copy.data());
    after.remove("aspen.lock");
    chattr("-i", &log);
    let unmounted = Command::new("umount").arg(&source).status();
    assert!(unmounted.unwrap().success());
    assert_eq!(dry.code, 78, "{dry:?}");
    for part in ["a mount of its own", "chattr -i", "raft-log.redb"] {
        assert!(refused.log.contains(part), "{}", refused.log);
        assert!(dry.err.contains(part), "{dry:?}");
    }
    assert_eq!(after, before);
    copy.complete();
}

#[test(slow)]
fn a_source_that_cannot_be_retired_does_not_stop_the_node() {
    if !is_root("a source that becomes immutable") {
        return;
    }
    let disk = Disk::ext4(64 << 20);
    let scenario = plain();
    let copy = scenario.copy_to(disk.path());
    let source = copy.data().join("state-machine.redb");
    assert_eq!(
        convert(&source, &copy.data().join("state-machine.db"), &[]).code,
        0
    );
    chattr("+i", &source);
    let mut ended = Vec::new();
    for _ in 0..2 {
        ended.push(copy.launch().start().ready_then_stop());
    }
    chattr("-i", &source);
    for ended in ended {
        let log = &ended.log;
        assert!(log.contains("cannot be taken out of the way"), "{log}");
    }
    copy.launch().start().ready_then_stop();
    assert!(!source.exists());
}

#[test]
fn a_process_that_may_open_too_few_files_says_so() {
    let limited = ["bash", "-c", "ulimit -n 24; exec \"$0\" \"$@\""];
    let ended = refused(plain().copy().launch().wrapped_in(&limited), 78);
    let output = ended.notifications.join("\n") + &ended.log;
    assert!(output.contains("may open 24 files") && output.contains("LimitNOFILE="));
}
