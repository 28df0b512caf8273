//! While another program holds a lock on the database, the node keeps answering, and names the
//! process that blocks writes.
//!
//! Regression: the event loop used to apply entries. After `BEGIN IMMEDIATE` in `sqlite3` and one
//! write, the node answered nothing, not even health checks or a signal to stop.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use common::client::flush;
use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{Response, bare_node, get, node_on, reserved_address, send, until_listening};
use nix::sys::signal::Signal;
use rusqlite::Connection;

/// How long to wait before the test fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Less than writes and reads wait for a lock that the node has noticed.
const SHORT: Duration = Duration::from_secs(4);

fn put(address: SocketAddr, key: &str) -> Response {
    send(
        address,
        "PUT",
        &format!("/api/kv/{key}"),
        r#"{"value":"v"}"#,
    )
}

/// Opens the database of the node at `address` from the test process, and runs `sql` to take a lock.
fn hold_lock(dir: &Path, address: SocketAddr, sql: &str) -> Connection {
    flush(address);
    let connection = Connection::open(dir.join("state-machine.db")).unwrap();
    connection.execute_batch(sql).unwrap();
    connection
}

/// Sends requests that must never block, until `done` finishes. The lock is held throughout, so a
/// request that waits for it fails or never ends.
fn probe<T>(address: SocketAddr, done: &JoinHandle<T>) {
    while !done.is_finished() {
        for (path, status) in [
            ("/livez", 200),
            ("/api/kv/before?consistency=stale", 200),
            ("/api/kv/before", 200),
            ("/api/kv/during", 200),
            ("/status", 200),
            ("/metrics", 200),
        ] {
            assert_eq!(get(address, path).status, status, "{path}");
        }
        sleep(Duration::from_millis(50));
    }
}

fn wait_for(what: &str, mut happens: impl FnMut() -> bool) {
    let since = Instant::now();
    while !happens() {
        assert!(since.elapsed() < TIMEOUT, "never: {what}");
        sleep(Duration::from_millis(20));
    }
}

/// Waits until the node reports that entries wait for a lock. Returns the message.
fn until_locked(address: SocketAddr) -> String {
    let mut message = None;
    wait_for("a lock is reported", || {
        let health = get(address, "/health").json();
        let lock = &health["checks"]["lock"]["message"];
        message = lock.as_str().map(str::to_owned);
        assert!(
            message.is_none() || health["status"] == "degraded",
            "{health}"
        );
        message.is_some()
    });
    message.unwrap()
}

#[test(slow)]
fn a_write_lock_of_another_program_blocks_only_writes() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(put(address, "before").status, 200);
    let lock = hold_lock(&dir, address, "BEGIN IMMEDIATE");
    let holder = format!("process {} (", std::process::id());

    // The node notices the lock when it flushes this write.
    assert_eq!(put(address, "during").status, 200);
    let message = until_locked(address);
    assert!(
        message.contains(&holder) && message.contains("write lock"),
        "{message}"
    );
    let waiting = spawn(move || put(address, "refused"));
    probe(address, &waiting);
    let refused = waiting.join().unwrap();
    let code = refused.error_code();
    assert_eq!((refused.status, &*code), (503, "storage_locked"));
    assert!(refused.body.contains(&holder), "{refused:?}");
    let snapshot = send(address, "POST", "/admin/snapshot", "");
    assert_eq!(snapshot.error_code(), "storage_locked", "{snapshot:?}");
    // Without the flush, these would lack an acknowledged write.
    for path in ["/admin/backup", "/admin/digest"] {
        let refused = get(address, path);
        assert_eq!(refused.error_code(), "storage_locked", "{refused:?}");
    }
    let metrics = get(address, "/metrics").body;
    assert!(metrics.lines().any(|line| line == "aspen_storage_locked 1"));

    lock.execute_batch("COMMIT").unwrap();
    wait_for("healthy", || get(address, "/health").status == 200);
    assert_eq!(get(address, "/api/kv/during").status, 200);
    assert_eq!(get(address, "/api/kv/refused").status, 404);
    assert_eq!(put(address, "after").status, 200);
    let log = node.stop().with(0).log;
    for once in ["Nothing is applied for the moment", "The lock is gone"] {
        assert_eq!(log.matches(once).count(), 1, "{once}: {log}");
    }
}

/// Regression: all reads shared ten permits, and the blocked reads held all of them.
#[test(slow)]
fn reads_that_wait_for_a_lock_report_it_and_block_no_stale_read() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 2]).started();
    let follower = cluster.followers()[0];
    let address = cluster.address(follower);
    assert_eq!(put(address, "before").status, 200);
    assert_eq!(get(address, "/api/kv/before").status, 200);
    let lock = hold_lock(&cluster.data(follower), address, "BEGIN IMMEDIATE");
    let since = Instant::now();
    assert_eq!(put(address, "during").status, 200);
    until_locked(address);
    // The first write is in the buffer. This one has to wait for its flush.
    assert_eq!(put(cluster.address(cluster.leader()), "later").status, 200);
    let waiting: Vec<_> = (0..30)
        .map(|_| {
            // Send them one after another, so that they are not batched.
            sleep(Duration::from_millis(20));
            spawn(move || get(address, "/api/kv/before"))
        })
        .collect();
    let stale = get(address, "/api/kv/before?consistency=stale");
    assert_eq!(stale.status, 200);
    let wait = waiting.iter().all(|read| !read.is_finished());
    assert!(wait || since.elapsed() > SHORT, "they do not wait");
    for read in waiting {
        let response = read.join().unwrap();
        let code = response.error_code();
        assert_eq!(
            (response.status, &*code),
            (503, "storage_locked"),
            "{response:?}"
        );
    }
    drop(lock);
    wait_for("healthy", || get(address, "/health").status == 200);
    assert_eq!(get(address, "/api/kv/during").status, 200);
    cluster.stop(follower);
}

/// A machine that pauses makes any lock long, so the node's own measure of it counts. How long a
/// write waits is tested in `raft::shared_state`, with a clock that the test moves.
#[test]
fn no_write_fails_because_of_a_brief_lock() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let lock = hold_lock(&dir, address, "BEGIN IMMEDIATE");
    assert_eq!(put(address, "first").status, 200);
    until_locked(address);
    let second = spawn(move || put(address, "second"));
    wait_for("the write waits", || {
        let metrics = get(address, "/metrics").body;
        // The request for the metrics is the other one.
        metrics.contains("\naspen_http_requests_in_flight 2\n") || second.is_finished()
    });
    lock.execute_batch("COMMIT").unwrap();
    let response = second.join().unwrap();
    wait_for("healthy", || get(address, "/health").status == 200);
    let log = node.stop().with(0).log;
    let (_, rest) = log.split_once("The lock is gone after ").unwrap();
    let lasted = Duration::from_millis(rest.split(' ').next().unwrap().parse().unwrap());
    println!("the lock lasted {lasted:?}");
    assert!(response.status == 200 || lasted > SHORT, "{response:?}");
}

#[test]
fn a_node_stops_in_spite_of_a_lock_and_loses_nothing() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(put(address, "before").status, 200);
    let lock = hold_lock(&dir, address, "BEGIN IMMEDIATE");
    assert_eq!(put(address, "during").status, 200);
    until_locked(address);
    node.signal(Signal::SIGTERM);
    assert!(node.end().with(0).log.contains("only in the Raft log"));
    drop(lock);
    let copied = common::convert(&dir.join("state-machine.db"), &dir.join("copy"), &[]);
    assert!(copied.err.contains("lacks the latest writes"), "{copied:?}");

    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(get(address, "/api/kv/during").status, 200);
    node.stop().with(0);
}

/// Regression test: health said only `starting`, and the service manager heard nothing.
#[test(slow)]
fn a_start_that_has_entries_to_apply_names_the_lock_that_it_waits_for() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(put(address, "before").status, 200);
    let lock = hold_lock(&dir, address, "BEGIN IMMEDIATE");
    assert_eq!(put(address, "during").status, 200);
    until_locked(address);
    node.stop().with(0);

    let address = reserved_address();
    let launch = bare_node().arguments(["--data-dir".as_ref(), dir.as_os_str()]);
    let mut node = launch.env("ASPEN_HTTP_ADDR", address.to_string()).start();
    until_listening(address);
    let holder = format!("process {} (", std::process::id());
    assert!(until_locked(address).contains(&holder));
    assert!(node.wait_for_notification(&holder));
    assert!(put(address, "refused").body.contains(&holder));
    drop(lock);
    node.ready();
    assert_eq!(get(address, "/api/kv/during").status, 200);
    assert_eq!(get(address, "/api/kv/refused").status, 404);
    node.stop().with(0);
}

#[test(slow)]
fn a_checkpoint_that_a_reader_blocks_names_the_reader() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(put(address, "before").status, 200);
    let reader = hold_lock(
        &dir,
        address,
        "BEGIN; SELECT count(*) FROM state_machine_kv",
    );
    assert_eq!(put(address, "during").status, 200);
    let busy = send(address, "POST", "/admin/checkpoint", "");
    let code = busy.error_code();
    assert_eq!((busy.status, &*code), (503, "checkpoint_busy"), "{busy:?}");
    let holder = format!("process {} (", std::process::id());
    assert!(busy.body.contains(&holder), "{busy:?}");
    reader.execute_batch("COMMIT").unwrap();
    let done = send(address, "POST", "/admin/checkpoint", "");
    assert_eq!(done.status, 200, "{done:?}");
    node.stop().with(0);
}

#[test]
fn a_node_starts_while_another_program_keeps_a_write_open() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(put(address, "before").status, 200);
    let lock = hold_lock(&dir, address, "BEGIN IMMEDIATE");
    node.signal(Signal::SIGKILL);
    node.end();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let stale = get(address, "/api/kv/before?consistency=stale");
    assert_eq!(stale.status, 200, "{stale:?}");
    assert_eq!(get(address, "/api/kv/before").status, 200);
    lock.execute_batch("COMMIT").unwrap();
    wait_for("healthy", || get(address, "/health").status == 200);
    assert_eq!(put(address, "after").status, 200);
    node.stop().with(0);
}
