//! Hundreds of requests wait for a disk that hangs, and whoever asks how the node is gets an answer
//! at once; the watchdog is fed, and a signal to stop is obeyed.
//!
//! Needs root, to have a file system hang.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread::spawn;
use std::time::{Duration, Instant};

use crate::common::client::{Client, eventually, put};
use crate::common::disk::{Disk, is_root, slow};
use crate::common::fixture::scratch;
use crate::common::has;
use crate::common::node::{Node, get, node_on};
use nix::sys::signal::Signal;
use serde_json::json;

/// Requests of each kind that wait.
const MANY: usize = 60;
/// What counts as frozen: what waits for this disk waits for ever, and a machine may pause.
const FROZEN: Duration = Duration::from_secs(20);
/// For how long the node is asked.
const ASKED: Duration = Duration::from_secs(2);

/// What may wait for the disk: kinds that have places of their own, and kinds that share them.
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
        // One may end meanwhile.
        let name = std::fs::read_to_string(thread.path().join("comm")).ok()?;
        Some(name.trim_end().to_owned())
    });
    names.collect()
}

fn assert_answers(address: SocketAddr, targets: &[&str]) {
    for target in targets {
        let asked = Instant::now();
        let answer = get(address, target);
        let took = asked.elapsed();
        assert!([200, 503].contains(&answer.status), "{target}: {answer:?}");
        assert!(took < FROZEN, "{target} took {took:?}");
    }
}

#[test]
fn while_hundreds_of_requests_wait_for_the_disk_the_node_tells_how_it_is_and_stops() {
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
                    .ask(method, target, body.as_ref())
                    .map(drop)
            });
        }
    }
    let asked = Instant::now();
    while asked.elapsed() < ASKED {
        assert_answers(address, &["/livez", "/health", "/status", "/metrics"]);
        assert_answers(address, &["/api/kv/before?consistency=stale"]);
        // Each has a connection to the database of its own, which is open already: to open
        // one, SQLite changes the owner of a file where it runs as root.
        let pages = [(); 8].map(|()| {
            spawn(move || assert_answers(address, &["/api/kv?prefix=&consistency=stale"]))
        });
        for page in pages {
            page.join().unwrap();
        }
        assert!(node.says("WATCHDOG=1"));
    }
    let threads = threads(&node);
    assert!(threads.contains("event-loop"), "{threads:?}");
    let nameless = threads.iter().filter(|name| name.starts_with("tokio"));
    assert_eq!(nameless.count(), 0, "{threads:?}");

    node.signal(Signal::SIGTERM);
    assert!(node.says("STOPPING=1"));
    drop(frozen);
    node.end().with(0);
}

/// Only writes were watched: a node that was only read from stayed healthy while no read ended.
#[test]
fn a_disk_that_hangs_in_reads_is_told_though_nothing_is_written() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "value");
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

/// How a thread waits, by its name: `D` if for a disk, and the system call, `-1` if it only uses memory.
fn waits(node: &Node) -> Vec<(String, String, String)> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let waits = threads.flatten().filter_map(|thread| {
        // One may end meanwhile.
        let read = |name| std::fs::read_to_string(thread.path().join(name)).ok();
        let state = read("stat")?.rsplit_once(") ")?.1[..1].to_owned();
        let call = read("syscall")?.split_whitespace().next()?.to_owned();
        Some((read("comm")?.trim_end().to_owned(), state, call))
    });
    waits.collect()
}

/// SQLite's checkpoint begins with a write to memory that a file is mapped to. On many kernels the whole
/// process stands still if that waits for the disk.
#[test]
fn a_checkpoint_on_a_disk_that_hangs_waits_in_a_system_call() {
    if !is_root("a disk that hangs") {
        return;
    }
    let disk = Disk::ext4(256 << 20);
    let mut node = node_on(&disk.path().join("data")).start();
    let address = node.ready();
    put(address, "key", "value");
    // Whoever reads first after a write notes that in the same memory.
    assert_answers(address, &["/api/kv/key?consistency=stale"]);
    let frozen = disk.freeze();
    // It begins after some seconds without a write.
    let is_checkpointing =
        |(name, state, _): &(String, String, String)| name == "checkpoint" && state == "D";
    let mut looks = 0;
    eventually("a checkpoint waits for the disk", || {
        let waits = waits(&node).iter().any(is_checkpointing);
        looks = if waits { looks + 1 } else { 0 };
        // It does something with the disk before.
        looks == 20
    });
    let mut waits = waits(&node);
    waits.retain(|(_, state, call)| state == "D" && call == "-1");
    assert!(waits.is_empty(), "{waits:?}");
    drop(frozen);
    node.stop().with(0);
}
