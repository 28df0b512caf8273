//! Writes resume within two election timeouts after the leader's disk hangs or another program
//! locks its database, if a majority can still write. `tests/simulation` measures this in simulated
//! time. These tests measure it with real processes and disks, and subtract pauses of the machine.
//!
//! Most tests need root, to freeze file systems and to slow down single threads.

use std::time::Duration;

use rusqlite::Connection;
use serde_json::json;

use common::client::{Client, put, until};
use common::cluster::Cluster;
use common::disk::{is_root, slow};
use common::has;
use common::machine::Stopwatch;
use common::node::get;

/// The default.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that does not answer within this time counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a node's disk.
const DISK: u64 = 128 << 20;

/// The time from the start of `fault` on the leader until another node confirms a write.
fn interruption<T>(cluster: &Cluster, fault: impl Fn(u64) -> T) -> Duration {
    for id in cluster.ids() {
        // Wait until the cluster has recovered from the previous fault.
        for path in ["/readyz", "/health"] {
            until(
                || get(cluster.address(id), path),
                |answer| answer.status == 200,
            );
        }
    }
    let leader = cluster.leader();
    let other = cluster.address(cluster.others(leader)[0]);
    put(other, "before", "v");
    let _fault = fault(leader);
    let watch = Stopwatch::start();
    // With an idempotency key, the write is safe to retry at once.
    let key = format!("Idempotency-Key: \"{}\"\r\n", rand::random::<u64>());
    let body = json!({ "value": "v" });
    let write = || {
        let mut client = Client::with_timeout(other, TIMEOUT);
        let answer = client.ask_with("PUT", "/api/kv/meanwhile", &key, Some(&body));
        answer.unwrap()
    };
    until(write, |answer| answer.status == 200);
    let (took, stalls) = (watch.elapsed(), watch.stalls());
    println!("writes went on after {took:?}, of which the machine stood still for {stalls:?}");
    took.saturating_sub(stalls)
}

/// Three of at most five tries must be in time, because an election can fail and be repeated.
fn assert_short<T>(cluster: &Cluster, fault: impl Fn(u64) -> T) {
    let mut times: Vec<Duration> = Vec::new();
    let is_short = |time: &&Duration| **time <= 2 * ELECTION_TIMEOUT;
    while times.iter().filter(is_short).count() < 3 {
        assert!(times.len() < 5, "nobody could write for {times:?}");
        times.push(interruption(cluster, &fault));
    }
}

#[test]
fn writes_go_on_within_two_election_timeouts_after_the_leaders_disk_hangs() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"; 3], DISK);
    assert_short(&cluster, |leader| cluster.disk(leader).freeze());
}

#[test]
fn writes_go_on_within_two_election_timeouts_after_the_leaders_syncs_take_seconds() {
    if !is_root("a slow disk") || !has(&["strace"]) {
        return;
    }
    let cluster = Cluster::all(&["sqlite"; 3]);
    let time = Duration::from_secs(3);
    assert_short(&cluster, |leader| {
        slow(cluster.pid(leader), &["raft-log"], "fdatasync", time)
    });
}

#[test]
fn writes_go_on_within_two_election_timeouts_after_the_leaders_database_hangs() {
    if !is_root("a slow database") || !has(&["strace"]) {
        return;
    }
    let cluster = Cluster::all(&["sqlite"; 3]);
    assert_short(&cluster, |leader| {
        slow(cluster.pid(leader), &["apply"], "pwrite64", TIMEOUT)
    });
}

#[test]
fn writes_go_on_within_two_election_timeouts_after_the_leaders_database_is_locked() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    assert_short(&cluster, |leader| {
        let database = cluster.data(leader).join("state-machine.db");
        let tool = Connection::open(database).unwrap();
        tool.execute_batch("BEGIN IMMEDIATE").unwrap();
        tool
    });
}
