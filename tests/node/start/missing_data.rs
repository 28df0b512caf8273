//! A node never starts empty in silence, and the command that a refusal prints brings the data back.

use std::fs::{create_dir_all, remove_file, rename};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use common::client::{put, until, value};
use common::disk::is_root;
use common::fixture::{self, Scratch, scratch};
use common::node::{Launch, bare_node, get, node_on, reserved_address};
use common::operator::confirmed;
use common::paths::ctl_program;
use common::seed::one_of;
use common::{finished, has, listing, read};
use nix::sys::signal::Signal;

const S: &str = "state-machine.db";
const LOG: &str = "raft-log.redb";
/// The rows of the legacy node.
const ROWS: usize = 1234;

/// A directory that holds `data/node-1` with a legacy node. Its path needs quotes in a shell.
fn legacy() -> (Scratch, PathBuf) {
    let root = scratch();
    let dir = root.join("it's mine/data/node-1");
    create_dir_all(dir.parent().unwrap()).unwrap();
    let fixture = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    rename(&*fixture, &dir).unwrap();
    (root, dir)
}

/// The same after the migration, and after a write of the key `later`.
fn migrated() -> (Scratch, PathBuf) {
    let (root, dir) = legacy();
    let mut node = node_on(&dir).start();
    put(node.ready(), "later", "kept");
    node.stop().with(0);
    (root, dir)
}

/// Writes until the log has lost the entries after the migration, and stops the node.
fn purge_log(dir: &Path) {
    // The log would reach back to a backup that the node knows of.
    let mut names = listing(dir).into_iter();
    let backup = names.find(|name| name.starts_with("state-machine.redb.backup-"));
    let backup = dir.join(backup.unwrap());
    let hidden = dir.join("hidden");
    rename(&backup, &hidden).unwrap();
    let mut node = node_on(dir).env("ASPEN_RAFT__LOG_KEEP", "1MiB").start();
    let address = node.ready();
    for _ in 0..20 {
        put(address, "later", &"x".repeat(100_000));
    }
    put(address, "later", "kept");
    until(
        || get(address, "/status"),
        |status| status.json()["last_purged"].as_u64() > Some(1_236),
    );
    node.stop().with(0);
    rename(&hidden, &backup).unwrap();
}

pub(super) fn shell(dir: &Path, command: &str) {
    let programs = Path::new(ctl_program()).parent().unwrap();
    let path = format!("{}:/usr/bin:/bin", programs.display());
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("PATH", path)
        .current_dir(dir);
    let run = finished(&shell.output().unwrap());
    assert_eq!(run.code, 0, "{command}: {run:?}");
}

/// The message of a start that is refused.
pub(super) fn refusal(launch: Launch) -> String {
    let mut node = launch.start();
    assert!(!node.wait_for_notification("READY=1"), "it started");
    let log = node.end().with(65).log;
    log.lines().last().unwrap().to_owned()
}

/// Runs the command that ends the refusal of `dir`, and starts the node. Returns the message, and
/// whether the write after the migration is back, too.
fn recover(dir: &Path) -> (String, bool) {
    let message = refusal(node_on(dir));
    assert!(
        !message.contains(common::manual::replacing_a_member()),
        "{message}"
    );
    assert_eq!(
        dir.join(S).exists(),
        !message.contains("state-machine.db is missing")
    );
    shell(
        Path::new("/"),
        &confirmed(message.rsplit_once(": ").unwrap().1),
    );
    let mut node = node_on(dir).start();
    let has_later = value(node.ready(), "later").as_deref() == Some("kept");
    node.stop().with(0);
    let rows = read::sqlite_table(&dir.join(S), "state_machine_kv").len();
    assert_eq!(rows, ROWS + usize::from(has_later), "{message}");
    (message, has_later)
}

#[test]
fn a_new_node_logs_the_absolute_path_of_its_empty_store_once() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let root = scratch();
        let start = || {
            let launch = bare_node()
                .arguments(["--http-addr", "127.0.0.1:0"])
                .cwd(&root);
            launch
                .env("ASPEN_STORAGE_BACKEND", backend)
                .start()
                .ready_then_stop()
                .log
        };
        let line = format!("with an empty store in {}/data/node-1\n", root.display());
        assert!(start().contains(&line), "{backend}");
        assert!(!start().contains("empty store"), "{backend}");
    }
}

#[test(slow)]
fn a_directory_with_only_backups_is_refused_until_they_are_used() {
    let (_root, dir) = migrated();
    shell(&dir, "rm state-machine.db raft-log.redb");
    let (message, _) = recover(&dir);
    for name in ["migrations.jsonl", "state-machine.redb.backup-"] {
        assert!(message.contains(name), "{message}");
    }
}

#[test(slow)]
fn data_that_was_moved_or_renamed_is_found_and_comes_back_whole() {
    for mistake in [
        "mkdir node-1 && mv *.* node-1",
        "mkdir -p data/node-1 && mv *.* data/node-1",
        "mv *.* ..",
        "mv *.* ../..",
        "for file in *; do mv $file $file.bak; done",
        "mv state-machine.db mine && rm *.*",
    ] {
        let (_root, dir) = migrated();
        shell(&dir, mistake);
        assert!(recover(&dir).1, "{mistake}");
    }
}

#[test(slow)]
fn the_renamed_files_of_a_killed_node_come_back_with_its_last_write() {
    let (_root, dir) = legacy();
    let mut node = node_on(&dir).start();
    put(node.ready(), "later", "kept");
    node.signal(Signal::SIGKILL);
    node.end().killed();
    shell(&dir, "for file in *; do mv $file old-$file; done");
    assert!(recover(&dir).1);
}

#[test(slow)]
fn a_backup_of_a_running_node_is_restored() {
    let (_root, dir) = migrated();
    let mut node = node_on(&dir).start();
    let endpoint = node.ready();
    shell(
        &dir,
        &format!("aspenctl --endpoint http://{endpoint} backup ../night.db"),
    );
    node.stop().with(0);
    shell(&dir, "rm * && mv ../night.db .");
    assert!(recover(&dir).1);
}

#[test(slow)]
fn a_missing_state_machine_is_made_again_from_a_log_that_has_every_entry() {
    let (_root, dir) = migrated();
    remove_file(dir.join(S)).unwrap();
    let mut node = node_on(&dir).start();
    assert_eq!(value(node.ready(), "later").as_deref(), Some("kept"));
    let log = node.stop().with(0).log;
    assert!(log.contains("is missing, and is made again"), "{log}");
    assert_eq!(
        read::sqlite_table(&dir.join(S), "state_machine_kv").len(),
        ROWS + 1
    );
}

/// Regression: the start made an empty database, and printed a command that restored that one.
#[test(slow)]
fn a_purged_log_without_its_state_machine_is_refused_with_the_best_file_that_is_left() {
    let empty = scratch();
    create_empty_database(&empty);
    let emptied = format!("cp {}/{S} .", empty.display());
    for (mistake, is_whole) in [
        ("rm state-machine.db*", false),
        (&emptied, false),
        ("rm state-machine.db && touch state-machine.db-wal", false),
        (
            "mkdir set-aside-damaged-1 && mv state-machine.db set-aside-damaged-1",
            false,
        ),
        ("mv state-machine.db state-machine.db.old", true),
        ("mkdir aside && mv state-machine.db* aside", true),
    ] {
        let (_root, dir) = migrated();
        purge_log(&dir);
        shell(&dir, mistake);
        let (message, has_later) = recover(&dir);
        assert_eq!(has_later, is_whole, "{mistake}");
        assert_eq!(message.contains("redb.backup-"), !is_whole, "{message}");
        assert!(
            !message.contains("&&") && !message.contains("start empty"),
            "{message}"
        );
    }
}

#[test(slow)]
fn the_data_comes_back_to_the_disk_that_its_directory_is_a_link_to() {
    let (_root, dir) = migrated();
    purge_log(&dir);
    shell(
        &dir,
        "rm state-machine.db* && cd .. && mv node-1 disk && ln -s disk node-1",
    );
    shell(&dir, "touch config.toml");
    recover(&dir);
    assert!(dir.with_file_name("disk").join(S).exists() && dir.join("config.toml").exists());
}

#[test]
fn a_packed_backup_is_a_sign_of_data() {
    for name in ["aspen.db.gz", "aspen-backup.tar.zst"] {
        let dir = scratch();
        std::fs::write(dir.join(name), "packed").unwrap();
        assert!(refusal(node_on(&dir)).contains(name));
    }
}

fn create_empty_database(dir: &Path) {
    let database = rusqlite::Connection::open(dir.join(S)).unwrap();
    database
        .execute_batch(aspen::internal::sqlite::SCHEMA)
        .unwrap();
}

#[test]
fn a_relative_directory_is_also_looked_for_beside_the_configuration() {
    let (_root, dir) = migrated();
    let (config, elsewhere) = (dir.join("../../config.toml"), scratch());
    std::fs::write(&config, "http.listen = \"127.0.0.1:0\"\n").unwrap();
    let message = refusal(bare_node().config(&config).cwd(&elsewhere));
    assert!(message.contains("it's mine"), "{message}");
}

#[test(slow)]
fn a_node_starts_empty_once_if_it_is_told_to() {
    let (_root, dir) = migrated();
    for _ in 0..2 {
        shell(&dir, "rm state-machine.db raft-log.redb");
        let marker = dir.join("start-empty");
        let advice = format!("create the file {}", marker.display());
        assert!(refusal(node_on(&dir)).contains(&advice));
        std::fs::write(marker, "").unwrap();
        let log = node_on(&dir).start().ready_then_stop().log;
        assert!(log.contains("Starting with an empty store"), "{log}");
        assert!(!log.contains("data was found in"), "{log}");
    }
}

#[test(slow)]
fn a_recorded_migration_refuses_an_empty_start_of_its_own_node_and_of_no_other() {
    let (root, dir) = legacy();
    let config = root.join("config.toml");
    std::fs::write(&config, "http.listen = \"127.0.0.1:0\"\n").unwrap();
    let launch = |dir: &Path| node_on(dir).config(&config);
    launch(&dir).start().ready_then_stop();
    launch(&root.join("second")).start().ready_then_stop();
    let elsewhere = scratch();
    let message = refusal(bare_node().config(&config).cwd(&elsewhere));
    assert!(
        message.contains(&format!("data is in {}", dir.display())),
        "{message}"
    );

    for backend in ["sqlite", "redb", "memory"] {
        let launch = || launch(&dir).env("ASPEN_STORAGE_BACKEND", backend);
        std::fs::remove_dir_all(&dir).unwrap();
        launch().arguments(["--dry-run"]).start().end().with(65);
        assert!(refusal(launch()).contains("is mounted"), "{backend}");
        std::fs::write(dir.join("start-empty"), "").unwrap();
        for _ in 0..2 {
            let log = launch().start().ready_then_stop().log;
            assert!(!log.contains("mounted"), "{log}");
        }
    }
}

#[test(slow)]
fn a_joining_member_and_a_node_beside_another_start_empty_and_say_what_they_saw() {
    let (_root, dir) = migrated();
    let beside = node_on(&dir.with_file_name("node-2"));
    let log = beside.start().ready_then_stop().log;
    assert!(
        log.contains(&format!("data was found in {}", dir.display())),
        "{log}"
    );

    for name in [S, LOG] {
        remove_file(dir.join(name)).unwrap();
    }
    let member = node_on(&dir).env("ASPEN_CLUSTER__JOIN", "true");
    let member = member.env("ASPEN_CLUSTER__PEER_LISTEN", reserved_address().to_string());
    let log = member.start().ready_then_stop().log;
    assert!(log.contains("migrations.jsonl"), "{log}");
}

#[test]
fn files_of_other_programs_are_no_signs_of_data() {
    let dir = scratch();
    shell(
        &dir,
        "mkdir lost+found && echo text >notes.db && mkfifo pipe",
    );
    let other = rusqlite::Connection::open(dir.join("other.db")).unwrap();
    other
        .execute_batch("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        .unwrap();
    let log = node_on(&dir).start().ready_then_stop().log;
    assert!(!log.contains("data was found in"), "{log}");
}

#[test(slow)]
fn the_file_that_the_sqlite_shell_leaves_before_a_migration_is_not_in_its_way() {
    if !has(&["sqlite3"]) {
        return;
    }
    for statement in [
        "PRAGMA wal_checkpoint(TRUNCATE)",
        "PRAGMA journal_mode = WAL",
        "VACUUM",
    ] {
        let (_root, dir) = legacy();
        shell(&dir, &format!("sqlite3 {S} '{statement}' && test -e {S}"));
        node_on(&dir).start().ready_then_stop();
        let rows = read::sqlite_table(&dir.join(S), "state_machine_kv");
        assert_eq!(rows.len(), ROWS, "{statement}");
    }
}

/// As in a container without capabilities, on a directory of the host.
#[test(slow)]
fn root_without_capabilities_works_in_a_directory_that_all_may_write_to() {
    if !is_root("root without capabilities") {
        return;
    }
    let (_root, dir) = legacy();
    chown(&dir, Some(5_000), Some(5_000)).unwrap();
    let launch =
        || node_on(&dir).wrapped_in(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
    let set_mode = |mode| std::fs::set_permissions(&dir, PermissionsExt::from_mode(mode)).unwrap();
    set_mode(0o755);
    let log = launch().start().end().with(77).log;
    assert!(log.contains("CAP_DAC_OVERRIDE"), "{log}");
    set_mode(0o777);
    for name in listing(&dir) {
        chown(dir.join(name), Some(0), Some(0)).unwrap();
    }
    for _ in 0..2 {
        let mut node = launch().start();
        put(node.ready(), "later", "kept");
        node.stop().with(0);
    }
}

#[test(slow)]
fn after_a_restore_the_advice_names_that_backup_and_not_the_discarded_data() {
    let root = scratch();
    let dir = root.join("data");
    let backup = root.join("monday.db");
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "wanted");
    assert_eq!(
        common::ctl_at(address, &["backup", backup.to_str().unwrap()]).code,
        0
    );
    put(address, "key", "discarded");
    node.stop().with(0);
    let mut restore = format!(
        "aspenctl restore --from {} --replace --data-dir {} --node-id 1",
        backup.display(),
        dir.display()
    );
    for lost in [&[S][..], &[S, LOG], &[]] {
        let words = Vec::from_iter(restore.split(' ').skip(1).chain(["--yes"]));
        common::ctl_ok(&words);
        let mut node = node_on(&dir).start();
        assert_eq!(value(node.ready(), "key").as_deref(), Some("wanted"));
        node.stop().with(0);
        if lost.is_empty() {
            break;
        }
        for name in lost {
            remove_file(dir.join(name)).unwrap();
        }
        let ended = node_on(&dir).start().end().with(65);
        let message = ended.notifications.last().unwrap();
        restore = message.trim().rsplit_once(": ").unwrap().1.to_owned();
        assert!(restore.contains("monday.db"), "{message}");
    }
}
