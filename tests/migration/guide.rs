//! Follows the migration guide exactly. Every command of the guide that talks to a node or changes
//! its files runs in a shell, and its output is compared with the guide's.
//!
//! Only the port, the log's path and the backup's time stamp differ (`common::operator`). The
//! data comes from a single legacy node and has as many keys as the guide's example.

use std::net::SocketAddr;

use crate::migration::offline_tool::GUIDE;
use common::client::{Client, flush, last_applied, put, until, value};
use common::node::get;
use common::operator::Operator;
use common::{find, listing, read};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const BACKUP: &str = "cp data/node-1/state-machine.redb \
     data/node-1/state-machine.redb.backup-$(date +%Y%m%d-%H%M%S)";
const MIGRATE: &str = r"aspen-migrate \
  --source data/node-1/state-machine.redb \
  --target data/node-1/state-machine.db \
  --verify";
const WRITE: &str = r#"curl -X POST http://localhost:8080/api/kv/test_key \
  -H "Content-Type: application/json" \
  -d '{"value":"test_value"}'"#;
/// The `rm` commands of the guide's rollback, step 2.
const REMOVE: &str = "\
rm -f data/node-1/state-machine.db
rm -f data/node-1/state-machine.db-wal
rm -f data/node-1/state-machine.db-shm";
/// The conversion back to redb. The guide's FAQ lacks it, but the node's refusal prints it.
const CONVERT_BACK: &str = "aspen-migrate --source ../backup/state-machine.db \
     --target node-1/state-machine.redb --verify";

fn healthy(storage: &str, last_applied: u64) -> String {
    format!(r#"{{"status":"healthy","storage":"{storage}","last_applied":{last_applied}}}"#)
}

fn read_test_key(operator: &Operator) -> Value {
    let command = "curl http://localhost:8080/api/kv/test_key";
    serde_json::from_str(&operator.curl(command, "GET", "/api/kv/test_key", "")).unwrap()
}

fn write_test_key(operator: &Operator) -> Value {
    let body = r#"{"value":"test_value"}"#;
    serde_json::from_str(&operator.curl(WRITE, "POST", "/api/kv/test_key", body)).unwrap()
}

/// Restores the backup. The guide tells the operator to fill in its time stamp.
fn restore_backup(operator: &Operator) {
    let names = listing(&operator.data()).into_iter();
    let mut backups = names.filter(|name| name.starts_with("state-machine.redb.backup-"));
    let backup = backups.next().unwrap();
    assert_eq!(backups.next(), None);
    let command =
        "cp data/node-1/state-machine.redb.backup-TIMESTAMP data/node-1/state-machine.redb";
    operator.run_ok(&command.replace("state-machine.redb.backup-TIMESTAMP", &backup));
}

#[test]
fn every_step_of_the_migration_does_what_the_guide_shows() {
    let operator = Operator::new();
    operator.run_ok(BACKUP);
    let listed = operator.run_ok("ls -lh data/node-1/state-machine.redb*");
    assert_eq!(listed.lines().count(), 2, "{listed}");
    if find("rsync").is_some() {
        operator.run_ok("rsync -av data/node-1/state-machine.redb.backup-* /backup/aspen/");
    }
    // This fixture has applied as many entries as the guide's example.
    let expected = GUIDE.replace("index=1235", "index=1234");
    assert_eq!(operator.run_ok(MIGRATE), expected);
    operator.set_backend("redb", "sqlite");

    let mut node = operator.launch().start();
    assert_eq!(node.ready(), operator.address());
    operator.wait_for_log_line("INFO aspen::raft: Storage backend initialized: sqlite\n");
    operator.wait_for_log_line("INFO aspen::raft: State machine loaded: last_applied=1234\n");
    assert_eq!(operator.health(), healthy("sqlite", 1234));

    let before = read_test_key(&operator);
    assert_eq!(before["key"], "test_key");
    assert!(
        before["value"].as_str().unwrap().starts_with("value "),
        "{before}"
    );
    let written = write_test_key(&operator);
    // The start has written the empty entry 1235.
    let expected = json!({ "key": "test_key", "value": "test_value", "index": 1236 });
    assert_eq!(written, expected);
    assert_eq!(
        read_test_key(&operator),
        json!({ "key": "test_key", "value": "test_value" })
    );
    assert_eq!(operator.health(), healthy("sqlite", 1236));

    let wal = operator.run_ok("ls -lh data/node-1/state-machine.db-wal");
    assert_eq!(wal.lines().count(), 1, "{wal}");
    let command = "curl -X POST http://localhost:8080/admin/checkpoint";
    let done = operator.curl(command, "POST", "/admin/checkpoint", "");
    let done: Value = serde_json::from_str(&done).unwrap();
    assert!(done["wal_pages"].as_u64().unwrap() > 0, "{done}");
    assert_eq!(
        (&done["checkpointed"], &done["wal_bytes_after"]),
        (&json!(true), &json!(0))
    );
    let activity = operator.run_ok(r#"grep "WAL checkpoint" /var/log/aspen/node.log"#);
    assert!(!activity.is_empty());

    // All migrated rows are present. Only the row that the test wrote differs.
    node.stop().with(0);
    let mut rows = read::sqlite_table(
        &operator.path("data/node-1/state-machine.db"),
        "state_machine_kv",
    );
    let old = before["value"].as_str().unwrap();
    rows.insert(b"test_key".into(), old.into());
    assert_eq!(read::rows_sha256(&rows), operator.state.rows_sha256);
}

#[test(slow)]
fn a_node_stops_by_the_guides_request_and_by_its_signal() {
    let operator = Operator::new();
    for (backend, way) in [
        ("redb", "request"),
        ("redb", "signal"),
        ("sqlite", "request"),
        ("sqlite", "signal"),
    ] {
        let mut node = operator
            .launch()
            .env("ASPEN_STORAGE_BACKEND", backend)
            .start();
        node.ready();
        let written = write_test_key(&operator);
        let pid = node.pid();
        if way == "request" {
            let command = "curl -X POST http://localhost:8080/admin/shutdown";
            let response = operator.curl(command, "POST", "/admin/shutdown", "");
            assert_eq!(response, r#"{"status":"stopping"}"#);
        } else {
            // Not the guide's pkill, which would stop the nodes of other tests.
            node.signal(Signal::SIGTERM);
        }
        let ended = node.end().with(0);
        assert!(
            ended
                .notifications
                .iter()
                .any(|message| message.starts_with("STOPPING=1")),
            "{ended:?}"
        );
        // "Wait for clean shutdown (check logs)"; "Verify the process has stopped".
        operator.wait_for_log_line("Stopped in ");
        assert!(operator.process_is_gone(pid));
        // The stop was clean: a new start finds the last write in the files.
        let mut node = operator
            .launch()
            .env("ASPEN_STORAGE_BACKEND", backend)
            .start();
        assert!(Some(last_applied(node.ready())) >= written["index"].as_u64());
        assert_eq!(read_test_key(&operator)["value"], "test_value");
        node.stop().with(0);
        operator.run_ok("rm log/node.log");
    }
}

#[test]
fn the_environment_may_choose_sqlite_as_the_guide_says() {
    let operator = Operator::new();
    // export ASPEN_STORAGE_BACKEND=sqlite
    let mut node = operator
        .launch()
        .env("ASPEN_STORAGE_BACKEND", "sqlite")
        .start();
    node.ready();
    assert_eq!(operator.health(), healthy("sqlite", 1234));
    node.stop().with(0);
}

#[test(slow)]
fn the_guides_manual_checkpoint_truncates_the_log_under_a_running_node() {
    let operator = Operator::new();
    operator.set_backend("redb", "sqlite");
    let mut node = operator.launch().start();
    let address = node.ready();
    let wal = operator.path("data/node-1/state-machine.db-wal");
    for round in 0..3 {
        put(address, "before", &format!("value {round}"));
        flush(address);
        assert!(wal.metadata().unwrap().len() > 0);
        if find("sqlite3").is_some() {
            let command =
                r#"sqlite3 data/node-1/state-machine.db "PRAGMA wal_checkpoint(TRUNCATE);""#;
            // The node may be running its own checkpoint at this moment.
            let since = std::time::Instant::now();
            while operator.run_ok(command) != "0|0|0\n" {
                assert!(since.elapsed().as_secs() < 60, "it is always busy");
            }
        } else {
            let database = operator.path("data/node-1/state-machine.db");
            let done = read::query(&database, "PRAGMA wal_checkpoint(TRUNCATE);");
            assert_eq!(done, [["0", "0", "0"]]);
        }
        assert_eq!(wal.metadata().unwrap().len(), 0);
        let found = value(address, "before").unwrap();
        assert_eq!(found, format!("value {round}"));
    }
    put(address, "after", "a value");
    node.stop().with(0);
    let mut node = operator.launch().start();
    let address = node.ready();
    assert_eq!(value(address, "after").as_deref(), Some("a value"));
    node.stop().with(0);
}

/// Makes one write of every kind. Returns the expected value of each key.
fn later_writes(address: SocketAddr) -> Vec<(&'static str, Option<&'static str>)> {
    let mut client = Client::new(address);
    let mut fetch = |method: &str, target: &str, body: Option<Value>| {
        let response = client.request(method, target, body.as_ref()).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    };
    fetch(
        "POST",
        "/api/kv/test_key",
        Some(json!({ "value": "later" })),
    );
    fetch("PUT", "/api/kv/new/key", Some(json!({ "value": "new" })));
    fetch("PUT", "/api/kv/gone", Some(json!({ "value": "soon gone" })));
    fetch("DELETE", "/api/kv/gone", None);
    let compare = json!({ "value": "compared", "expect": "new" });
    fetch("POST", "/api/kv/new/key", Some(compare));
    let batch = json!({ "set": [{ "key": "b1", "value": "1" }, { "key": "b2", "value": "2" }], "delete": ["b0"] });
    fetch("POST", "/api/kv", Some(batch));
    vec![
        ("test_key", Some("later")),
        ("new/key", Some("compared")),
        ("gone", None),
        ("b1", Some("1")),
        ("b2", Some("2")),
    ]
}

fn assert_holds(address: SocketAddr, expected: &[(&str, Option<&str>)]) {
    for (key, expected) in expected {
        assert_eq!(value(address, key).as_deref(), *expected, "{key}");
    }
}

#[test]
fn the_guides_rollback_catches_up_with_every_write_that_came_after_the_migration() {
    let operator = Operator::new();
    operator.run_ok(BACKUP);
    operator.run_ok(MIGRATE);
    operator.set_backend("redb", "sqlite");
    let mut node = operator.launch().start();
    let expected = later_writes(node.ready());
    let last = last_applied(operator.address());
    assert!(last > 1234);
    node.stop().with(0);

    operator.run_ok(REMOVE);
    restore_backup(&operator);
    operator.set_backend("sqlite", "redb");
    let mut node = operator.launch().start();
    let address = node.ready();
    // Should show storage="redb"
    assert_eq!(operator.health(), healthy("redb", last));
    assert_holds(address, &expected);
    // The node accepts writes on redb, and a second migration keeps them.
    assert_eq!(put(address, "on-redb", "a value"), last + 2);
    node.stop().with(0);
    operator.set_backend("redb", "sqlite");
    let mut node = operator.launch().start();
    let address = node.ready();
    assert_eq!(operator.health(), healthy("sqlite", last + 2));
    assert_holds(address, &expected);
    assert_holds(address, &[("on-redb", Some("a value"))]);
    node.stop().with(0);
}

#[test(slow)]
fn a_rollback_that_needs_purged_entries_is_refused_and_the_advised_conversion_loses_nothing() {
    let operator = Operator::new();
    operator.run_ok(BACKUP);
    operator.run_ok(MIGRATE);
    operator.set_backend("redb", "sqlite");
    let mut node = operator
        .launch()
        .env("ASPEN_RAFT__LOG_KEEP", "1MiB")
        .start();
    let address = node.ready();
    let expected = later_writes(address);
    let large = "x".repeat(100_000);
    for n in 0..20 {
        put(address, &format!("large-{n}"), &large);
    }
    common::corruption::back_up_elsewhere(address);
    let purged = |response: &common::node::Response| response.json()["last_purged"].as_u64();
    let status = until(
        || get(address, "/status"),
        |response| purged(response) > Some(1234),
    );
    let (purged, last) = (purged(&status).unwrap(), last_applied(address));
    node.stop().with(0);

    // A careful operator's own copy; then the guide's rollback.
    operator.run_ok("cp data/node-1/state-machine.db /backup/aspen/");
    operator.run_ok(REMOVE);
    restore_backup(&operator);
    operator.set_backend("sqlite", "redb");
    let mut node = operator.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    let ended = node.end().with(65);
    let ways = [
        "aspen-migrate --source",
        "state-machine.db",
        "state-machine.redb",
    ];
    for text in [&ended.log, ended.notifications.last().unwrap()] {
        assert!(
            text.contains("State machine corruption detected"),
            "{ended:?}"
        );
        // Another purge may have followed the status.
        let is_named = |index| text.contains(&format!("index={index}:"));
        assert!((purged..=last).any(is_named), "{purged}: {ended:?}");
        for name in ways.into_iter().chain(["index=1234"]) {
            assert!(text.contains(name), "no {name:?}: {ended:?}");
        }
    }
    operator.wait_for_log_line("State machine corruption detected");

    operator.run_ok("rm data/node-1/state-machine.redb");
    let out = operator.run_ok(&format!("cd data; {}", CONVERT_BACK));
    assert!(out.contains("Verification passed!"), "{out}");
    let mut node = operator.launch().start();
    let address = node.ready();
    assert_eq!(operator.health(), healthy("redb", last));
    assert_holds(address, &expected);
    for n in 0..20 {
        assert_eq!(
            value(address, &format!("large-{n}")).as_deref(),
            Some(&*large)
        );
    }
    assert_eq!(put(address, "on-redb", "a value"), last + 2);
    node.stop().with(0);
}
