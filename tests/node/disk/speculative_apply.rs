//! Faults that hit a transaction which a single node runs while its Raft log syncs.

use std::net::SocketAddr;
use std::path::Path;

use common::client::{Client, put, send_request, value};
use common::corruption::{KEY, assert_no_alarm, fill, flip_bit};
use common::disk::inject_fault;
use common::fixture::scratch;
use common::has;
use common::load::{under_load, writers};
use common::node::{Node, get, node_on};
use serde_json::json;

/// Makes a node log each speculation. Unlike a metric, these lines outlast a kill.
pub(crate) const LOG_FILTER: &str = "info,aspen::raft::speculative_apply=trace";

/// The number of speculative transactions in `log` that were committed.
pub(crate) fn commits(log: &str) -> usize {
    log.matches(": committed=true").count()
}

fn assert_rolled_back(log: &str, index: u64) {
    assert!(
        log.contains(&format!("entry {index}: committed=false")),
        "{log}"
    );
}

fn start(dir: &Path) -> Node {
    node_on(dir).env("ASPEN_LOG__FILTER", LOG_FILTER).start()
}

fn is_acknowledged(address: SocketAddr, key: &str) -> bool {
    let body = json!({"value": "new"});
    let response = Client::new(address).request("PUT", &format!("/api/kv/{key}"), Some(&body));
    response.is_ok_and(|response| response.status == 200)
}

#[test]
fn a_write_whose_log_sync_fails_does_not_reach_the_database() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = start(&dir);
    let address = node.ready();
    let before = put(address, "key", "old");
    let _failing = inject_fault(node.pid(), &["raft-log"], "fdatasync", "error=EIO", None);
    assert!(!is_acknowledged(address, "key"));
    assert_rolled_back(&node.end().with(74).log, before + 1);
    let database = rusqlite::Connection::open(dir.join("state-machine.db")).unwrap();
    let select = "SELECT value FROM state_machine_kv";
    let stored: String = database.query_row(select, [], |row| row.get(0)).unwrap();
    assert_eq!(stored, "old");
}

#[test]
fn a_disk_error_in_the_commit_is_not_hidden_by_a_second_attempt() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = start(&dir);
    let address = node.ready();
    let before = put(address, "key", "old");
    let wal = dir.join("state-machine.db-wal");
    let _failing = inject_fault(
        node.pid(),
        &["apply"],
        "pwrite64",
        "error=EIO:when=1",
        Some(&wal),
    );
    assert!(!is_acknowledged(address, "key"));
    assert_rolled_back(&node.end().with(74).log, before + 1);
}

#[test]
fn a_write_that_finds_the_disk_full_is_applied_once_there_is_space() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = start(&dir);
    let address = node.ready();
    let before = put(address, "key", "old");
    let wal = dir.join("state-machine.db-wal");
    let full = inject_fault(
        node.pid(),
        &["apply"],
        "pwrite64",
        "error=ENOSPC:when=1",
        Some(&wal),
    );
    assert!(is_acknowledged(address, "key"));
    drop(full);
    assert_eq!(value(address, "key").unwrap(), "new");
    assert_no_alarm(address);
    assert_rolled_back(&node.stop().with(0).log, before + 1);
}

#[test]
fn a_write_that_meets_a_corrupt_page_reports_the_corruption() {
    let dir = scratch();
    let mut node = start(&dir);
    let address = node.ready();
    fill(address);
    // A start reads the keys of the last entries.
    for _ in 0..70 {
        put(address, "zz", "");
    }
    node.stop().with(0);
    flip_bit(&dir.join("state-machine.db"));
    let mut node = start(&dir);
    let address = node.ready();
    let before = put(address, "zz", "");
    assert!(!is_acknowledged(address, KEY));
    let status = get(address, "/status").json();
    assert_eq!(status["integrity"]["history"]["findings"], 1, "{status}");
    assert_eq!(status["last_applied"], before);
    assert_rolled_back(&node.stop().log, before + 1);
}

#[test]
fn a_watch_can_begin_at_any_index_that_the_node_has_reported() {
    let dir = common::memory::quick_dir();
    let mut node = start(dir.path());
    let address = node.ready();
    under_load(&mut writers(1, 100), address, || {
        for _ in 0..200 {
            let index = &get(address, "/status").json()["last_applied"];
            let response = send_request(
                address,
                "GET",
                &format!("/api/watch?wait=0&after={index}"),
                None,
            );
            assert_eq!(response.status, 200, "{response:?}");
        }
    });
    assert!(commits(&node.stop().with(0).log) > 0);
}
