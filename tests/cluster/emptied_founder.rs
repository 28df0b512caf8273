//! A cluster has grown from one node. That node comes back on a new machine, and its
//! configuration still describes a single node.
//!
//! Regression: it founded a second cluster, and took writes that the others never got.

use serde_json::json;

use common::client::{put, send_request, until, value};
use common::cluster::Cluster;
use common::ctl_ok;
use common::node::{Node, get};
use std::net::SocketAddr;

/// Starts node `id` as the manual says for growing: no node has initial members.
fn start(cluster: &Cluster, id: u64) -> (Node, SocketAddr) {
    let joins = (id != 1).to_string();
    let launch = cluster.launch(id, &[]).env("ASPEN_CLUSTER__JOIN", joins);
    let mut node = launch.start();
    let address = node.ready();
    (node, address)
}

/// Grows node 1 to three nodes, and then loses it with its data. Returns the other two.
fn grow_and_lose_the_founder(cluster: &Cluster) -> [(Node, SocketAddr); 2] {
    let (founder, address) = start(cluster, 1);
    put(address, "key", "of the cluster");
    let others = [2, 3].map(|id| {
        let started = start(cluster, id);
        let (endpoint, peer) = (format!("http://{address}"), cluster.peer_address(id));
        ctl_ok(&[
            "--endpoint",
            &endpoint,
            "members",
            "add",
            &id.to_string(),
            &peer,
        ]);
        started
    });
    founder.stop().with(0);
    cluster.replace_machine(1);
    others
}

fn assert_fenced(address: SocketAddr) {
    let status = get(address, "/status").json();
    assert_eq!(status["membership"], "barred", "{status}");
    let reason = status["barred"].as_str().unwrap();
    assert!(
        reason.contains(common::manual::replacing_a_member()),
        "{reason}"
    );
    let write = send_request(
        address,
        "PUT",
        "/api/kv/key",
        Some(&json!({ "value": "v" })),
    );
    for refused in [
        write,
        get(address, "/api/kv/key"),
        get(address, "/admin/backup"),
    ] {
        assert_eq!(refused.error_code(), "not_member", "{refused:?}");
    }
}

#[test(slow)]
fn it_is_fenced_before_it_serves_and_stays_fenced_when_the_others_are_down() {
    // The node waits for a call for two election timeouts: long enough on a busy machine.
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    let others = grow_and_lose_the_founder(&cluster);
    let (emptied, address) = start(&cluster, 1);
    assert_fenced(address);
    assert_eq!(value(others[0].1, "key").as_deref(), Some("of the cluster"));
    // Its own cluster id does not keep a client from the members.
    let endpoints = [address, others[0].1].map(|it| format!("--endpoint=http://{it}"));
    ctl_ok(&[&endpoints[0], &endpoints[1], "get", "key"]);
    drop(others);
    emptied.stop().with(0);
    let (_emptied, address) = start(&cluster, 1);
    assert_fenced(address);
}

#[test(slow)]
fn if_it_starts_first_it_is_fenced_once_the_others_call_and_can_be_kept_on_purpose() {
    let cluster = Cluster::new(&["sqlite"; 3]);
    drop(grow_and_lose_the_founder(&cluster));
    let (emptied, address) = start(&cluster, 1);
    put(address, "key", "of the single node");
    let _others = [2, 3].map(|id| start(&cluster, id));
    until(
        || get(address, "/status"),
        |status| status.json()["membership"] == "barred",
    );
    assert_fenced(address);

    emptied.stop().with(0);
    let data = cluster.data(1);
    ctl_ok(&["new-cluster", "--yes", "--data-dir", data.to_str().unwrap()]);
    let (_kept, address) = start(&cluster, 1);
    common::client::eventually("the old cluster has called again", || {
        cluster.logged(1, "does not list node") > 0
    });
    assert_eq!(value(address, "key").as_deref(), Some("of the single node"));
}

/// A new cluster takes writes shortly before it agrees on its ID. Two members that lose one disk in
/// that moment never agree, and only a cluster with an ID can fence a member.
fn wait_for_cluster_id(address: SocketAddr) {
    until(
        || get(address, "/status"),
        |status| status.json()["cluster_id"].is_string(),
    );
}

/// Starts the initial member `id` on a configuration that records a migration.
fn start_as_migrated(cluster: &Cluster, id: u64) -> (Node, SocketAddr) {
    let config = cluster.configure(id, &cluster.members());
    let launch = cluster.launch(id, &cluster.members());
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(config, text + "\n[cluster.migrated]\nkeys = 1\n").unwrap();
    let mut node = launch.start();
    let address = node.ready();
    (node, address)
}

/// As when the disks of a whole cluster are not mounted.
#[test(slow)]
fn empty_members_that_had_data_form_a_cluster_only_if_they_are_told_to() {
    let cluster = Cluster::new(&["sqlite"; 2]);
    let start = |id| start_as_migrated(&cluster, id);
    // The second start finds the empty files of the first.
    for starts in 1..=2 {
        for (node, address) in [1, 2].map(start) {
            let status = get(address, "/status").json();
            assert_eq!(status["membership"], "joining", "{status}");
            node.stop().with(0);
        }
        assert_eq!(cluster.logged(1, "forms no new cluster"), starts);
    }
    for id in [1, 2] {
        std::fs::write(cluster.data(id).join("start-empty"), "").unwrap();
    }
    let [(_first, address), (second, _)] = [1, 2].map(start);
    common::client::healthy(address);
    put(address, "key", "of the cluster");
    wait_for_cluster_id(address);

    // Beside a cluster that knew it, an empty member says how it is replaced.
    second.stop().with(0);
    std::fs::remove_dir_all(cluster.data(2)).unwrap();
    for _ in 0..2 {
        let (emptied, address) = start(2);
        until(
            || get(address, "/status"),
            |status| status.json()["membership"] == "barred",
        );
        assert_fenced(address);
        emptied.stop().with(0);
    }
}

/// Empties member 2, and starts it with `cluster.join = true`. Returns once its cluster has fenced it.
fn rejoin_without_data(cluster: &mut Cluster) -> (Node, SocketAddr) {
    put(cluster.address(2), "key", "of the cluster");
    wait_for_cluster_id(cluster.address(1));
    cluster.stop(2);
    std::fs::remove_dir_all(cluster.data(2)).unwrap();
    let launch = cluster.launch(2, &cluster.members());
    let mut node = launch.env("ASPEN_CLUSTER__JOIN", "true").start();
    let address = node.ready();
    until(
        || get(address, "/status"),
        |status| status.json()["membership"] == "barred",
    );
    (node, address)
}

/// Regression: it asked to be added under its old ID, which the cluster refuses.
#[test(slow)]
fn an_emptied_member_that_waits_to_join_says_how_it_is_replaced() {
    let mut cluster = Cluster::all(&["sqlite"; 2]);
    let (_emptied, address) = rejoin_without_data(&mut cluster);
    assert_fenced(address);
    assert_eq!(cluster.logged(2, "needs a new node.id"), 1);
}

#[test(slow)]
fn new_cluster_warns_of_an_emptied_member() {
    let mut cluster = Cluster::all(&["sqlite"; 2]);
    let (emptied, _) = rejoin_without_data(&mut cluster);
    emptied.stop().with(0);
    let data = format!("--data-dir={}", cluster.data(2).display());
    let asked = common::ctl(&["new-cluster", &data]);
    assert!(asked.err.contains("has 0 keys"), "{asked:?}");
    let done = common::ctl(&["new-cluster", &data, "--yes", "--json"]);
    assert_eq!(done.code, 0, "{done:?}");
    assert!(done.out.contains(r#""keys":0"#), "{done:?}");
    for run in [asked, done] {
        assert!(run.err.contains("node 2 seems to be empty"), "{run:?}");
    }
}
