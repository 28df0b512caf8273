//! What a node tells of a trouble, to whomever it may concern: the page, health checks, metrics and
//! the log say the same.

use std::net::SocketAddr;

use serde_json::json;

use crate::common::browser::Browser;
use crate::common::client::{ask, put, until};
use crate::common::cluster::Cluster;
use crate::common::disk::is_root;
use crate::common::has;
use crate::common::node::get;

fn in_metrics(address: SocketAddr, line: &str) {
    until(
        || get(address, "/metrics"),
        |answer| answer.body.lines().any(|found| found == line),
    );
}

/// Waits until a node that runs has said `what` in its log more than `before` times.
fn in_log(cluster: &Cluster, id: u64, what: &str, before: usize) {
    until(
        || get(cluster.address(id), "/livez"),
        |_| cluster.logged(id, what) > before,
    );
}

fn is_ready(address: SocketAddr, ready: bool) {
    let status = if ready { 200 } else { 503 };
    until(|| get(address, "/readyz"), |answer| answer.status == status);
}

/// Where there is a browser.
fn on_page(address: SocketAddr, words: &[&str]) {
    if let Some(mut browser) = Browser::open() {
        browser.set_viewport("light", 1280);
        browser.go(&format!("http://{address}/"));
        browser.shows(words);
        browser.assert_content();
    }
}

#[test]
fn a_member_that_is_gone_is_told_and_then_that_there_is_no_majority() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let address = cluster.address(leader);
    let [gone, other] = cluster.others(leader)[..] else {
        panic!("{:?}", cluster.ids());
    };
    is_ready(address, true);
    let unreached = format!(
        "node {gone} at {} cannot be reached",
        cluster.peer_address(gone)
    );
    let before = cluster.logged(leader, &unreached);
    cluster.kill(gone);
    in_metrics(
        address,
        &format!("aspen_raft_member_reachable{{member=\"{gone}\"}} 0"),
    );
    in_log(&cluster, leader, &unreached, before);
    is_ready(address, true);
    let told = format!("Not reachable: node {gone}. The others serve.");
    on_page(address, &[&told, "ready"]);

    cluster.kill(other);
    in_metrics(address, "aspen_raft_has_leader 0");
    in_log(
        &cluster,
        leader,
        "leads nobody: it has not heard from a majority for",
        0,
    );
    is_ready(address, false);
    let told = "This node was elected, but it reaches no majority.";
    let none_serves = "Writes and linearizable reads are not served: ";
    on_page(address, &[told, none_serves, "not ready"]);
}

#[test]
fn a_leader_that_has_a_majority_again_says_so() {
    const LOST: &str = "leads nobody: it has not heard from a majority for";
    const AGAIN: &str = "has a majority again and leads in term";
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let away = cluster.others(cluster.leader())[0];
    cluster.kill(away);
    // The one that comes back may be elected, and then it is the other one's turn.
    for _ in 0..10 {
        let leader = cluster.leader();
        let other = cluster.others(leader)[0];
        let before = cluster.logged(leader, LOST);
        cluster.kill(other);
        in_log(&cluster, leader, LOST, before);
        cluster.start(other);
        until(
            || get(cluster.address(other), "/status"),
            |answer| answer.json()["role"] == "leader" || cluster.logged(leader, AGAIN) > 0,
        );
        if cluster.logged(leader, AGAIN) > 0 {
            return;
        }
    }
    panic!("no leader ever has a majority again");
}

#[test]
fn a_disk_that_hangs_is_told_and_that_it_answers_again() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let address = cluster.address(1);
    put(address, "before", "v");
    let frozen = cluster.disk(1).freeze();
    let waiting = std::thread::spawn(move || {
        let body = json!({ "value": "v" });
        ask(address, "PUT", "/api/kv/during", Some(&body))
    });
    in_metrics(address, "aspen_disk_stalled 1");
    is_ready(address, false);
    let told = "on node 1, the disk does not answer: ";
    let says = |health: &serde_json::Value| {
        let message = health["checks"]["disk"]["message"].as_str();
        message.is_some_and(|message| message.starts_with(told))
    };
    let health = until(|| get(address, "/health"), |answer| says(&answer.json()));
    assert_eq!(health.status, 503, "{health:?}");
    let waits = "are blocked, and another node leads if one can: the disk does not answer";
    in_log(&cluster, 1, waits, 0);
    let notice = format!("Writes on this node wait: {told}");
    on_page(address, &[&notice, "degraded", "not ready"]);
    drop(frozen);
    let waited = waiting.join().unwrap().status;
    assert!([200, 503, 504].contains(&waited), "{waited}");
    in_metrics(address, "aspen_disk_stalled 0");
    in_log(&cluster, 1, "The disk answers again; ", 0);
    is_ready(address, true);
    on_page(address, &["healthy", "ready"]);
}
