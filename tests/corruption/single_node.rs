//! A single node finds its corruption, copies none of it, serves what it can, and names its ways out.

use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde_json::json;

use common::client::{eventually, healthy, put, send_request, until, value};
use common::corruption::{KEY, KEYS, RIGHT, fill, flip_bit, zero_page};
use common::fixture::{Scratch, scratch};
use common::node::{Launch, get, node_on};
use common::seed::one_of;
use common::{Run, convert, ctl_command, finished, listing};

const BACKENDS: [(&str, &str); 2] = [
    ("sqlite", "state-machine.db"),
    ("redb", "state-machine.redb"),
];

fn launch(dir: &Path, backend: &str) -> Launch {
    node_on(&dir.join("data")).env("ASPEN_STORAGE_BACKEND", backend)
}

fn offline(dir: &Path, arguments: &[&str]) -> Run {
    finished(&ctl_command(arguments).current_dir(dir).output().unwrap())
}

fn ctl(dir: &Path, address: SocketAddr, arguments: &[&str]) -> Run {
    offline(
        dir,
        &[&["--endpoint", &format!("http://{address}")], arguments].concat(),
    )
}

/// A stopped node with data, and a backup of it in `backups`.
fn filled(backend: &str) -> Scratch {
    let dir = scratch();
    std::fs::create_dir(dir.join("backups")).unwrap();
    let mut node = launch(&dir, backend).start();
    let address = node.ready();
    fill(address);
    assert_eq!(ctl(&dir, address, &["scrub"]).code, 0);
    assert_eq!(ctl(&dir, address, &["backup", "backups"]).code, 0);
    node.stop().with(0);
    dir
}

fn assert_degraded(dir: &Path, address: SocketAddr) {
    let health = get(address, "/health");
    assert_eq!(
        (health.status, &health.json()["status"]),
        (503, &json!("degraded"))
    );
    assert!(health.body.contains("aspenctl repair"), "{health:?}");
    assert_eq!(health.json()["checks"]["storage"]["status"], "degraded");
    assert_eq!(get(address, "/readyz").status, 503);
    assert!(
        get(address, "/metrics")
            .body
            .contains("\naspen_storage_damaged 1\n")
    );
    let status = ctl(dir, address, &["status"]);
    assert!(
        status.code == 1 && status.out.contains("is damaged"),
        "{status:?}"
    );
}

/// Regression: the backup was "verified", and a compaction gave the wrong value new checksums.
#[test]
fn a_flipped_bit_is_in_no_copy_and_is_remembered_after_a_restart() {
    for (backend, file) in one_of(BACKENDS) {
        let dir = filled(backend);
        let (file, backups) = (dir.join("data").join(file), listing(&dir.join("backups")));
        flip_bit(&file);
        assert_eq!(offline(&dir, &["verify", file.to_str().unwrap()]).code, 65);
        let salvage = offline(&dir, &["salvage", file.to_str().unwrap(), "all.jsonl"]);
        assert_eq!(salvage.code, 1, "{salvage:?}");
        assert!(salvage.err.contains("aspenctl repair"), "{salvage:?}");
        let other = dir.join(if backend == "redb" {
            "other.db"
        } else {
            "other.redb"
        });
        assert_eq!(convert(&file, &other, &[]).code, 65);
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        for (command, word) in [
            (&["backup", "backups", "--keep", "1"][..], "damage"),
            (&["compact"], "damage"),
            (&["digest"], "damage"),
            (&["scrub"], "corruption"),
        ] {
            let run = ctl(&dir, address, command);
            assert!(
                run.code == 65 && run.err.contains(word),
                "{command:?}: {run:?}"
            );
            assert_degraded(&dir, address);
        }
        assert_eq!(listing(&dir.join("backups")), backups);
        node.stop().with(0);
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        assert_degraded(&dir, address);
        put(address, "zz", "still served");
        // A repair would decide it again, on the right value.
        let swap = json!({"value": "0", "expect": RIGHT});
        let refused = send_request(address, "PUT", "/api/kv/z299", Some(&swap));
        assert_eq!(refused.status, 503, "{refused:?}");
        assert_eq!(refused.error_code(), "data_corrupt");
        assert!(value(address, "z299").is_some());
    }
}

#[test]
fn the_start_after_a_repair_from_the_log_alone_misses_no_file() {
    let dir = filled("sqlite");
    flip_bit(&dir.join("data/state-machine.db"));
    assert_eq!(super::repair(&dir.join("data"), &[]).code, 0);
    let log = launch(&dir, "sqlite").start().ready_then_stop().log;
    assert!(
        log.contains("Rebuilding") && !log.contains("is missing"),
        "{log}"
    );
    assert!(!dir.join("data/start-empty").exists());
}

#[test]
fn an_export_from_a_node_that_knows_of_corruption_is_kept_and_fails() {
    // On SQLite, the export would end at the corrupt page.
    let dir = filled("redb");
    flip_bit(&dir.join("data/state-machine.redb"));
    let mut node = launch(&dir, "redb").start();
    let address = node.ready();
    assert_eq!(ctl(&dir, address, &["scrub"]).code, 65);
    for target in ["all.jsonl", "-"] {
        let export = ctl(&dir, address, &["export", target]);
        assert_eq!(export.code, 65, "{export:?}");
        assert!(export.err.contains("some may be wrong"), "{export:?}");
    }
    let exported = std::fs::read_to_string(dir.join("all.jsonl")).unwrap();
    assert!(exported.contains(KEY));
}

#[test(slow)]
fn the_regular_scrub_finds_an_edit_and_the_operator_accepts_it() {
    let dir = filled("sqlite");
    flip_bit(&dir.join("data/state-machine.db"));
    let mut node = launch(&dir, "sqlite")
        .env("ASPEN_RAFT__COMPARE_SECONDS", "1")
        .start();
    let address = node.ready();
    until(|| get(address, "/health"), |health| health.status == 503);
    assert!(node.wait_for_notification("STATUS=Degraded: the state machine is damaged"));
    assert_eq!(ctl(&dir, address, &["scrub", "--accept"]).code, 0);
    healthy(address);
    node.stop().with(0);
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    assert_eq!(get(address, "/health").status, 200);
    assert_eq!(value(address, KEY).as_deref(), Some("BALANCE-9000"));
    assert_eq!(ctl(&dir, address, &["scrub"]).code, 0);
}

#[test(slow)]
fn a_node_that_never_compares_scrubs_at_an_interval_of_its_own() {
    let dir = filled("sqlite");
    flip_bit(&dir.join("data/state-machine.db"));
    let mut node = launch(&dir, "sqlite")
        .env("ASPEN_RAFT__COMPARE_SECONDS", "0")
        .env("ASPEN_RAFT__SCRUB_SECONDS", "1")
        .start();
    node.ready();
    assert!(node.wait_for_notification("STATUS=Degraded: the state machine is damaged"));
}

#[test(slow)]
fn an_edit_of_the_latest_write_is_found_at_the_start_and_can_be_accepted_for_good() {
    let dir = filled("sqlite");
    let edit = "UPDATE state_machine_kv SET value = 'edited' WHERE key = 'z299'";
    common::read::query(&dir.join("data/state-machine.db"), edit);
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    assert_degraded(&dir, address);
    assert_eq!(ctl(&dir, address, &["scrub", "--accept"]).code, 0);
    node.stop().with(0);
    assert_eq!(launch(&dir, "sqlite").dry_run().code, 0);
    let mut node = launch(&dir, "sqlite").start();
    assert_eq!(value(node.ready(), "z299").as_deref(), Some("edited"));
}

/// The status of a put of another key, of [`KEY`], and of the other one again.
fn writes_around_the_key(address: SocketAddr) -> [u16; 3] {
    let body = json!({"value": ""});
    ["zz", KEY, "zz"]
        .map(|key| send_request(address, "PUT", &format!("/api/kv/{key}"), Some(&body)).status)
}

#[test(slow)]
fn a_write_that_is_the_first_to_meet_a_corrupt_page_blocks_later_ones() {
    for (backend, file) in one_of(BACKENDS) {
        let dir = filled(backend);
        zero_page(&dir.join("data").join(file));
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        let write = |key: &str| {
            let body = json!({"value": "new"});
            send_request(address, "PUT", &format!("/api/kv/{key}"), Some(&body)).status
        };
        assert_eq!(write("zz"), 200);
        // SQLite meets the page only in the flush.
        assert_eq!(write(KEY), if backend == "sqlite" { 200 } else { 504 });
        eventually("writes are blocked", || {
            super::integrity(address)["damage"]["blocks_writes"] == true
        });
        assert_eq!(write("zz"), 503);
        assert!(value(address, "z299").is_some());
        node.stop().with(0);
        // The entry that cannot be applied is still in the log. redb has not closed the file.
        let mut node = launch(&dir, backend).start();
        if backend == "redb" {
            node.end().with(65);
        } else {
            let address = node.ready();
            assert!(value(address, "z299").is_some());
            assert_eq!(value(address, KEY).as_deref(), Some("new"));
        }
    }
}

/// The file grows, so its first page fails too, and every key needs that one.
#[test(slow)]
fn an_edit_that_changes_the_header_can_be_accepted() {
    let dir = filled("sqlite");
    let edit = "INSERT INTO state_machine_kv VALUES ('added', hex(zeroblob(9000)))";
    common::read::query(&dir.join("data/state-machine.db"), edit);
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    assert_degraded(&dir, address);
    assert_eq!(ctl(&dir, address, &["scrub", "--accept"]).code, 0);
    healthy(address);
    assert!(value(address, "added").is_some());
}

#[test(slow)]
fn a_zeroed_page_fails_its_keys_and_the_rest_is_served_and_salvaged() {
    for (backend, file) in one_of(BACKENDS) {
        let dir = filled(backend);
        let file = dir.join("data").join(file);
        zero_page(&file);
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        assert_eq!(ctl(&dir, address, &["get", KEY]).code, 65);
        assert_degraded(&dir, address);
        let export = ctl(&dir, address, &["export", "all.jsonl"]);
        assert!(
            export.code == 65
                && export.err.contains("aspenctl status")
                && !export.err.contains("salvage"),
            "{export:?}"
        );
        assert_eq!(ctl(&dir, address, &["scrub", "--accept"]).code, 65);
        assert_eq!(writes_around_the_key(address), [200, 500, 200]);
        assert!(value(address, "z299").is_some());
        node.stop().with(0);
        let salvage = offline(&dir, &["salvage", file.to_str().unwrap(), "rest.jsonl"]);
        assert!(
            salvage.code == 1 && salvage.out.contains("lost: the keys from \"a"),
            "{salvage:?}"
        );
        let saved = std::fs::read_to_string(dir.join("rest.jsonl")).unwrap();
        assert!((KEYS - 60..KEYS).contains(&saved.lines().count()));
    }
}

#[test(slow)]
fn a_file_that_the_previous_release_has_written_to_is_intact_and_keeps_a_checksum() {
    let Some(previous) = common::previous_release::previous_release() else {
        return;
    };
    for (backend, file) in one_of(BACKENDS) {
        let dir = filled(backend);
        let old = common::node::bare_node_of(&previous).env("ASPEN_DATA_DIR", dir.join("data"));
        let old = old.env("ASPEN_HTTP_ADDR", "127.0.0.1:0");
        let mut old = old.env("ASPEN_STORAGE_BACKEND", backend).start();
        put(old.ready(), "zz", "by the previous release");
        old.stop().with(0);
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        assert_eq!(ctl(&dir, address, &["scrub"]).code, 0);
        let status = get(address, "/status").json();
        assert_eq!(status["integrity"]["last_scrub"]["keys"], KEYS + 1);
        assert_eq!(get(address, "/health").status, 200);
        assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
        node.stop().with(0);
        let file = dir.join("data").join(file);
        flip_bit(&file);
        assert_eq!(offline(&dir, &["verify", file.to_str().unwrap()]).code, 65);
    }
}

#[test(slow)]
fn a_node_that_cannot_replay_confirmed_writes_serves_only_stale_reads() {
    let dir = filled("sqlite");
    let file = dir.join("data/state-machine.db");
    let before_power_cut = std::fs::read(&file).unwrap();
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    put(address, KEY, "confirmed");
    put(address, "z299", "confirmed");
    node.stop().with(0);
    std::fs::write(&file, before_power_cut).unwrap();
    zero_page(&file);
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    for target in ["/api/kv/z299", "/api/kv?prefix=z", "/api/watch", "/readyz"] {
        assert_eq!(get(address, target).status, 503, "{target}");
    }
    let legacy = send_request(address, "POST", "/read", Some(&json!({"key": "z299"})));
    assert!(legacy.status >= 500, "{legacy:?}");
    assert_eq!(get(address, "/api/kv/z299?consistency=stale").status, 200);
    node.stop().with(0);
    assert_eq!(super::repair(&dir.join("data"), &[]).code, 0);
    let mut node = launch(&dir, "sqlite").start();
    assert_eq!(value(node.ready(), "z299").as_deref(), Some("confirmed"));
}

#[test(slow)]
fn a_flipped_bit_in_the_schema_is_corruption_and_an_added_index_is_not() {
    let dir = filled("sqlite");
    let file = dir.join("data/state-machine.db");
    let intact = std::fs::read(&file).unwrap();
    for text in [
        "value TEXT NOT NULL",
        "ue TEXT NOT NULL",
        "EXT PRIMARY KEY, value TEXT",
    ] {
        let mut node = launch(&dir, "sqlite").start();
        let address = node.ready();
        assert_eq!(ctl(&dir, address, &["checkpoint"]).code, 0);
        let at = intact
            .windows(text.len())
            .position(|it| it == text.as_bytes());
        let at = at.unwrap();
        let opened = std::fs::File::options().write(true).open(&file).unwrap();
        opened.write_all_at(&[intact[at] ^ 1], at as u64).unwrap();
        drop(opened);
        assert_eq!(ctl(&dir, address, &["scrub"]).code, 65, "{text}");
        assert_degraded(&dir, address);
        node.stop().with(0);
        assert_eq!(super::repair(&dir.join("data"), &[]).code, 0);
        launch(&dir, "sqlite").start().ready_then_stop();
    }
    let mut node = launch(&dir, "sqlite").start();
    let address = node.ready();
    common::read::query(&file, "CREATE INDEX by_value ON state_machine_kv(value)");
    assert_eq!(ctl(&dir, address, &["scrub"]).code, 0);
}

#[test]
fn a_salvage_admits_a_wrong_value_in_a_backup() {
    let dir = filled("sqlite");
    let backup = dir.join("backups").join(&listing(&dir.join("backups"))[0]);
    flip_bit(&backup);
    let salvage = offline(&dir, &["salvage", backup.to_str().unwrap(), "all.jsonl"]);
    assert!(
        salvage.code == 1 && salvage.err.contains("checksum"),
        "{salvage:?}"
    );
    assert!(!salvage.err.contains("repair"), "{salvage:?}");
}

#[test]
fn a_restore_from_a_directory_takes_the_newest_backup_and_names_it() {
    let dir = filled("sqlite");
    let mut node = launch(&dir, "sqlite").start();
    // Its name comes first, and so does not tell.
    assert_eq!(ctl(&dir, node.ready(), &["backup", "backups/0.db"]).code, 0);
    node.stop().with(0);
    std::fs::write(dir.join("backups/broken.db"), "no database").unwrap();
    let restore = |from| {
        offline(
            &dir,
            &["restore", "--data-dir=new", "--node-id=1", "--from", from],
        )
    };
    let refused = restore("data");
    assert_eq!(refused.code, 65, "{refused:?}");
    assert!(refused.err.contains("holds no backup"), "{refused:?}");
    let restored = restore("backups");
    assert_eq!(restored.code, 0, "{restored:?}");
    assert!(restored.out.contains("backups/0.db"), "{restored:?}");
    assert!(restored.err.contains("broken.db"), "{restored:?}");
    for advice in [
        "To test the backup",
        "To put it into service",
        common::manual::replacing_a_member(),
    ] {
        assert!(restored.out.contains(advice), "{restored:?}");
    }
    // The directory may be the one that the node is going to serve.
    for dangerous in ["remove", "Remove", "Empty"] {
        assert!(!restored.out.contains(dangerous), "{restored:?}");
    }
}

#[test]
fn a_restore_from_a_directory_warns_of_each_backup_without_a_time() {
    let dir = filled("sqlite");
    let backups = dir.join("backups");
    let intact = backups.join(&listing(&backups)[0]);
    let changes = [
        ("downloaded.db", "DELETE FROM state_machine_meta"),
        ("corrupt.db", "UPDATE state_machine_meta SET value = x'7b'"),
    ];
    for (name, change) in changes {
        std::fs::copy(&intact, backups.join(name)).unwrap();
        let connection = rusqlite::Connection::open(backups.join(name)).unwrap();
        let sql = format!("{change} WHERE key = 'backup_contents'");
        assert_eq!(connection.execute(&sql, []), Ok(1));
    }
    let restore = ["restore", "--data-dir=new", "--node-id=1", "--from=backups"];
    let restored = offline(&dir, &restore);
    assert_eq!(restored.code, 0, "{restored:?}");
    for (name, _) in changes {
        let warning = format!("{name} has no readable backup time");
        assert!(restored.err.contains(&warning), "{restored:?}");
    }
}

#[test]
fn the_advice_for_a_corrupt_backup_is_another_backup() {
    let dir = filled("sqlite");
    let backup = dir.join("backups").join(&listing(&dir.join("backups"))[0]);
    let intact = std::fs::read(&backup).unwrap();
    let lose_header = |path: &Path| {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 100], 0).unwrap();
    };
    let faults: [&dyn Fn(&Path); 3] = [&flip_bit, &zero_page, &lose_header];
    for fault in faults {
        std::fs::write(&backup, &intact).unwrap();
        fault(&backup);
        let backup = backup.to_str().unwrap();
        let restore = ["restore", "--data-dir=new", "--node-id=1", "--from", backup];
        for command in [&["verify", backup][..], &restore] {
            let run = offline(&dir, command);
            assert_eq!(run.code, 65, "{run:?}");
            assert!(run.err.contains("use another backup"), "{run:?}");
        }
    }
}

#[test]
fn a_salvage_of_redb_without_its_header_says_how_far_to_trust_the_rows() {
    let dir = filled("redb");
    let file = dir.join("data/state-machine.redb");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[..4096].fill(0);
    std::fs::write(&file, bytes).unwrap();
    let salvage = offline(&dir, &["salvage", file.to_str().unwrap(), "rest.jsonl"]);
    assert_eq!(salvage.code, 1, "{salvage:?}");
    assert!(salvage.out.contains("lost: an unknown"), "{salvage:?}");
    assert!(salvage.err.contains("been deleted"), "{salvage:?}");
    let saved = std::fs::read_to_string(dir.join("rest.jsonl")).unwrap();
    assert!((KEYS - 60..=KEYS).contains(&saved.lines().count()));
}
