//! How long nobody can write once the disk of a leader hangs, or another program has locked its
//! database, where a majority can write: two election timeouts at most. Simulated clusters
//! (`tests/simulation`) measure it in their own time, these in that of real processes and disks,
//! without the time in which the machine stood still.
//!
//! Most of it needs root, for file systems that can be frozen, and to slow single threads down.

use std::time::Duration;

use rusqlite::Connection;
use serde_json::json;

use crate::common::client::{Client, put, until};
use crate::common::cluster::Cluster;
use crate::common::disk::{is_root, slow};
use crate::common::has;
use crate::common::machine::Stopwatch;
use crate::common::node::get;

/// Unless a node is told something else.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// After this long without an answer a node hangs.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Room for a node.
const DISK: u64 = 128 << 20;

/// How long it takes after the beginning of `trouble` with the leader until a write through
/// another node is confirmed.
fn interruption<T>(cluster: &Cluster, trouble: impl Fn(u64) -> T) -> Duration {
    for id in cluster.ids() {
        // The trouble before must be over.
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
    let _trouble = trouble(leader);
    let watch = Stopwatch::start();
    // With a key of its own it may be sent again at once.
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

/// Most of five times it must be in time: an election can fail, and is held again.
fn assert_short<T>(cluster: &Cluster, trouble: impl Fn(u64) -> T) {
    let mut times: Vec<Duration> = Vec::new();
    let is_short = |time: &&Duration| **time <= 2 * ELECTION_TIMEOUT;
    while times.iter().filter(is_short).count() < 3 {
        assert!(times.len() < 5, "nobody could write for {times:?}");
        times.push(interruption(cluster, &trouble));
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
