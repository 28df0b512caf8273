//! While hundreds of requests wait for a hung disk, the node still answers status requests at once,
//! feeds the watchdog and obeys a signal to stop.
//!
//! Needs root, to have a file system hang.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread::spawn;
use std::time::{Duration, Instant};

use common::client::{Client, eventually, flush, put};
use common::disk::{Disk, is_root, slow};
use common::fixture::scratch;
use common::has;
use common::node::{Node, get, node_on};
use nix::sys::signal::Signal;
use serde_json::json;

/// Requests of each kind that wait.
const MANY: usize = 60;
/// How long the test polls the node.
const POLL_TIME: Duration = Duration::from_secs(2);

/// Requests that may wait for the disk. Some kinds have their own concurrency limit, others share
/// one.
fn requests() -> Vec<(&'static str, &'static str, Option<serde_json::Value>)> {
    vec![
        ("PUT", "/api/kv/during", Some(json!({ "value": "v" }))),
        ("GET", "/api/kv/before", None),
        ("GET", "/api/kv?prefix=", None),
        ("GET", "/admin/backup", None),
        ("GET", "/admin/digest", None),
        ("POST", "/admin/checkpoint", None),
        ("POST", "/admin/snapshot", None),
    ]
}

/// The names of a process's threads.
fn threads(node: &Node) -> BTreeSet<String> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let names = threads.flatten().filter_map(|thread| {
        // A thread may end meanwhile.
        let name = std::fs::read_to_string(thread.path().join("comm")).ok()?;
        Some(name.trim_end().to_owned())
    });
    names.collect()
}

/// The disk stays frozen, so a response that waits for it never comes.
fn assert_responds(address: SocketAddr, targets: &[&str]) {
    for target in targets {
        let response = get(address, target);
        assert!(
            [200, 503].contains(&response.status),
            "{target}: {response:?}"
        );
    }
}

#[test(slow)]
fn while_hundreds_of_requests_wait_for_the_disk_the_node_reports_its_status_and_stops() {
    if !is_root("a disk that hangs") {
        return;
    }
    let disk = Disk::ext4(256 << 20);
    let launch = node_on(&disk.path().join("data")).env("WATCHDOG_USEC", "400000");
    let mut node = launch.start();
    let address = node.ready();
    put(address, "before", "value");

    let frozen = disk.freeze();
    for (method, target, body) in requests() {
        for _ in 0..MANY {
            let body = body.clone();
            // Whether and how it is answered does not matter.
            spawn(move || {
                Client::new(address)
                    .request(method, target, body.as_ref())
                    .map(drop)
            });
        }
    }
    let started = Instant::now();
    while started.elapsed() < POLL_TIME {
        assert_responds(address, &["/livez", "/health", "/status", "/metrics"]);
        assert_responds(address, &["/api/kv/before?consistency=stale"]);
        // Each list uses its own database connection, which must be open already. To open one as
        // root, SQLite changes the owner of a file, which would block.
        let pages = [(); 8].map(|()| {
            spawn(move || assert_responds(address, &["/api/kv?prefix=&consistency=stale"]))
        });
        for page in pages {
            page.join().unwrap();
        }
        assert!(node.wait_for_notification("WATCHDOG=1"));
    }
    let threads = threads(&node);
    assert!(threads.contains("event-loop"), "{threads:?}");
    let unnamed = threads.iter().filter(|name| name.starts_with("tokio"));
    assert_eq!(unnamed.count(), 0, "{threads:?}");

    node.signal(Signal::SIGTERM);
    assert!(node.wait_for_notification("STOPPING=1"));
    drop(frozen);
    node.end().with(0);
}

/// Regression: only writes were monitored. A node without writes stayed healthy while all reads
/// hung.
#[test(slow)]
fn a_disk_that_hangs_in_reads_is_reported_without_any_write() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "value");
    flush(address);
    let hung = slow(node.pid(), &[], "pread64", Duration::from_secs(600));
    let read = spawn(move || get(address, "/api/kv/key"));
    eventually("health tells of the read", || {
        let health = get(address, "/health").json();
        let disk = health["checks"]["disk"]["message"].as_str();
        disk.is_some_and(|disk| disk.contains("a read has waited"))
    });
    drop(hung);
    assert_eq!(read.join().unwrap().json()["value"], "value");
    eventually("healthy", || get(address, "/health").status == 200);
    node.stop().with(0);
}

/// The name, state and system call of each thread. State `D` means that it waits for a disk. System
/// call `-1` means that it waits in a memory access.
fn waits(node: &Node) -> Vec<(String, String, String)> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let waits = threads.flatten().filter_map(|thread| {
        // A thread may end meanwhile.
        let read = |name| std::fs::read_to_string(thread.path().join(name)).ok();
        let state = read("stat")?.rsplit_once(") ")?.1[..1].to_owned();
        let call = read("syscall")?.split_whitespace().next()?.to_owned();
        Some((read("comm")?.trim_end().to_owned(), state, call))
    });
    waits.collect()
}

/// SQLite's checkpoint begins with a write to a memory-mapped file. On many kernels the whole
/// process blocks if that write waits for the disk.
#[test(slow)]
fn a_checkpoint_on_a_disk_that_hangs_waits_in_a_system_call() {
    if !is_root("a disk that hangs") {
        return;
    }
    let disk = Disk::ext4(256 << 20);
    let mut node = node_on(&disk.path().join("data")).start();
    let address = node.ready();
    put(address, "key", "value");
    flush(address);
    // The first read after a write also writes to that mapped file.
    assert_responds(address, &["/api/kv/key?consistency=stale"]);
    let frozen = disk.freeze();
    // A checkpoint begins after some seconds without a write.
    let is_checkpointing =
        |(name, state, _): &(String, String, String)| name == "checkpoint" && state == "D";
    let mut polls_in_a_row = 0;
    eventually("a checkpoint waits for the disk", || {
        let waits = waits(&node).iter().any(is_checkpointing);
        polls_in_a_row = if waits { polls_in_a_row + 1 } else { 0 };
        // Require 20 polls in a row, because the thread briefly uses the disk before that.
        polls_in_a_row == 20
    });
    let mut waits = waits(&node);
    waits.retain(|(_, state, call)| state == "D" && call == "-1");
    assert!(waits.is_empty(), "{waits:?}");
    drop(frozen);
    node.stop().with(0);
}
