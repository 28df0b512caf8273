//! A hung, slow or full disk blocks one node, but not the cluster. Another node takes over as
//! leader. The affected node reports the problem and recovers by itself.
//!
//! Regression: a leader with a hung disk stayed leader. It sent heartbeats, no client could write,
//! and nothing was logged (hashicorp/raft#503, etcd#13527). A leader with a full disk refused all
//! writes of the cluster (etcd#3068).
//!
//! How soon writes go on is checked in simulated time (`tests/simulation`), and measured by the
//! serving benchmark.
//!
//! Needs root, for file systems that can be frozen and filled, and to slow single threads down.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use common::client::{Client, put, send_request, until, value};
use common::cluster::Cluster;
use common::disk::{Disk, is_root, slow};
use common::has;
use common::node::{Response, get, node_on};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The size of a node's disk.
const DISK: u64 = 128 << 20;
/// Less than the 6.4 MiB that a node keeps free of such a disk.
const NEARLY_FULL: u64 = 4 << 20;
/// A node that takes this long counts as hung.
const BOUND: Duration = Duration::from_secs(40);

/// Writes through `address` until a write is acknowledged.
fn write_until_acknowledged(address: SocketAddr, key: &str) {
    let body = json!({ "value": "v" });
    let target = format!("/api/kv/{key}");
    let write = || {
        let mut client = Client::with_timeout(address, BOUND);
        client.request("PUT", &target, Some(&body)).unwrap()
    };
    until(write, |response| response.status == 200);
}

/// Writes the key `before`, and returns the leader once all nodes have applied it. The winner of the
/// first election may be deposed at once; as a follower it confirms a write before it applies it.
fn settled_leader(cluster: &Cluster) -> u64 {
    put(cluster.address(cluster.leader()), "before", "v");
    for id in cluster.ids() {
        let read = || get(cluster.address(id), "/api/kv/before?consistency=stale");
        until(read, |response| response.status == 200);
        // A node whose disk hangs before it has stored the ID cannot follow a leader that has one.
        let status = || get(cluster.address(id), "/status");
        until(status, |response| response.json()["cluster_id"].is_string());
    }
    cluster.leader()
}

/// Writes through a follower, and waits until `leader` is replaced. Returns the new leader.
fn wait_for_new_leader(cluster: &Cluster, leader: u64) -> u64 {
    let other = cluster.others(leader)[0];
    write_until_acknowledged(cluster.address(other), "meanwhile");
    // The result of a disk check is cached briefly, so the old leader may have accepted that write.
    let new_leader = |status: &Value| status["leader"].as_u64().filter(|now| *now != leader);
    let fetch = || get(cluster.address(other), "/status");
    let reply = until(fetch, |response| new_leader(&response.json()).is_some());
    new_leader(&reply.json()).unwrap()
}

/// Asserts that a node with a hung disk still answers, and reports the disk.
fn assert_reports_stall(address: SocketAddr, id: u64) {
    assert_eq!(get(address, "/livez").status, 200);
    let expected = format!("on node {id}, the disk does not answer");
    let reports_stall = |response: &Response| {
        let message = response.json()["checks"]["disk"]["message"].clone();
        message
            .as_str()
            .is_some_and(|text| text.starts_with(&expected))
    };
    let health = until(|| get(address, "/health"), reports_stall);
    assert_eq!(health.status, 503, "{health:?}");
    assert_eq!(health.json()["status"], "degraded", "{health:?}");
    until(|| get(address, "/readyz"), |ready| ready.status == 503);
    assert!(get(address, "/status").json()["disk_stalled"].is_string());
    let metrics = get(address, "/metrics").body;
    assert!(metrics.lines().any(|line| line == "aspen_disk_stalled 1"));
    let read = get(address, "/api/kv/before?consistency=stale");
    assert_eq!(read.status, 200, "{read:?}");
}

fn wait_until_healthy(address: SocketAddr) {
    for path in ["/readyz", "/health"] {
        until(|| get(address, path), |response| response.status == 200);
    }
}

#[test(slow)]
fn a_leader_whose_disk_hangs_is_replaced_and_comes_back_by_itself() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], DISK);
    let stuck = settled_leader(&cluster);
    let address = cluster.address(stuck);
    let frozen = cluster.disk(stuck).freeze();
    let leader = wait_for_new_leader(&cluster, stuck);
    assert_reports_stall(address, stuck);
    // As a follower, the node forwards its clients' writes to the new leader.
    let follows = |status: &Value| status["leader"] == leader && status["role"] == "follower";
    until(
        || get(address, "/status"),
        |response| follows(&response.json()),
    );
    put(address, "through", "v");
    // Its disk has hung for several election timeouts by now, and all that time it has heard its leader.
    assert_eq!(cluster.logged(stuck, "is silent"), 0);
    drop(frozen);
    wait_until_healthy(address);
    assert_eq!(value(address, "through").as_deref(), Some("v"));
    for id in cluster.ids() {
        cluster.stop(id);
    }
    for once in ["the disk does not answer", "The disk answers again"] {
        assert_eq!(cluster.logged(stuck, once), 1, "{once}");
    }
}

#[test(slow)]
fn no_other_node_may_restart_while_the_disk_of_a_follower_hangs() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"; 3], DISK);
    let leader = settled_leader(&cluster);
    let stuck = cluster.others(leader)[0];
    let restart = || get(cluster.address(leader), "/readyz?restart&verbose");
    until(restart, |response| response.status == 200);
    let frozen = cluster.disk(stuck).freeze();
    put(cluster.address(leader), "meanwhile", "v");
    let silent = format!("node {stuck} has stored no entry");
    until(restart, |response| response.body.contains(&silent));
    drop(frozen);
    until(restart, |response| response.status == 200);
}

#[test(slow)]
fn a_leader_whose_syncs_take_seconds_is_replaced_and_comes_back_by_itself() {
    if !is_root("a slow disk") || !has(&["strace"]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let stuck = settled_leader(&cluster);
    let time = Duration::from_secs(2);
    let slowed = slow(cluster.pid(stuck), &["raft-log"], "fdatasync", time);
    wait_for_new_leader(&cluster, stuck);
    drop(slowed);
    wait_until_healthy(cluster.address(stuck));
    for id in cluster.ids() {
        cluster.stop(id);
    }
    assert!(cluster.logged(stuck, "the disk is slow") > 0);
}

/// Regression: an operation of the leader's log that took two syncs counted as one very slow sync.
#[test(slow)]
fn leadership_rests_on_equally_slow_disks() {
    if !is_root("slow disks") || !has(&["strace"]) {
        return;
    }
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = settled_leader(&cluster);
    let body = json!({ "value": "v", "ttl": 600 });
    let write = || send_request(cluster.address(leader), "PUT", "/api/kv/key", Some(&body));
    until(write, |response| response.status == 200);
    let slow_down = |id| {
        slow(
            cluster.pid(id),
            &[],
            "fdatasync",
            Duration::from_millis(2_500),
        )
    };
    let _slowed = Vec::from_iter(cluster.ids().into_iter().map(slow_down));
    for _ in 0..8 {
        write();
    }
    assert_eq!(cluster.logged(leader, "Handing leadership over"), 0);
}

#[test(slow)]
fn a_leader_whose_state_machine_alone_hangs_is_replaced_and_comes_back_by_itself() {
    if !is_root("a slow database") || !has(&["strace"]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let stuck = settled_leader(&cluster);
    let slowed = slow(cluster.pid(stuck), &["flush"], "pwrite64", 3 * BOUND);
    wait_for_new_leader(&cluster, stuck);
    assert_reports_stall(cluster.address(stuck), stuck);
    drop(slowed);
    wait_until_healthy(cluster.address(stuck));
    for id in cluster.ids() {
        cluster.stop(id);
    }
}

#[test(slow)]
fn a_leader_whose_database_is_locked_is_replaced_and_comes_back_by_itself() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    let stuck = settled_leader(&cluster);
    let tool = rusqlite::Connection::open(cluster.data(stuck).join("state-machine.db")).unwrap();
    tool.execute_batch("BEGIN IMMEDIATE").unwrap();
    wait_for_new_leader(&cluster, stuck);
    drop(tool);
    wait_until_healthy(cluster.address(stuck));
}

/// Regression: the leader synced its database for the snapshot, between two batches of entries.
#[test(slow)]
fn sending_a_snapshot_does_not_block_writes_while_the_leaders_database_hangs() {
    if !is_root("a slow database") || !has(&["strace"]) {
        return;
    }
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster
        .environment
        .push(("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned()));
    for id in 1..=3 {
        cluster.start(id);
    }
    let leader = cluster.leader();
    let (address, lagging) = (cluster.address(leader), cluster.others(leader)[0]);
    cluster.kill(lagging);
    let value = "v".repeat(100 << 10);
    for number in 0..40 {
        put(address, &format!("key-{number}"), &value);
    }
    let purged = |status: &Value| status["last_purged"].as_u64() > Some(20);
    until(
        || get(address, "/status"),
        |response| purged(&response.json()),
    );
    let slowed = slow(cluster.pid(leader), &[], "fsync", 3 * BOUND);
    cluster.start(lagging);
    let is_sent = || cluster.logged(leader, "Sending a snapshot") > 0;
    until(|| get(address, "/status"), |_| is_sent());
    write_until_acknowledged(address, "meanwhile");
    drop(slowed);
    wait_until_healthy(cluster.address(lagging));
    for id in cluster.ids() {
        cluster.stop(id);
    }
}

#[test(slow)]
fn a_leader_without_room_for_a_snapshot_names_the_member_that_waits() {
    if !is_root("full disks") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], DISK);
    cluster
        .environment
        .push(("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned()));
    for id in cluster.ids() {
        cluster.stop(id);
        cluster.start(id);
    }
    let leader = settled_leader(&cluster);
    let (address, lagging) = (cluster.address(leader), cluster.others(leader)[0]);
    cluster.kill(lagging);
    let value = "v".repeat(100 << 10);
    for number in 0..40 {
        put(address, &format!("key-{number}"), &value);
    }
    let is_purged = |response: &Response| response.json()["last_purged"].as_u64() > Some(20);
    until(|| get(address, "/status"), is_purged);
    // No member has room, so the leader stays.
    let other = cluster.others(leader)[0];
    for id in [other, leader] {
        cluster.disk(id).leave_free(NEARLY_FULL);
    }
    cluster.start(lagging);
    let waits = format!("Node {lagging} stays behind until this node has room");
    let logged = |text: &str| cluster.logged(leader, text) + cluster.logged(other, text);
    until(|| get(address, "/status"), |_| logged(&waits) > 0);
    assert_eq!(logged("The state machine failed"), 0);
}

#[test(slow)]
fn a_single_node_reports_a_hung_disk_and_recovers_when_the_disk_responds() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let disk = Disk::ext4(DISK);
    let mut node = node_on(&disk.path().join("data")).start();
    let address = node.ready();
    put(address, "before", "v");
    let frozen = disk.freeze();
    let waiting = std::thread::spawn(move || {
        let body = json!({ "value": "v" });
        send_request(address, "PUT", "/api/kv/during", Some(&body))
    });
    assert_reports_stall(address, 1);
    // After some seconds, new writes are refused instead of blocked.
    let body = json!({ "value": "v" });
    let write = || send_request(address, "PUT", "/api/kv/refused", Some(&body));
    let refused = until(write, |response| response.status == 503);
    assert_eq!(refused.error_code(), "disk_stalled");
    assert!(refused.body.contains("on node 1, "), "{refused:?}");
    drop(frozen);
    let waited = waiting.join().unwrap().status;
    assert!([200, 504].contains(&waited), "{waited}");
    wait_until_healthy(address);
    assert_eq!(value(address, "during").as_deref(), Some("v"));
    node.stop().with(0);
}

/// Regression: the node waited for its files to close, until the service manager timed out.
#[test(slow)]
fn a_node_whose_disk_hangs_obeys_a_signal_to_stop_and_loses_nothing() {
    stop_on_a_hung_disk(|address| {
        until(|| get(address, "/health"), |health| health.status == 503);
    });
}

/// Regression: the node no longer watched its disk after the signal, and waited for a minute.
#[test(slow)]
fn a_signal_to_stop_is_obeyed_too_before_the_node_has_noticed_that_its_disk_hangs() {
    stop_on_a_hung_disk(|_| {});
}

/// Freezes a node's disk under a write, calls `before_signal`, and stops the node.
fn stop_on_a_hung_disk(before_signal: impl FnOnce(SocketAddr)) {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let disk = Disk::ext4(DISK);
    let data = disk.path().join("data");
    let mut node = node_on(&data).start();
    let address = node.ready();
    put(address, "before", "v");
    let frozen = disk.freeze();
    let mut client = Client::with_timeout(address, Duration::from_millis(100));
    let body = json!({ "value": "v" });
    client
        .request("PUT", "/api/kv/during", Some(&body))
        .unwrap_err();
    before_signal(address);
    node.signal(Signal::SIGTERM);
    // The process exits, except for threads that wait for the disk. Those end when the disk
    // answers.
    let (status, since) = (format!("/proc/{}/status", node.pid()), Instant::now());
    while !std::fs::read_to_string(&status)
        .unwrap()
        .contains("Z (zombie)")
    {
        assert!(since.elapsed() < BOUND, "the node does not end");
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(frozen);
    node.end().with(0);
    let mut node = node_on(&data).start();
    assert_eq!(value(node.ready(), "before").as_deref(), Some("v"));
    node.stop().with(0);
}

#[test(slow)]
fn a_leader_whose_disk_is_full_hands_over_to_a_member_with_room() {
    if !is_root("full disks") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], DISK);
    let full = settled_leader(&cluster);
    cluster.disk(full).leave_free(NEARLY_FULL);
    wait_for_new_leader(&cluster, full);
    put(cluster.address(full), "through", "v");

    // If all disks are full, one node stays leader, and its error names that node.
    for id in cluster.ids() {
        cluster.disk(id).leave_free(NEARLY_FULL);
    }
    let body = json!({ "value": "v" });
    let asked = cluster.address(full);
    let write = || send_request(asked, "PUT", "/api/kv/refused", Some(&body));
    until(write, |response| response.status == 507);
    // On a busy machine the leader may change once, but it must not keep changing.
    let is_leader_stable = (0..10).any(|_| {
        std::thread::sleep(Duration::from_secs(1));
        let before = cluster.status(full);
        let refused = until(write, |response| response.status == 507);
        std::thread::sleep(Duration::from_secs(3));
        let after = cluster.status(full);
        let is_named = refused
            .body
            .contains(&format!("on node {}, ", before["leader"]));
        is_named
            && ["leader", "term"]
                .iter()
                .all(|name| after[name] == before[name])
    });
    assert!(is_leader_stable, "{}", cluster.status(full));
    for id in cluster.ids() {
        cluster.disk(id).free_up();
    }
    until(write, |response| response.status == 200);
    for id in cluster.ids() {
        cluster.stop(id);
    }
}
