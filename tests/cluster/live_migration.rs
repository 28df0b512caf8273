//! Clusters that serve while their members migrate.
#![cfg(debug_assertions)] // release builds cannot be held

use common::client::{eventually, put, value};
use common::cluster::Cluster;
use common::hold::{COPY, Hold};

use super::aspenctl::ctl;

fn assert_migrated_and_equal(cluster: &Cluster) {
    for command in ["wait-migration", "digest"] {
        let output = ctl(cluster, &[1, 2, 3], &[command], "");
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_legacy_cluster_serves_before_any_member_has_migrated() {
    let (mut cluster, hold) = (Cluster::legacy("sqlite"), Hold::at(COPY));
    cluster.environment.extend(hold.environment());
    let mut cluster = cluster.started();
    put(cluster.address(1), "key", "value");
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.start(leader);
    for id in 1..=3 {
        assert_eq!(value(cluster.address(id), "key").as_deref(), Some("value"));
        assert_eq!(cluster.status(id)["storage"]["backend"], "redb");
    }
    hold.release();
    assert_migrated_and_equal(&cluster);
}

#[test(slow)]
fn a_snapshot_waits_for_the_switch_of_its_sender_and_of_its_receiver() {
    let (mut cluster, senders) = (Cluster::new(&["redb"; 3]), Hold::at(COPY));
    cluster.environment.extend(senders.environment());
    let mut cluster = cluster.started();
    cluster.cluster_id(3);
    cluster.stop(3);
    let missed = put(cluster.address(1), "missed", "by 3");
    for _ in 0..4 {
        put(cluster.address(1), "large", &"x".repeat(600_000));
    }
    for id in [1, 2] {
        eventually("a purge", || {
            cluster.status(id)["last_purged"].as_u64() >= Some(missed)
        });
        cluster.stop(id);
        cluster.set_backend(id, "sqlite");
        cluster.start(id);
    }
    let receiver = Hold::at(COPY);
    cluster.environment.extend(receiver.environment());
    cluster.set_backend(3, "sqlite");
    cluster.start(3);
    cluster.leader();
    put(cluster.address(1), "others", "serve");
    senders.release();
    eventually("a refusal", || cluster.logged(3, "must wait until") > 0);
    receiver.release();
    assert_eq!(value(cluster.address(3), "missed").as_deref(), Some("by 3"));
    assert_migrated_and_equal(&cluster);
}
