//! A script for the legacy release grows a cluster, replaces its leader, and shrinks it.

use common::client::{put, request_with_retry, value, wait_until_ready};
use common::cluster::{Cluster, ELECTION};
use common::node::{get, node_on};
use serde_json::{Value, json};

use super::legacy::assert_refused;

#[test(slow)]
fn the_member_routes_change_a_cluster_through_any_member() {
    let places = Cluster::new(&[]);
    let mut nodes = [1, 2, 3, 4].map(|id| {
        node_on(&places.data(id))
            .env("ASPEN_NODE_ID", id.to_string())
            .env("ASPEN_CLUSTER__PEER_LISTEN", places.peer_address(id))
            .env("ASPEN_CLUSTER__JOIN", (id > 1).to_string())
            .env(ELECTION, "2500")
            .start()
    });
    let [first, second, _, fourth] = nodes.each_mut().map(|node| node.ready());
    let post = |to, path: &str, body: Value| request_with_retry(to, "POST", path, Some(&body));
    let done = |to, path: &str, body: Value| {
        let response = post(to, path, body);
        assert_eq!(response.status, 200, "{path}: {response:?}");
        response.json()
    };
    let member = |id| json!({"id": id, "addr": "a label", "raft_addr": places.peer_address(id)});
    let (change, promote) = ("/change-membership", "/admin/promote-learner");
    put(first, "key", "kept");

    let three = json!({"initial_members": ([3, 2, 1].map(member))});
    assert_refused(
        &post(first, "/init", three.clone()),
        410,
        "cluster.initial_members",
    );
    for id in [1, 2, 3, 4, 4] {
        done(first, "/add-learner", json!({"learner": member(id)}));
    }
    wait_until_ready(second);
    let state = done(second, change, json!({"members": [1, 2, 3]}));
    assert_eq!(state["members"], json!([1, 2, 3]));
    assert_eq!(state["nodes"][2]["id"], 3);
    assert_eq!(state["learners"][0]["raft_addr"], places.peer_address(4));
    assert!(get(first, "/raft-metrics").json()["replication"]["3"]["index"].is_u64());

    for (path, body, words) in [
        ("/init", json!({"initial_members": []}), "no node"),
        ("/add-learner", json!({"learner": {"id": 5}}), "raft_addr"),
        (change, json!({"members": []}), "1 to 5"),
        (change, json!({"members": [1, 4, 9]}), "node 9"),
        (promote, json!({"learner_id": 9}), "node 9"),
        (
            promote,
            json!({"learner_id": 2, "replace_node": 1}),
            "already",
        ),
        (
            promote,
            json!({"learner_id": 4, "replace_node": 4}),
            "not a voter",
        ),
    ] {
        assert_refused(&post(second, path, body), 400, words);
    }
    assert_eq!(done(second, "/init", three)["members"], json!([1, 2, 3]));

    let replace_leader = json!({"learner_id": 4, "replace_node": 1, "force": false});
    let promoted = done(first, promote, replace_leader);
    assert_eq!(promoted["previous_voters"], json!([1, 2, 3]));
    assert_eq!(promoted["new_voters"], json!([2, 3, 4]));
    let state = done(second, change, json!({"members": [4]}));
    assert_eq!(
        (&state["members"], &state["learners"]),
        (&json!([4]), &json!([]))
    );
    assert_eq!(value(fourth, "key").as_deref(), Some("kept"));
}
