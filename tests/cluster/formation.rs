//! A new cluster forms only when all of its initial members have answered.

use common::client::{put, until, value};
use common::cluster::Cluster;
use common::node::get;

fn assert_waits(cluster: &mut Cluster, id: u64, for_whom: &str) {
    assert!(cluster.wait_for_notification(id, for_whom));
    assert!(cluster.status(id)["leader"].is_null());
}

/// The machines are new, so nothing on them shows that they had data.
#[test(slow)]
fn two_members_without_their_disks_form_no_cluster_while_the_third_is_down() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    cluster.leader();
    put(cluster.address(1), "key", "kept");
    assert_eq!(value(cluster.address(3), "key").unwrap(), "kept");
    for id in [3, 1, 2] {
        cluster.stop(id);
    }
    for id in [1, 2] {
        cluster.replace_machine(id);
        cluster.start(id);
    }
    for id in [1, 2] {
        assert_waits(&mut cluster, id, "Waiting for node 3:");
    }

    cluster.start(3);
    for id in [1, 2] {
        until(
            || get(cluster.address(id), "/status"),
            |status| status.json()["membership"] == "barred",
        );
    }
}

#[test(slow)]
fn the_wait_outlasts_a_restart_and_ends_when_the_last_member_starts() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.start(1);
    cluster.start(2);
    cluster.kill(1);
    cluster.start(1);
    assert_waits(&mut cluster, 1, "Waiting for node 3:");
    cluster.start(3);
    cluster.leader();
}

/// As with legacy nodes that were never reached.
#[test(slow)]
fn a_majority_of_empty_members_elects_the_one_with_legacy_data() {
    let mut cluster = Cluster::legacy("sqlite");
    for id in [2, 3] {
        cluster.replace_machine(id);
        cluster.start(id);
    }
    assert_waits(&mut cluster, 2, "Waiting for node 1:");
    cluster.start(1);
    assert_eq!(cluster.leader(), 1);
    put(cluster.address(2), "key", "value");
}
