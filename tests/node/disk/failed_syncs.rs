//! A disk reports a failed sync only once. The data that it lost must not count as durable.

use std::path::Path;

use nix::sys::signal::Signal;

use common::client::{Client, put};
use common::disk::inject_fault;
use common::fixture::scratch;
use common::has;
use common::node::{Node, get, node_on};

fn start(dir: &Path, backend: &str) -> Node {
    node_on(dir).env("ASPEN_STORAGE_BACKEND", backend).start()
}

/// Regression: the node kept running, and the next checkpoint discarded the only good copy.
#[test(slow)]
fn a_failed_sync_of_a_sqlite_file_stops_the_node_and_the_next_start_recovers_the_data() {
    if !has(&["strace"]) {
        return;
    }
    for (name, when, is_manual) in [
        ("state-machine.db-wal", "", true),
        ("state-machine.db-wal", "", false),
        ("state-machine.db", "", false),
        // Fail every second sync: the first of each pair is SQLite's own.
        ("state-machine.db", ":when=2+2", false),
    ] {
        let dir = scratch();
        let mut node = start(&dir, "sqlite");
        let address = node.ready();
        put(address, "k", "v");
        let (file, error) = (dir.join(name), format!("error=EIO{when}"));
        let _failing = inject_fault(node.pid(), &[], "fsync", &error, Some(&file));
        if is_manual {
            let _ = Client::new(address).request("POST", "/admin/snapshot", None);
        }
        let ended = node.end().with(74);
        let expected = "copies the write-ahead log again";
        assert!(ended.log.contains(expected), "{name}: {ended:?}");
        let mut node = start(&dir, "sqlite");
        assert_eq!(get(node.ready(), "/api/kv/k").json()["value"], "v");
        node.stop().with(0);
    }
}

/// A manual checkpoint makes the kernel write the database back before the sync. The kernel reports
/// an error to that call, and the sync then succeeds.
#[test(slow)]
fn a_checkpoint_whose_pages_cannot_be_written_back_ends_the_node() {
    if !has(&["strace"]) {
        return;
    }
    // ENOSYS means that the file system does not support the call. No data is lost then.
    for (error, is_lost) in [
        ("EIO", true),
        ("ENOSPC", true),
        ("EDQUOT", true),
        ("ENOSYS", false),
    ] {
        let dir = scratch();
        let fault = format!("--inject=sync_file_range:error={error}");
        // As a grandchild, so that the node is the test's child and gets its signals.
        let strace = [
            "strace",
            "-Df",
            "-o/dev/null",
            "--trace=sync_file_range",
            &fault,
        ];
        let mut node = node_on(&dir).wrapped_in(&strace).start();
        let address = node.ready();
        put(address, "k", "v");
        let response = Client::new(address).request("POST", "/admin/checkpoint", None);
        let is_done = response.is_ok_and(|response| response.status == 200);
        assert_eq!(is_done, !is_lost, "{error}");
        if is_lost {
            let ended = node.end().with(74);
            let expected = "copies the write-ahead log again";
            assert!(ended.log.contains(expected), "{error}: {ended:?}");
        } else {
            node.stop().with(0);
        }
    }
}

/// Regression: errors that passed through openraft gave the exit code of a bug.
#[test(slow)]
fn a_start_whose_disk_fails_ends_with_the_code_of_an_io_error() {
    if !has(&["strace"]) {
        return;
    }
    for (backend, name) in [
        ("sqlite", "raft-log.redb"),
        ("sqlite", "raft-log.journal"),
        ("sqlite", "state-machine.db-wal"),
        ("redb", "state-machine.redb"),
    ] {
        let dir = scratch();
        let mut node = start(&dir, backend);
        put(node.ready(), "k", "v");
        node.signal(Signal::SIGKILL);
        node.end().killed();
        let file = format!("-P{}", dir.join(name).display());
        // strace counts the calls of each thread apart, so the first ones reach every step of a start.
        for nth in 1..=3 {
            let fault = format!("--inject=pwrite64,fsync,fdatasync:error=EIO:when={nth}+");
            let strace = ["strace", "-Df", "-o/dev/null", &file, &fault];
            let failing = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend);
            let mut node = failing.wrapped_in(&strace).start();
            if node.wait_for_notification("READY=1") {
                node.signal(Signal::SIGKILL);
            }
            let ended = node.end();
            assert!(
                [None, Some(74)].contains(&ended.code()),
                "{name}, {nth}: {ended:?}"
            );
        }
        let mut node = start(&dir, backend);
        assert_eq!(get(node.ready(), "/api/kv/k").json()["value"], "v");
    }
}

#[test]
fn a_write_to_redb_that_the_disk_fails_is_not_acknowledged() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = start(&dir, "redb");
    let address = node.ready();
    put(address, "k", "v");
    let _failing = inject_fault(node.pid(), &["apply"], "fsync,fdatasync", "error=EIO", None);
    let response =
        Client::new(address).request("PUT", "/api/kv/k", Some(&serde_json::json!({"value": "w"})));
    assert!(response.map_or(true, |response| response.status != 200));
    node.end().with(74);
}
