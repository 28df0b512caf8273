//! A broken invariant ends the whole node with exit code 70, on whichever thread it is found.
#![cfg(debug_assertions)] // release builds cannot be made to break one

use common::client::{Client, flush, put, value};
use common::fixture::scratch;
use common::node::node_on;
use common::read;
use serde_json::json;

/// Breaks `invariant` during a write. Returns whether the write has got a response, and whether the database
/// has it.
fn write_with_broken(invariant: &str) -> (bool, bool) {
    let dir = scratch();
    let (data, file) = (dir.join("data"), dir.join("invariant"));
    let mut node = node_on(&data).env("ASPEN_TEST_BREAK_FILE", &file).start();
    let address = node.ready();
    put(address, "before", "kept");
    flush(address);
    std::fs::write(&file, invariant).unwrap();
    let body = json!({"value": "unconfirmed"});
    let response = Client::new(address).request("PUT", "/api/kv/during", Some(&body));
    let ended = node.end();
    assert_eq!(ended.code(), Some(70), "{ended:?}");
    let message = format!("an invariant is broken: {invariant}");
    assert!(ended.log.contains(&message), "{ended:?}");
    let rows = read::sqlite_table(&data.join("state-machine.db"), "state_machine_kv");

    let mut node = node_on(&data).start();
    assert_eq!(value(node.ready(), "before").as_deref(), Some("kept"));
    node.stop().with(0);
    (response.is_ok(), rows.contains_key(b"during".as_slice()))
}

#[test(slow)]
fn an_invariant_that_is_broken_before_a_write_ends_the_node_without_that_write() {
    for invariant in [
        // On the thread of the Raft log, which turns other panics into errors.
        "operations become durable in order",
        // In a task of the event loop.
        "the state machine never gets ahead of the durable log",
    ] {
        assert_eq!(write_with_broken(invariant), (false, false), "{invariant}");
    }
    // On the thread that flushes, within its transaction. The response may come first.
    assert!(!write_with_broken("the position changes with the rows").1);
}

#[test(slow)]
fn an_invariant_that_is_broken_after_a_write_ends_the_node_without_a_response() {
    let invariant = "a read sees each write before its client or a watcher hears of it";
    assert!(!write_with_broken(invariant).0);
}
