//! A broken invariant ends the whole node with exit code 70, on whichever thread it is found.
#![cfg(debug_assertions)] // release builds cannot be made to break one

use common::client::{Client, put, value};
use common::fixture::scratch;
use common::node::node_on;
use common::read;
use serde_json::json;

/// Breaks `invariant` during a write, which must get no response. Returns whether the database has the write.
fn write_with_broken(invariant: &str) -> bool {
    let dir = scratch();
    let (data, file) = (dir.join("data"), dir.join("invariant"));
    let mut node = node_on(&data).env("ASPEN_TEST_BREAK_FILE", &file).start();
    let address = node.ready();
    put(address, "before", "kept");
    std::fs::write(&file, invariant).unwrap();
    let body = json!({"value": "unconfirmed"});
    let response = Client::new(address).request("PUT", "/api/kv/during", Some(&body));
    assert!(response.is_err(), "{invariant}: {response:?}");
    let ended = node.end();
    assert_eq!(ended.code(), Some(70), "{ended:?}");
    let message = format!("an invariant is broken: {invariant}");
    assert!(ended.log.contains(&message), "{ended:?}");
    let rows = read::sqlite_table(&data.join("state-machine.db"), "state_machine_kv");

    let mut node = node_on(&data).start();
    assert_eq!(value(node.ready(), "before").as_deref(), Some("kept"));
    node.stop().with(0);
    rows.contains_key(b"during".as_slice())
}

#[test(slow)]
fn an_invariant_that_is_broken_before_a_write_ends_the_node_without_that_write() {
    for invariant in [
        // On the thread of the Raft log, which turns other panics into errors.
        "operations become durable in order",
        // In a task of the event loop.
        "the state machine never gets ahead of the durable log",
        // On the thread that applies entries, within its transaction.
        "the position changes with the rows",
    ] {
        assert!(!write_with_broken(invariant), "{invariant}");
    }
}

#[test(slow)]
fn an_invariant_that_is_broken_after_a_write_ends_the_node_without_a_response() {
    write_with_broken("a read sees each write before its client or a watcher hears of it");
}
