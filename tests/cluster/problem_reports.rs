//! A node reports each problem consistently on its status page, in health checks, in metrics and in
//! its log.

use std::net::SocketAddr;

use serde_json::json;

use common::browser::Browser;
use common::client::{put, send_request, until};
use common::cluster::Cluster;
use common::disk::is_root;
use common::has;
use common::node::get;

fn wait_for_metric(address: SocketAddr, line: &str) {
    until(
        || get(address, "/metrics"),
        |response| response.body.lines().any(|found| found == line),
    );
}

/// Waits until a running node has logged `what` more than `before` times.
fn wait_for_log(cluster: &Cluster, id: u64, what: &str, before: usize) {
    until(
        || get(cluster.address(id), "/livez"),
        |_| cluster.logged(id, what) > before,
    );
}

fn wait_for_readiness(address: SocketAddr, ready: bool) {
    let status = if ready { 200 } else { 503 };
    until(
        || get(address, "/readyz"),
        |response| response.status == status,
    );
}

/// Checks that the status page shows `words`, if a browser is installed.
fn assert_page_shows(address: SocketAddr, words: &[&str]) {
    if let Some(mut browser) = Browser::open() {
        browser.set_viewport("light", 1280);
        browser.navigate(&format!("http://{address}/"));
        browser.wait_for_text(words);
        browser.assert_no_errors();
    }
}

#[test(slow)]
fn an_unreachable_member_is_reported_and_then_the_loss_of_the_majority() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let address = cluster.address(leader);
    let [down, other] = cluster.others(leader)[..] else {
        panic!("{:?}", cluster.ids());
    };
    wait_for_readiness(address, true);
    let unreached = format!(
        "node {down} at {} cannot be reached",
        cluster.peer_address(down)
    );
    let before = cluster.logged(leader, &unreached);
    cluster.kill(down);
    wait_for_metric(
        address,
        &format!("aspen_raft_member_reachable{{member=\"{down}\"}} 0"),
    );
    wait_for_log(&cluster, leader, &unreached, before);
    wait_for_readiness(address, true);
    let expected = format!(
        "Absent: node {down} (down, cut off or barred; see the recent events). The others serve."
    );
    assert_page_shows(address, &[&expected, "ready"]);

    cluster.kill(other);
    wait_for_metric(address, "aspen_raft_has_leader 0");
    wait_for_log(
        &cluster,
        leader,
        "leads nobody: it has not heard from a majority for",
        0,
    );
    wait_for_readiness(address, false);
    let expected = "They wait until a majority of the voters reach each other";
    let none_serves = "Writes and linearizable reads are not served: ";
    assert_page_shows(address, &[expected, none_serves, "not ready"]);
}

#[test(slow)]
fn a_leader_that_has_a_majority_again_says_so() {
    const LOST: &str = "leads nobody: it has not heard from a majority for";
    const AGAIN: &str = "has a majority again and leads in term";
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    // While a cluster forms, its first leader may still be deposed.
    put(cluster.address(1), "formed", "yes");
    let down = cluster.others(cluster.leader())[0];
    cluster.kill(down);
    // The restarted node may win the election. Then try again with the roles swapped.
    for _ in 0..10 {
        let leader = cluster.leader();
        let other = cluster.others(leader)[0];
        let before = cluster.logged(leader, LOST);
        cluster.kill(other);
        wait_for_log(&cluster, leader, LOST, before);
        cluster.start(other);
        until(
            || get(cluster.address(other), "/status"),
            |response| response.json()["role"] == "leader" || cluster.logged(leader, AGAIN) > 0,
        );
        if cluster.logged(leader, AGAIN) > 0 {
            return;
        }
    }
    panic!("no leader ever has a majority again");
}

#[test(slow)]
fn a_hung_disk_is_reported_and_so_is_its_recovery() {
    if !is_root("a disk that hangs") || !has(&["fsfreeze", "setsid"]) {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let address = cluster.address(1);
    put(address, "before", "v");
    let frozen = cluster.disk(1).freeze();
    let waiting = std::thread::spawn(move || {
        let body = json!({ "value": "v" });
        send_request(address, "PUT", "/api/kv/during", Some(&body))
    });
    wait_for_metric(address, "aspen_disk_stalled 1");
    wait_for_readiness(address, false);
    let expected = "on node 1, the disk does not answer: ";
    let reports_stall = |health: &serde_json::Value| {
        let message = health["checks"]["disk"]["message"].as_str();
        message.is_some_and(|message| message.starts_with(expected))
    };
    let health = until(
        || get(address, "/health"),
        |response| reports_stall(&response.json()),
    );
    assert_eq!(health.status, 503, "{health:?}");
    let waits = "are blocked, and another node leads if one can: the disk does not answer";
    wait_for_log(&cluster, 1, waits, 0);
    let notice = "Writes on this node wait: the disk does not answer: ";
    assert_page_shows(address, &[notice, "degraded", "not ready"]);
    drop(frozen);
    let waited = waiting.join().unwrap().status;
    assert!([200, 503, 504].contains(&waited), "{waited}");
    wait_for_metric(address, "aspen_disk_stalled 0");
    wait_for_log(&cluster, 1, "The disk answers again; ", 0);
    wait_for_readiness(address, true);
    assert_page_shows(address, &["healthy", "ready"]);
}
