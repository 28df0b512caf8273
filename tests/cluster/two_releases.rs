//! A cluster is upgraded and downgraded one node at a time, with the program of the previous release.

use std::path::Path;

use serde_json::json;

use common::client::{eventually, put, request_with_retry, send_request, until, value};
use common::cluster::Cluster;
use common::node::Response;
use common::paths::node_program;
use common::previous_release::previous_release;

fn restart(cluster: &mut Cluster, id: u64, program: impl AsRef<Path>) {
    cluster.stop(id);
    cluster.program = program.as_ref().into();
    put(cluster.start(id), &format!("written-by-{id}"), "kept");
}

fn put_with_ttl(cluster: &Cluster, id: u64) -> Response {
    let body = json!({"value": "v", "ttl": 600});
    request_with_retry(cluster.address(id), "PUT", "/api/kv/k", Some(&body))
}

fn assert_waits_for_node_3(cluster: &Cluster) {
    for id in [1, 2] {
        let refused = put_with_ttl(cluster, id);
        assert!(
            refused.error_code() == "upgrade_needed" && refused.body.contains("node 3"),
            "{refused:?}"
        );
        eventually("a report", || {
            cluster.status(id)["feature_level_waits_for"] == json!([3])
        });
        assert_eq!(cluster.status(id)["feature_level"], 0);
    }
}

/// Whether the leader uses at least the previous release's highest protocol with each member.
fn uses_highest_protocol(cluster: &Cluster) -> bool {
    const PREVIOUS_HIGHEST: u64 = 4;
    let leader = cluster.leader();
    let status = cluster.status(leader);
    let mut others = status["members"].as_array().unwrap().iter();
    others.all(|member| {
        member["id"] == leader || member["protocol"].as_u64() >= Some(PREVIOUS_HIGHEST)
    })
}

#[test(slow)]
fn the_feature_level_does_not_rise_until_a_member_of_unknown_release_is_removed() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "before", "kept");
    cluster.stop(3);
    restart(&mut cluster, 1, node_program());
    restart(&mut cluster, 2, node_program());
    assert_waits_for_node_3(&cluster);
    // A leader that has lost its majority for a moment refuses it.
    until(
        || send_request(cluster.address(1), "DELETE", "/admin/members/3", None),
        |response| [200, 404].contains(&response.status),
    );
    assert_eq!(put_with_ttl(&cluster, cluster.followers()[0]).status, 200);
    for id in [1, 2] {
        eventually("a message", || {
            cluster.logged(id, "uses feature level 1") == 1
        });
        assert_eq!(cluster.status(id)["feature_level_waits_for"], json!([]));
    }
}

#[test]
fn nodes_of_both_releases_work_together_and_can_be_downgraded_after_a_ttl() {
    let Some(previous) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::all(&["sqlite", "redb", "sqlite"]);
    put(cluster.address(1), "before", "kept");
    assert_eq!(
        request_with_retry(cluster.address(3), "GET", "/api/watch?wait=3", None).status,
        200
    );
    (1..=3).for_each(|id| restart(&mut cluster, id, &previous));
    (1..=2).for_each(|id| restart(&mut cluster, id, node_program()));
    for leader in [3, 1] {
        until(
            || {
                send_request(
                    cluster.address(1),
                    "POST",
                    "/admin/leader",
                    Some(&json!({"id": leader})),
                )
            },
            |it| it.status == 200,
        );
        assert_eq!(put_with_ttl(&cluster, 2).status, 200);
        eventually("the highest protocol", || uses_highest_protocol(&cluster));
    }
    for program in [previous.as_path(), Path::new(node_program())] {
        for id in 1..=3 {
            restart(&mut cluster, id, program);
            let address = cluster.address(id);
            assert!(value(address, "k").is_some());
            for key in ["before", "written-by-1", "written-by-2", "written-by-3"] {
                assert_eq!(value(address, key).as_deref(), Some("kept"));
            }
        }
    }
}
