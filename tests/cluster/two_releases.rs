//! A cluster is upgraded and downgraded one node at a time. The next release is simulated: the same
//! program announces one more protocol and one more feature level.

use aspen::format::compatibility::protocols;
use serde_json::json;

use common::client::{ask, eventually, put, until, value};
use common::cluster::Cluster;
use common::has_next_release;

/// Sets whether nodes that start from now on act as the next release.
fn set_next_release(cluster: &mut Cluster, is_next: bool) {
    let ahead = u8::from(is_next).to_string();
    cluster.environment = vec![("ASPEN_TEST_RELEASES_AHEAD", ahead)];
}

fn restart(cluster: &mut Cluster, id: u64) {
    cluster.stop(id);
    let address = cluster.start(id);
    put(address, &format!("written-by-{id}"), "kept");
}

/// Whether the leader uses the highest common protocol with each member. All nodes except `old` run
/// the next release.
fn uses_highest_protocols(cluster: &Cluster, old: u64) -> bool {
    let (leader, [_, ours]) = (cluster.leader(), protocols());
    let status = cluster.status(leader);
    let mut others = status["members"].as_array().unwrap().iter();
    others.all(|member| {
        let is_next = leader != old && member["id"] != old;
        member["id"] == leader || member["protocol"] == ours + u32::from(is_next)
    })
}

/// Regression: nothing reported why the level did not rise.
#[test]
fn the_feature_level_does_not_rise_until_a_stopped_member_is_removed() {
    if !has_next_release() {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    set_next_release(&mut cluster, true);
    restart(&mut cluster, 1);
    restart(&mut cluster, 2);
    cluster.stop(3);
    for id in [1, 2] {
        let status = until(
            || ask(cluster.address(id), "GET", "/status", None),
            |answer| answer.json()["feature_level_waits_for"] == json!([3]),
        );
        assert_eq!(status.json()["feature_level"], 0);
    }
    // A leader that has lost its majority for a moment refuses it.
    until(
        || ask(cluster.address(1), "DELETE", "/admin/members/3", None),
        |answer| [200, 404].contains(&answer.status),
    );
    for id in [1, 2] {
        let status = until(
            || ask(cluster.address(id), "GET", "/status", None),
            |answer| answer.json()["feature_level"] == 1,
        );
        assert_eq!(status.json()["feature_level_waits_for"], json!([]));
    }
}

#[test]
fn a_node_can_be_downgraded_until_all_nodes_of_the_cluster_are_upgraded() {
    if !has_next_release() {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite", "redb", "sqlite"]);
    put(cluster.address(1), "before", "kept");
    set_next_release(&mut cluster, true);
    restart(&mut cluster, 1);
    restart(&mut cluster, 2);
    set_next_release(&mut cluster, false);
    restart(&mut cluster, 1);
    set_next_release(&mut cluster, true);
    restart(&mut cluster, 1);
    // Give the upgraded nodes time to check the feature level several times.
    std::thread::sleep(std::time::Duration::from_secs(3));
    for id in 1..=3 {
        assert_eq!(cluster.status(id)["feature_level"], 0, "node {id}");
    }
    eventually("nodes that speak the highest protocol of both", || {
        uses_highest_protocols(&cluster, 3)
    });

    restart(&mut cluster, 3);
    for id in 1..=3 {
        until(
            || ask(cluster.address(id), "GET", "/status", None),
            |answer| answer.json()["feature_level"] == 1,
        );
        let address = cluster.address(id);
        for key in ["before", "written-by-1", "written-by-2", "written-by-3"] {
            assert_eq!(value(address, key).as_deref(), Some("kept"));
        }
    }

    set_next_release(&mut cluster, false);
    for id in [2, 3] {
        cluster.stop(id);
        let refused = cluster
            .launch(id, &cluster.members())
            .start()
            .end()
            .with(65);
        let last = refused.notifications.last().unwrap();
        assert!(last.contains("uses feature level 1"), "{last}");
    }
    set_next_release(&mut cluster, true);
    for id in [2, 3] {
        let address = cluster.start(id);
        assert_eq!(value(address, "before").as_deref(), Some("kept"));
    }
}
