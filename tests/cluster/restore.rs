//! Recovery of a lost cluster from a backup or from one surviving node, also with bad input and
//! with crashes at every step.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use aspen::internal::model::encode_position;
use aspen::internal::raft_log::Log;
use common::client::{Client, put, send_request, until, value};
use common::cluster::Cluster;
use common::disk::is_root;
use common::fixture::{self, Scratch, scratch};
use common::node::{Response, node_on};
use common::paths::ctl_program;
use common::{ctl_command, has, listing};
use serde_json::json;

fn restore(backup: &Path, dir: &Path) -> Command {
    let (from, dir) = (backup.to_str().unwrap(), dir.to_str().unwrap());
    ctl_command(&[
        "restore",
        "--from",
        from,
        "--data-dir",
        dir,
        "--node-id",
        "4",
    ])
}

/// The exit code, and standard output followed by standard error.
fn code_and_text(output: &Output) -> (Option<i32>, String) {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    (output.status.code(), String::from_utf8(both).unwrap())
}

/// A compare-and-set that succeeds once only.
fn put_once(client: &mut Client) -> Response {
    let body = json!({ "value": "first", "expect": null });
    let header = "Idempotency-Key: \"once\"\r\n";
    let response = client.request_with("PUT", "/api/kv/once", header, Some(&body));
    response.unwrap()
}

/// Backs up a node that has 100 keys, and that has set and deleted one more.
fn backup(dir: &Scratch) -> PathBuf {
    let mut node = node_on(&dir.join("old")).start();
    let address = node.ready();
    for n in 0..100 {
        put(address, &format!("key-{n}"), "value");
    }
    let mut client = Client::new(address);
    assert_eq!(put_once(&mut client).status, 200);
    assert_eq!(
        send_request(address, "DELETE", "/api/kv/once", None).status,
        200
    );
    let path = dir.join("backup.db");
    let endpoint = format!("--endpoint=http://{address}");
    let hook = format!("cp {{path}} {}", dir.join("away.db").display());
    let arguments = [&endpoint, "backup", path.to_str().unwrap(), "--hook", &hook];
    let made = ctl_command(&arguments).output().unwrap();
    assert_eq!(code_and_text(&made).0, Some(0), "{made:?}");
    let hook_copy = std::fs::read(dir.join("away.db")).unwrap();
    assert_eq!(hook_copy, std::fs::read(&path).unwrap());
    let metrics = send_request(address, "GET", "/metrics", None).body;
    assert!(metrics.contains("\naspen_last_backup_timestamp_seconds "));
    node.stop().with(0);
    path
}

#[test(slow)]
fn a_write_that_happened_before_the_backup_does_not_happen_again_after_the_restore() {
    let dir = scratch();
    let backup = backup(&dir);
    let new = dir.join("new");
    let restored = restore(&backup, &new).output().unwrap();
    assert_eq!(code_and_text(&restored).0, Some(0), "{restored:?}");
    let mut node = node_on(&new).arguments(["--node-id", "4"]).start();
    let address = node.ready();
    let again = put_once(&mut Client::new(address));
    assert_eq!(again.status, 200, "{again:?}");
    assert_eq!(again.header("idempotent-replayed"), Some("true"));
    assert_eq!(value(address, "once"), None);

    // The record says who restored, when, from what, and which writes may be missing.
    let recovery = send_request(address, "GET", "/status", None).json()["recovery"].clone();
    assert_eq!(recovery["command"], "restore");
    assert_eq!(recovery["from"], backup.to_str().unwrap());
    let missing = recovery["missing"].as_str().unwrap();
    assert!(missing.contains("written after entry "), "{missing}");
    let history = std::fs::read_to_string(new.join("recoveries.jsonl")).unwrap();
    let line: serde_json::Value = serde_json::from_str(history.trim_end()).unwrap();
    for field in ["command", "program", "uid", "host", "at", "from", "missing"] {
        assert_eq!(line[field], recovery[field], "{field}");
        assert!(!line[field].is_null(), "{field}");
    }
    node.stop().with(0);
}

#[test(slow)]
fn an_invalid_backup_is_refused_and_leaves_no_files() {
    if !has(&["sqlite3"]) {
        return;
    }
    let dir = scratch();
    let good = backup(&dir);
    let changed = |name: &str, change: &dyn Fn(&Path)| {
        let path = dir.join(name);
        std::fs::copy(&good, &path).unwrap();
        change(&path);
        path
    };
    let sql = |statement: &'static str| {
        move |path: &Path| {
            let done = Command::new("sqlite3").arg(path).arg(statement).status();
            assert!(done.unwrap().success());
        }
    };
    let half = |path: &Path| {
        let length = path.metadata().unwrap().len();
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_len(length / 2).unwrap();
    };
    // Change a byte of a value, which SQLite's own checks do not detect.
    let flipped = |to: u8| {
        move |path: &Path| {
            let mut bytes = std::fs::read(path).unwrap();
            let row = bytes.windows(11).position(|row| row == b"key-42value");
            bytes[row.unwrap() + 6] = to;
            std::fs::write(path, bytes).unwrap();
        }
    };
    let later = "CREATE TABLE aspen_of_a_later_release(x)";
    for (path, code) in [
        (changed("half.db", &half), 65),
        // 0xff is invalid UTF-8, while `w` is valid.
        (changed("flipped.db", &flipped(0xff)), 65),
        (changed("another.db", &flipped(b'w')), 65),
        (changed("later.db", &sql(later)), 65),
        (
            changed("text.db", &|path| {
                std::fs::write(path, "no database").unwrap()
            }),
            65,
        ),
        (dir.join("missing.db"), 66),
    ] {
        let new = dir.join("new");
        let refused = code_and_text(&restore(&path, &new).output().unwrap());
        assert_eq!(refused.0, Some(code), "{}: {}", path.display(), refused.1);
        let verified = code_and_text(
            &ctl_command(&["verify", path.to_str().unwrap()])
                .output()
                .unwrap(),
        );
        assert_eq!(verified.0, Some(code), "{}: {}", path.display(), verified.1);
        assert_eq!(listing(&new), ["aspen.lock"], "{}", path.display());
    }
}

#[test(slow)]
fn nothing_is_restored_over_the_files_of_a_stopped_or_running_node() {
    let dir = scratch();
    let backup = backup(&dir);
    let old = dir.join("old");
    let log = old.join("raft-log.redb");
    for name in [
        "state-machine.redb",
        "memory-snapshot.db",
        "raft-log.redb",
        "raft-log.journal",
    ] {
        let new = scratch();
        // For the other files only the name matters, not the content.
        std::fs::copy(&log, new.join(name)).unwrap();
        let (code, message) = code_and_text(&restore(&backup, &new).output().unwrap());
        assert_eq!(code, Some(73), "{name}: {message}");
        assert_eq!(listing(&new), ["aspen.lock", name]);
        // The refused restore left the file usable.
        std::fs::copy(new.join(name), &log).unwrap();
    }
    // SQLite would replay such a file into the restored database.
    for suffix in ["-wal", "-shm", "-journal"] {
        let (new, name) = (scratch(), format!("state-machine.db{suffix}"));
        std::fs::write(new.join(&name), "of another database").unwrap();
        let (code, message) = code_and_text(&restore(&backup, &new).output().unwrap());
        assert_eq!(code, Some(65), "{name}: {message}");
        let reason = "belongs to a database that is not there";
        assert!(message.contains(reason), "{message}");
        assert_eq!(listing(&new), ["aspen.lock", &name]);
    }
    let mut node = node_on(&old).start();
    let address = node.ready();
    let (code, message) = code_and_text(&restore(&backup, &old).output().unwrap());
    assert_eq!(code, Some(75), "{message}");
    assert_eq!(value(address, "key-99").as_deref(), Some("value"));
    node.stop().with(0);
}

/// The killed restore had removed its Raft log, but not yet `raft-log.journal`.
#[test(slow)]
fn a_restore_that_was_killed_while_it_removed_its_log_can_be_run_again() {
    let dir = scratch();
    let (backup, new) = (backup(&dir), dir.join("new"));
    std::fs::create_dir(&new).unwrap();
    for name in ["restore-unfinished", "raft-log.journal"] {
        std::fs::write(new.join(name), "").unwrap();
    }
    let (code, message) = code_and_text(&restore(&backup, &new).output().unwrap());
    assert_eq!(code, Some(0), "{message}");
    assert!(!new.join("raft-log.journal").exists());
}

#[test(slow)]
fn files_restored_by_root_belong_to_the_owner_of_the_directory() {
    if !is_root("a directory of another user") {
        return;
    }
    const USER: u32 = 12_345;
    let dir = scratch();
    let (backup, new) = (backup(&dir), dir.join("new"));
    std::fs::create_dir(&new).unwrap();
    std::os::unix::fs::chown(&new, Some(USER), Some(USER)).unwrap();
    let restored = restore(&backup, &new).output().unwrap();
    assert_eq!(code_and_text(&restored).0, Some(0), "{restored:?}");
    for name in listing(&new) {
        assert_eq!(new.join(&name).metadata().unwrap().uid(), USER, "{name}");
    }
}

#[test]
fn a_legacy_state_machine_can_be_restored_like_a_backup() {
    let dir = scratch();
    let legacy = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let new = dir.join("new");
    let source = legacy.join("state-machine.redb");
    let restored = restore(&source, &new).output().unwrap();
    assert_eq!(code_and_text(&restored).0, Some(0), "{restored:?}");
    // The restored database holds the record of its migration.
    let made = new.join("state-machine.db");
    let verified = code_and_text(
        &ctl_command(&["verify", made.to_str().unwrap()])
            .output()
            .unwrap(),
    );
    assert!(
        verified.1.contains("Migrated by   aspenctl "),
        "{verified:?}"
    );
    assert!(verified.1.contains("the file is intact"), "{verified:?}");
    let remove = "DELETE FROM state_machine_meta WHERE key = 'aspen_checksum'";
    common::read::query(&made, remove);
    let verified = code_and_text(
        &ctl_command(&["verify", made.to_str().unwrap()])
            .output()
            .unwrap(),
    );
    let verdict = "Structure and indexes are valid. The file has no checksums";
    assert!(verified.1.contains(verdict), "{verified:?}");
    assert!(!verified.1.contains("the file is intact"), "{verified:?}");
    let mut node = node_on(&new).arguments(["--node-id", "4"]).start();
    let address = node.ready();
    put(address, "after", "the restore");
    node.stop().with(0);
}

/// Kills the restore right before each durable operation, and once more during the next try.
#[cfg(debug_assertions)] // release builds have no crash points
#[test(slow)]
fn a_restore_that_is_killed_at_any_step_succeeds_when_it_is_run_again() {
    let dir = scratch();
    let backup = backup(&dir);
    let trace = dir.join("trace");
    let whole = dir.join("whole");
    let traced = restore(&backup, &whole)
        .env("ASPEN_TEST_CRASH_TRACE", &trace)
        .output()
        .unwrap();
    assert_eq!(code_and_text(&traced).0, Some(0), "{traced:?}");
    let expected = listing(&whole);
    let operations = std::fs::read_to_string(&trace).unwrap();
    let operations: Vec<_> = operations.lines().zip(1..).collect();
    assert!(operations.len() > 5, "{operations:#?}");
    common::some(
        3,
        &operations,
        |(operation, _)| (*operation).to_owned(),
        |(operation, n)| {
            let dir = scratch();
            let new = dir.join("new");
            for at in [*n, *n / 2] {
                let mut killed = restore(&backup, &new);
                let killed = killed.env("ASPEN_TEST_CRASH_AT", at.to_string());
                let killed = killed.output().unwrap();
                // The second run may have nothing left to do.
                assert_ne!(killed.status.code(), Some(65), "{operation}: {killed:?}");
            }
            if new.join("restore-unfinished").exists() && !new.join("state-machine.db").exists() {
                // After a reboot the node starts by itself. It must not start with empty data.
                let node = node_on(&new).arguments(["--node-id", "4"]).start();
                let refused = node.end().with(65);
                assert!(refused.log.contains("the same aspenctl restore again"));
            }
            let (code, message) = code_and_text(&restore(&backup, &new).output().unwrap());
            assert!(matches!(code, Some(0 | 73)), "{operation}: {message}");
            let mut node = node_on(&new).arguments(["--node-id", "4"]).start();
            let address = node.ready();
            assert_eq!(value(address, "key-99").as_deref(), Some("value"));
            put(address, "after", "the restore");
            let keys = send_request(address, "GET", "/admin/digest", None).json()["keys"].clone();
            assert_eq!(keys, 101, "{operation}");
            node.stop().with(0);
            let mut left = listing(&new);
            // Ignore the files that a start adds.
            left.retain(|name| name != "migrations.jsonl" && name != "raft-log.journal");
            assert_eq!(left, expected, "{operation}");
        },
    );
}

/// redb writes the log and has no crash points. So each round kills the command at a later sync,
/// until the command finishes first.
#[test(slow)]
fn an_interrupted_new_cluster_command_succeeds_when_it_is_run_again() {
    if !has(&["strace"]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "key", "kept");
    let survivor = cluster.address(3);
    until(
        || send_request(survivor, "GET", "/api/kv/key?consistency=stale", None),
        |response| response.status == 200,
    );
    for id in 1..=3 {
        cluster.kill(id);
    }
    let mut kills = 0;
    loop {
        let dir = scratch();
        for name in listing(&cluster.data(3)) {
            std::fs::copy(cluster.data(3).join(&name), dir.join(&name)).unwrap();
        }
        let new = ["new-cluster", "--yes", "--data-dir", dir.to_str().unwrap()];
        let mut killed = Command::new("strace");
        let kill = format!("inject=fsync,fdatasync:signal=KILL:when={}", kills + 1);
        killed.args(["-D", "-f", "-qq", "-o", "/dev/null", "-e", &kill]);
        let killed = killed.arg(ctl_program()).args(new);
        if killed.output().unwrap().status.success() {
            break;
        }
        kills += 1;
        let (code, message) = code_and_text(&ctl_command(&new).output().unwrap());
        assert_eq!(code, Some(0), "cut {kills}: {message}");
        let mut node = node_on(&dir).arguments(["--node-id", "3"]).start();
        let address = node.ready();
        assert_eq!(value(address, "key").as_deref(), Some("kept"), "{kills}");
        put(address, "after", "the loss");
        node.stop().with(0);
    }
    assert!(kills > 1, "{kills}");
}

/// Regression: the node was killed after it installed a snapshot, and before it purged its log. The
/// first entries of the new cluster got indexes that the snapshot covers, and were never applied.
#[test(slow)]
fn a_new_cluster_begins_after_a_snapshot_only_if_that_snapshot_was_installed() {
    for (backend, file, is_installed) in [
        ("sqlite", "state-machine.db", true),
        ("redb", "state-machine.redb", true),
        ("sqlite", "state-machine.db", false),
    ] {
        let start = |dir: &Path| node_on(dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let write = |dir: &Path, new_value: &str| {
            let mut node = start(dir);
            let address = node.ready();
            for _ in 0..5 {
                put(address, "key", new_value);
            }
            node.stop().with(0);
            let log = Log::open(&dir.join("raft-log.redb"), None).unwrap();
            log.bounds().last.unwrap()
        };
        // The snapshot is the state machine of a copy that went on without the survivor.
        let (survivor, ahead) = (scratch(), scratch());
        let end_of_log = write(&survivor, "old");
        for name in listing(&survivor) {
            std::fs::copy(survivor.join(&name), ahead.join(&name)).unwrap();
        }
        let snapshot = write(&ahead, "new");
        let log = Log::open(&survivor.join("raft-log.redb"), None).unwrap();
        let record = encode_position("installing_snapshot", snapshot).unwrap();
        log.set_meta("installing_snapshot", &record).unwrap();
        log.close().unwrap();
        let (last, expected) = match is_installed {
            true => {
                std::fs::copy(ahead.join(file), survivor.join(file)).unwrap();
                (snapshot, "new")
            }
            false => (end_of_log, "old"),
        };

        let mut command = ctl_command(&["new-cluster", "--yes", "--json", "--data-dir"]);
        let output = command.arg(survivor.to_str().unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let founded: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(founded["index"], last.index + 1, "{backend} {is_installed}");
        let mut node = start(&survivor);
        let address = node.ready();
        assert_eq!(value(address, "key").as_deref(), Some(expected));
        put(address, "after", "the loss");
        let status = send_request(address, "GET", "/status", None).json();
        assert_eq!(status["cluster_id"], founded["cluster_id"]);
        node.stop().with(0);
    }
}
