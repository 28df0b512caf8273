//! Legacy nodes have no cluster id. Each derives a provisional id from its stored membership, and
//! they find each other by that id. Then they agree on a permanent one.

use crate::common::client::{ask, put, until, value};
use crate::common::cluster::Cluster;

/// The id on which the nodes have agreed.
fn cluster_id(cluster: &Cluster, id: u64) -> String {
    let address = cluster.address(id);
    let named = until(
        || ask(address, "GET", "/status", None),
        |answer| answer.json()["cluster_id"].is_string(),
    );
    named.json()["cluster_id"].as_str().unwrap().to_owned()
}

#[test]
fn legacy_nodes_form_a_cluster_and_keep_one_cluster_id_across_restarts() {
    let mut cluster = Cluster::legacy("sqlite");
    for id in 1..=3 {
        cluster.start(id);
    }
    cluster.leader();
    put(cluster.address(1), "key", "value");
    assert_eq!(value(cluster.address(3), "key").as_deref(), Some("value"));
    let agreed = cluster_id(&cluster, 1);
    for id in 1..=3 {
        assert_eq!(cluster_id(&cluster, id), agreed);
        cluster.stop(id);
    }
    for id in 1..=3 {
        cluster.start(id);
        assert_eq!(cluster_id(&cluster, id), agreed);
    }
}
