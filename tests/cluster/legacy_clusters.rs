//! Legacy nodes have no cluster id. Each derives a provisional id from its stored membership, and
//! they find each other by that id. Then they agree on a permanent one.

use common::client::{put, value};
use common::cluster::Cluster;

#[test]
fn legacy_nodes_form_a_cluster_and_keep_one_cluster_id_across_restarts() {
    let mut cluster = Cluster::legacy("sqlite");
    for id in 1..=3 {
        cluster.start(id);
    }
    cluster.leader();
    put(cluster.address(1), "key", "value");
    assert_eq!(value(cluster.address(3), "key").as_deref(), Some("value"));
    let agreed = cluster.cluster_id(1);
    for id in 1..=3 {
        assert_eq!(cluster.cluster_id(id), agreed);
        cluster.stop(id);
    }
    for id in 1..=3 {
        cluster.start(id);
        assert_eq!(cluster.cluster_id(id), agreed);
    }
}
