//! Deleted data leaves the state machine by a compaction, and is in no backup.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use common::client::{Client, flush, put, send_request, until, value};
use common::fixture::scratch;
use common::load::{under_load, writers};
use common::node::{Launch, get, node_on};
use common::paths::ctl_program;
use common::seed::one_of;
use common::{finished, listing};

const BACKENDS: [(&str, &str); 2] = [
    ("sqlite", "state-machine.db"),
    ("redb", "state-machine.redb"),
];
const KEYS: u64 = 4000;
const VALUE_BYTES: usize = 1000;

fn launch(dir: &Path, backend: &str) -> Launch {
    node_on(dir).env("ASPEN_STORAGE_BACKEND", backend)
}

/// Writes [`KEYS`] keys, and deletes nine of ten. The values say which they are.
fn write_and_delete(address: SocketAddr) {
    let batch = |body: Value| {
        let response = send_request(address, "POST", "/api/kv", Some(&body));
        assert_eq!(response.status, 200, "{response:?}");
    };
    let keys: Vec<_> = (0..KEYS).collect();
    let is_kept = |n: &u64| n.is_multiple_of(10);
    for keys in keys.chunks(500) {
        let pair = |n: &u64| {
            let word = if is_kept(n) { "remains" } else { "removed" };
            json!({ "key": format!("k{n}"), "value": format!("{word:-<VALUE_BYTES$}") })
        };
        batch(json!({ "set": keys.iter().map(pair).collect::<Vec<_>>() }));
    }
    for keys in keys.chunks(500) {
        let delete = keys.iter().filter(|n| !is_kept(n)).map(|n| format!("k{n}"));
        batch(json!({ "delete": delete.collect::<Vec<_>>() }));
    }
    assert_eq!(
        send_request(address, "POST", "/admin/checkpoint", None).status,
        200
    );
}

/// Asserts that the file holds the values that remain, no other, and little else.
fn assert_live_data_only(file: &Path) {
    let bytes = std::fs::read(file).unwrap();
    let count = |word: &[u8]| bytes.windows(word.len()).filter(|at| *at == word).count() as u64;
    assert_eq!(count(b"removed---"), 0, "{file:?}");
    assert!(count(b"remains---") >= KEYS / 10, "{file:?}");
    let written = KEYS * VALUE_BYTES as u64;
    assert!(
        (bytes.len() as u64) < written / 2,
        "{file:?}: {}",
        bytes.len()
    );
}

fn digest(address: SocketAddr) -> Value {
    let mut digest = get(address, "/admin/digest").json();
    digest["last_applied"].take();
    digest
}

/// Regression: the backup was a copy of every page, with the deleted values in them.
#[test(slow)]
fn a_backup_holds_live_data_only() {
    for (backend, _) in one_of(BACKENDS) {
        let dir = scratch();
        let mut node = launch(&dir.join("data"), backend).start();
        let address = node.ready();
        write_and_delete(address);
        let mut backup = Command::new(ctl_program());
        backup.args(["--endpoint", &format!("http://{address}"), "backup"]);
        let run = finished(&backup.arg(dir.join("backup.db")).output().unwrap());
        assert_eq!(run.code, 0, "{run:?}");
        assert_live_data_only(&dir.join("backup.db"));
    }
}

#[test(slow)]
fn a_compaction_gives_back_about_what_the_status_announced_and_keeps_all_data() {
    for (backend, name) in one_of(BACKENDS) {
        let dir = scratch();
        let mut node = launch(&dir, backend).start();
        let address = node.ready();
        let (once, body) = ("Idempotency-Key: once\r\n", json!({ "value": "v" }));
        let write = || Client::new(address).request_with("PUT", "/api/kv/once", once, Some(&body));
        let first = write().unwrap().json();
        write_and_delete(address);
        let reclaimable = |status: &Value| status["storage"]["reclaimable_bytes"].as_u64();
        let half = KEYS * VALUE_BYTES as u64 / 2;
        let status = until(
            || get(address, "/status"),
            |status| reclaimable(&status.json()) > Some(half),
        );
        let announced = reclaimable(&status.json()).unwrap();
        let metrics = get(address, "/metrics").body;
        assert!(metrics.contains("\naspen_storage_reclaimable_bytes "));
        let before = digest(address);

        let done = send_request(address, "POST", "/admin/compact", None).json();
        let bytes = |name: &str| done[name].as_u64().unwrap_or_else(|| panic!("{done}"));
        let freed = bytes("database_bytes_before") - bytes("database_bytes_after");
        assert!(freed >= announced / 10 * 8, "{announced} announced: {done}");
        assert_eq!(digest(address), before);
        assert_eq!(write().unwrap().json()["index"], first["index"]);
        node.stop().with(0);
        assert_live_data_only(&dir.join(name));
        let mut node = launch(&dir, backend).start();
        assert_eq!(digest(node.ready()), before);
    }
}

#[test(slow)]
fn writes_during_compactions_are_kept_although_the_raft_log_is_short() {
    for (backend, _) in one_of(BACKENDS) {
        let dir = scratch();
        let start = || launch(&dir, backend).env("ASPEN_RAFT__LOG_KEEP", "1MiB");
        let mut node = start().start();
        let address = node.ready();
        write_and_delete(address);
        let mut writers = writers(4, 20_000);
        under_load(&mut writers, address, || {
            for _ in 0..10 {
                let done = send_request(address, "POST", "/admin/compact", None);
                assert_eq!(done.status, 200, "{done:?}");
            }
        });
        for writer in &mut writers {
            // The writers also send invalid requests.
            writer.codes.remove("bad_request");
            assert!(
                writer.unknown == 0 && writer.codes.is_empty(),
                "{:?}",
                writer.codes
            );
            writer.check(address);
        }
        drop(node);
        let mut node = start().start();
        let address = node.ready();
        writers.iter_mut().for_each(|writer| writer.check(address));
    }
}

#[test(slow)]
fn a_kill_at_each_file_operation_of_a_compaction_loses_nothing_and_leaves_no_file() {
    for (backend, _) in one_of(BACKENDS) {
        let (root, mut kills) = (scratch(), 0);
        let (dir, trace) = (root.join("data"), root.join("trace"));
        let mut node = launch(&dir, backend).start();
        write_and_delete(node.ready());
        node.stop().with(0);
        let files = listing(&dir);

        let mut node = launch(&dir, backend)
            .env("ASPEN_TEST_CRASH_TRACE", &trace)
            .start();
        let address = node.ready();
        let operations = || {
            std::fs::read_to_string(&trace)
                .unwrap_or_default()
                .lines()
                .count()
        };
        let first = operations() + 1;
        assert_eq!(
            send_request(address, "POST", "/admin/compact", None).status,
            200
        );
        let last = operations();
        node.stop().with(0);

        for point in first..=last {
            let point = point.to_string();
            let mut node = launch(&dir, backend)
                .env("ASPEN_TEST_CRASH_AT", &point)
                .start();
            let address = node.ready();
            put(address, "point", &point);
            let before = digest(address);
            let response = Client::new(address).request("POST", "/admin/compact", None);
            kills += usize::from(response.is_err());
            drop(node);
            let mut node = launch(&dir, backend).start();
            let address = node.ready();
            assert_eq!(digest(address), before, "{backend}, {point}");
            assert_eq!(value(address, "point"), Some(point));
            node.stop().with(0);
            assert_eq!(listing(&dir), files);
        }
        assert!(kills >= 4, "{backend}: {kills} kills");
    }
}

#[test]
fn a_compaction_does_not_drop_a_table_that_an_operator_has_added() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let database = rusqlite::Connection::open(dir.join("state-machine.db")).unwrap();
    database.execute_batch("CREATE TABLE notes(x)").unwrap();
    drop(database);
    let refused = send_request(address, "POST", "/admin/compact", None);
    assert_eq!(refused.error_code(), "refused", "{refused:?}");
    assert!(refused.body.contains("notes"), "{refused:?}");
}

#[test]
fn a_compaction_is_refused_while_another_program_has_the_database_open() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let compact = || send_request(address, "POST", "/admin/compact", None);
    let reader = rusqlite::Connection::open(dir.join("state-machine.db")).unwrap();
    // A connection holds no lock before its first read.
    for keys in 1..=2 {
        let refused = compact();
        assert_eq!(refused.error_code(), "refused", "{refused:?}");
        let process = format!("process {} (", std::process::id());
        assert!(refused.body.contains(&process), "{refused:?}");
        put(address, &keys.to_string(), "later");
        flush(address);
        let count = "SELECT count(*) FROM state_machine_kv";
        assert_eq!(reader.query_row(count, [], |row| row.get(0)), Ok(keys));
    }
    drop(reader);
    assert_eq!(compact().status, 200);
}

#[test]
fn a_node_without_a_file_has_nothing_to_compact() {
    let dir = scratch();
    let mut node = launch(&dir, "memory").start();
    let done = send_request(node.ready(), "POST", "/admin/compact", None);
    assert_eq!(done.json()["compacted"], false, "{done:?}");
}
