//! A cluster of three processes. Every acknowledged write is on every node, whichever nodes are
//! killed.
//!
//! `ASPEN_TEST_EXHAUSTIVE=1` kills many times instead of a few.

use std::time::{Duration, Instant};

use common::client::{put, send_request, until, value, wait_until_ready};
use common::cluster::{Cluster, ELECTION};
use common::load::{sleep_up_to, times, under_load, writers};
use common::paths::node_program;
use serde_json::json;

/// How long to wait before the test fails.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_leader_is_killed_under_load_again_and_again_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::all(&["sqlite", "sqlite", "redb"]);
    let mut writers = writers(8, 100);
    let (mut rounds, mut acknowledged) = (0, 0);
    // A busy machine needs more rounds for as many writes.
    while rounds < times(4, 40) || acknowledged <= 100 {
        let leader = cluster.leader();
        let followers = cluster.others(leader);
        let [one, other] = [cluster.address(followers[0]), cluster.address(followers[1])];
        let (half, rest) = writers.split_at_mut(4);
        under_load(half, one, || {
            under_load(rest, other, || {
                sleep_up_to(300);
                cluster.kill(leader);
                let next = cluster.leader();
                assert_ne!(next, leader);
                // Also write under the new leader.
                put(one, "round", &next.to_string());
                sleep_up_to(200);
            });
        });
        let restarted = cluster.start(leader);
        for writer in &mut writers {
            writer.check(restarted);
            writer.check(one);
            writer.check(other);
        }
        rounds += 1;
        acknowledged = writers
            .iter()
            .map(|writer| writer.acknowledged)
            .sum::<u64>();
    }
}

#[test(slow)]
fn no_acknowledged_write_is_lost_when_all_nodes_are_killed() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let mut writers = writers(6, 100);
    for _ in 0..times(3, 20) {
        cluster.leader();
        let [a, b, c] = [1, 2, 3].map(|id| cluster.address(id));
        let (first, rest) = writers.split_at_mut(2);
        let (second, third) = rest.split_at_mut(2);
        under_load(first, a, || {
            under_load(second, b, || {
                under_load(third, c, || {
                    sleep_up_to(500);
                    for id in [2, 1, 3] {
                        cluster.kill(id);
                    }
                });
            });
        });
        for id in 1..=3 {
            cluster.start(id);
        }
        for (writer, id) in writers.iter_mut().zip([1, 2, 3].into_iter().cycle()) {
            writer.check(cluster.address(id));
        }
    }
}

#[test(slow)]
fn a_leader_reports_unreachable_members_and_the_loss_of_its_majority() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let address = cluster.address(leader);
    let others = cluster.others(leader);
    let reachable = |id: u64, is_reachable: bool| {
        let status = until(
            || send_request(address, "GET", "/status", None),
            |response| {
                let members = response.json()["members"].clone();
                let mut members = members.as_array().unwrap().iter();
                members.any(|member| member["id"] == id && member["reachable"] == is_reachable)
            },
        );
        status.json()
    };
    reachable(others[0], true);
    cluster.kill(others[0]);
    let status = reachable(others[0], false);
    assert_eq!(status["role"], "leader", "{status}");
    let metrics = send_request(address, "GET", "/metrics", None).body;
    let line = format!("aspen_raft_member_reachable{{member=\"{}\"}} 0", others[0]);
    assert!(metrics.lines().any(|found| found == line), "{metrics}");

    cluster.kill(others[1]);
    let status = until(
        || send_request(address, "GET", "/status", None),
        |response| response.json()["role"] != "leader",
    );
    assert_eq!(status.json()["leader"], json!(null), "{status:?}");
    let metrics = send_request(address, "GET", "/metrics", None).body;
    assert!(
        metrics
            .lines()
            .any(|line| line == "aspen_raft_has_leader 0")
    );
    wait_for_line(&cluster, leader, "leads nobody");

    cluster.start(others[1]);
    cluster.leader();
    assert_eq!(cluster.logged(leader, "leads nobody"), 1);
}

/// Regression: the follower kept naming the dead leader, so no alert said that writes had stopped.
#[test(slow)]
fn a_follower_that_is_left_alone_knows_no_leader_and_says_so() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let (left, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let address = cluster.address(left);
    until(
        || send_request(address, "GET", "/status", None),
        |response| response.json()["leader"] == leader,
    );
    cluster.kill(other);
    cluster.kill(leader);
    until(
        || send_request(address, "GET", "/status", None),
        |response| response.json()["leader"].is_null(),
    );
    let metrics = send_request(address, "GET", "/metrics", None).body;
    assert!(
        metrics
            .lines()
            .any(|line| line == "aspen_raft_has_leader 0")
    );
    wait_for_line(&cluster, left, "no leader is known");
    cluster.start(other);
    until(
        || send_request(address, "GET", "/status", None),
        |response| response.json()["leader"] == cluster.leader(),
    );
}

fn wait_for_line(cluster: &Cluster, id: u64, line: &str) {
    let since = Instant::now();
    while cluster.logged(id, line) == 0 {
        assert!(since.elapsed() < TIMEOUT, "never: {line}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test(slow)]
fn a_node_notifies_readiness_without_a_majority_but_accepts_writes_only_with_one() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let first = cluster.start(3);
    assert_eq!(send_request(first, "GET", "/readyz", None).status, 503);
    let body = json!({ "value": "v" });
    let refused = send_request(first, "PUT", "/api/kv/key", Some(&body));
    assert_eq!(
        (refused.status, refused.error_code().as_str()),
        (503, "no_leader")
    );
    assert_eq!(
        send_request(first, "GET", "/api/kv/key?consistency=stale", None).status,
        404
    );
    let second = cluster.start(1);
    cluster.start(2);
    wait_until_ready(first);
    put(second, "key", "value");
    assert_eq!(value(first, "key").as_deref(), Some("value"));
    until(
        || send_request(second, "GET", "/status", None),
        |response| {
            let id = response.json()["cluster_id"].clone();
            id.is_string() && id == cluster.status(3)["cluster_id"]
        },
    );
}

#[test(slow)]
fn a_node_of_another_cluster_is_refused_and_both_logs_say_so_once() {
    let mut cluster = Cluster::without_the_third();
    cluster.start(1);
    cluster.start(2);
    // A refusal names the cluster's id, so one with the provisional id would get a line of its own.
    assert_eq!(cluster.cluster_id(1), cluster.cluster_id(2));
    let term = cluster.status(1)["term"].clone();
    let mut members = cluster.members();
    members[2] = members[2].replace(":7000", ":7001");
    // A shorter election timeout makes it campaign more often than the others.
    let foreign_node = cluster.launch(3, &members).env(ELECTION, "1000");
    let mut foreign_node = foreign_node.start();
    foreign_node.ready();
    let count_logged = |id: u64, what: &str| cluster.logged(id, what);
    let (refused, refuses) = (
        "takes no part in the cluster: node ",
        "was refused: node 1 belongs to cluster",
    );
    wait_for_line(&cluster, 3, refused);
    wait_for_line(&cluster, 1, refuses);
    // Let the foreign node lose several elections.
    std::thread::sleep(Duration::from_secs(4));
    // One line on each side, although both nodes keep trying to connect.
    assert_eq!(count_logged(3, refused), 1);
    assert_eq!(count_logged(1, refuses), 1);
    assert_eq!(cluster.status(1)["term"], term);
    put(cluster.address(2), "key", "value");
    foreign_node.stop().with(0);
}

#[test]
fn a_peer_address_that_is_unprotected_or_in_use_stops_the_start() {
    let cluster = Cluster::new(&["sqlite"; 3]);
    let members = cluster.members();
    let open = cluster.launch(1, &members);
    let open = open.env("ASPEN_CLUSTER__PEER_LISTEN", "0.0.0.0:7000");
    let ended = open.start().end().with(78);
    assert!(ended.log.contains("could pose as a node"), "{ended:?}");
    let listening_at = |address: String| {
        let node = cluster.launch(2, &members);
        node.env("ASPEN_CLUSTER__PEER_LISTEN", address).start()
    };
    let conflict = listening_at(cluster.peer_address(1)).end().with(78);
    assert!(
        conflict.log.contains("the address of node 1"),
        "{conflict:?}"
    );
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let ended = listening_at(other.local_addr().unwrap().to_string())
        .end()
        .with(74);
    assert!(
        ended
            .log
            .contains("for other nodes; stop the program that listens there"),
        "{ended:?}"
    );
}

#[test(slow)]
fn a_leader_that_is_stopped_under_load_hands_over_and_no_request_elsewhere_fails() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let mut writers = writers(6, 100);
    let mut handed_over = 0;
    for _ in 0..times(3, 20) {
        let leader = cluster.leader();
        let followers = cluster.others(leader);
        let [one, other] = [cluster.address(followers[0]), cluster.address(followers[1])];
        let (half, rest) = writers.split_at_mut(3);
        under_load(half, one, || {
            under_load(rest, other, || {
                sleep_up_to(200);
                let ended = cluster.stop(leader);
                // Another leader may have been elected just before.
                handed_over += u32::from(ended.log.contains("Handing leadership over"));
                assert_ne!(cluster.leader(), leader);
                sleep_up_to(200);
            });
        });
        cluster.start(leader);
    }
    assert!(handed_over > 0);
    for writer in &mut writers {
        // No write had an unknown outcome, and none was refused for lack of a leader.
        assert_eq!(writer.unknown, 0, "{:?}", writer.codes);
        let codes: Vec<_> = writer.codes.iter().map(String::as_str).collect();
        assert!(codes.iter().all(|code| *code == "bad_request"), "{codes:?}");
        writer.check(cluster.address(1));
    }
}

#[test(slow)]
fn leadership_is_handed_over_on_request_to_any_node() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let [successor, asked] = cluster.others(leader)[..] else {
        panic!("{:?}", cluster.ids());
    };
    let lead = |cluster: &Cluster, on: u64, body: serde_json::Value| {
        send_request(cluster.address(on), "POST", "/admin/leader", Some(&body))
    };
    // On a busy machine another node may be elected first. The response is then 503: retry.
    let response = until(
        || lead(&cluster, asked, json!({ "id": successor })),
        |response| response.status != 503,
    );
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.json()["leader"], successor);
    assert_eq!(cluster.leader(), successor);
    assert_eq!(response.json()["term"], cluster.status(successor)["term"]);
    let response = until(
        || lead(&cluster, successor, json!({})),
        |response| response.status != 503,
    );
    assert_eq!(response.status, 200, "{response:?}");
    assert_ne!(response.json()["leader"], successor);
    for (body, status, code) in [
        (json!({ "id": 9 }), 404, "no_such_member"),
        (json!({ "id": "2" }), 400, "bad_request"),
        (json!({ "node": 2 }), 400, "bad_request"),
        (json!([2]), 400, "bad_request"),
    ] {
        let response = lead(&cluster, leader, body);
        assert_eq!(
            (response.status, response.error_code().as_str()),
            (status, code)
        );
    }
    let alone = cluster.leader();
    for id in cluster.others(alone) {
        cluster.kill(id);
    }
    let response = until(
        || lead(&cluster, alone, json!({})),
        |response| response.status != 200,
    );
    assert!([409, 503].contains(&response.status), "{response:?}");
}

/// Runs the example of docs/get-started/cluster.md for three hosts, with their addresses mapped to loopback.
#[test]
fn the_documented_cluster_works_as_printed() {
    let page = include_str!("../../docs/get-started/cluster.md");
    let commands = common::manual::block(page, "openssl rand");
    let printed = common::manual::block(page, "[cluster.initial_members]");
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("credstore");
    let commands = commands.replace("/etc/credstore", store.to_str().unwrap());
    let made = std::process::Command::new("sh")
        .args(["-ec", &commands])
        .status();
    assert!(made.unwrap().success(), "{commands}");
    // systemd passes the credential to the service under this name.
    std::fs::rename(
        store.join("aspen-node.cluster.secret"),
        store.join("cluster.secret"),
    )
    .unwrap();
    let (second, third) = common::node::own_network();
    let net = format!("127.{second}.{third}.");
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let (listeners, members) = printed.split_once("[cluster.initial_members]").unwrap();
        let own = listeners.replace("10.0.0.1", &format!("10.0.0.{id}"));
        let own = own.replace("id = 1 ", &format!("id = {id} "));
        let config = dir.path().join(format!("{id}.toml"));
        let text = format!("{own}[cluster.initial_members]{members}");
        std::fs::write(&config, text.replace("10.0.0.", &net)).unwrap();
        let checked = std::process::Command::new(node_program())
            .args(["--check-config", "--config"])
            .arg(&config)
            .env_clear()
            .env("CREDENTIALS_DIRECTORY", &store)
            .output();
        assert!(checked.as_ref().unwrap().status.success(), "{checked:?}");
        let data = dir.path().join(id.to_string());
        let node = common::node::bare_node().config(&config);
        let node = node.env("CREDENTIALS_DIRECTORY", &store);
        nodes.push(
            node.arguments(["--data-dir".as_ref(), data.as_os_str()])
                .start(),
        );
    }
    let [first, _, third] = [0, 1, 2].map(|n| nodes[n].ready());
    wait_until_ready(first);
    put(first, "key", "value");
    assert_eq!(value(third, "key").as_deref(), Some("value"));
}

#[test(slow)]
fn the_last_member_to_stop_waits_for_no_successor() {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    for follower in cluster.followers() {
        cluster.stop(follower);
    }
    cluster.stop(leader);
    assert_eq!(cluster.logged(leader, "handed over"), 0);
}
