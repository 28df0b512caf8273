//! Legacy nodes have no cluster id. Each derives a provisional id from its stored membership, and
//! they find each other by that id. Then they agree on a permanent one.

use aspen::{Control, DataDir, LockedDir, MigrationOptions, NoObserver, prepare_keeping};
use common::client::{put, value};
use common::cluster::Cluster;

#[test(slow)]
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

/// The two are a majority only together, so the snapshot must pass before they agree on an id.
#[test(slow)]
fn a_member_that_is_behind_the_leaders_shortened_log_gets_a_snapshot() {
    let mut cluster = Cluster::legacy("sqlite");
    let locked = LockedDir::take(DataDir::new(cluster.data(2)), "test").unwrap();
    let (options, control) = (MigrationOptions::new("test"), Control::new(&NoObserver));
    prepare_keeping(&locked, &options, 1, &control).unwrap();
    drop(locked);
    let [ahead, behind] = [2, 3].map(|id| cluster.start(id));
    assert_eq!(cluster.cluster_id(3), cluster.cluster_id(2));
    put(ahead, "key", "value");
    assert_eq!(value(behind, "key").as_deref(), Some("value"));
    cluster.stop(3);
    assert_ne!(cluster.logged(3, "from node 2 is installed"), 0);
}
