//! Nodes that take no part in their cluster, and nodes of different clusters.

use common::ctl_at;
use common::previous_release::previous_release;

use super::*;

fn wait_until_all_know_their_cluster(cluster: &Cluster) {
    wait_until_all_ready(cluster);
    for id in cluster.ids() {
        cluster.cluster_id(id);
    }
}

/// Regression: `aspenctl status` called it a learner, and its alert was that of a lost quorum.
#[test(slow)]
fn a_voter_that_has_lost_its_disk_is_a_voter_and_its_alert_names_the_cause() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    wait_until_all_know_their_cluster(&cluster);
    let leader = cluster.address(cluster.leader());
    let id = cluster.followers()[0];
    cluster.stop(id);
    std::fs::remove_dir_all(cluster.data(id)).unwrap();
    let address = cluster.start(id);
    wait_for(
        address,
        "aspen_raft_membership{membership=\"barred\"}",
        |it| it > 0.0,
    );

    let status: Value = serde_json::from_str(&ctl_at(leader, &["status", "--json"]).out).unwrap();
    let mut members = status["members"].as_array().unwrap().iter();
    let member = members.find(|member| member["id"] == id).unwrap();
    assert_eq!(
        (&member["role"], &member["ready"]),
        (&json!("voter"), &json!(false))
    );
    assert_ne!(cluster.status(id)["role"], "learner");
    Recording::of(&addresses(&cluster))
        .idle(2)
        .assert_fired(&["AspenMemberEmpty"], "a lost disk");
}

#[test(slow)]
fn a_member_on_an_older_copy_and_a_removed_one_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    wait_until_all_know_their_cluster(&cluster);
    let leader = cluster.address(cluster.leader());
    let followers = cluster.followers();
    let (data, copy) = (cluster.data(followers[0]), scratch());
    cluster.stop(followers[0]);
    for name in common::listing(&data) {
        std::fs::copy(data.join(&name), copy.join(&name)).unwrap();
    }
    put(cluster.start(followers[0]), "key", "newer than the copy");
    cluster.stop(followers[0]);
    for name in common::listing(&copy) {
        std::fs::copy(copy.join(&name), data.join(&name)).unwrap();
    }
    common::forget_positions(&cluster.dir);
    let address = cluster.start(followers[0]);
    wait_for(
        address,
        "aspen_raft_membership{membership=\"barred\"}",
        |it| it > 0.0,
    );
    Recording::of(&addresses(&cluster))
        .idle(2)
        .assert_fired(&["AspenMemberFenced"], "an older copy");

    for id in [followers[0], followers[1]] {
        assert_eq!(
            ctl_at(leader, &["members", "remove", &id.to_string()]).code,
            0
        );
    }
    let address = cluster.address(followers[1]);
    wait_for(
        address,
        "aspen_raft_membership{membership=\"removed\"}",
        |it| it > 0.0,
    );
    Recording::of(&[leader, address])
        .idle(2)
        .assert_fired(&["AspenMemberRemoved"], "a removed node");
}

#[test(slow)]
fn two_clusters_fire_and_so_does_the_one_without_a_backup() {
    if !has(&["promtool"]) {
        return;
    }
    let clusters = [(); 2].map(|()| Cluster::all(&["sqlite"]));
    let nodes = clusters.each_ref().map(|cluster| cluster.address(1));
    for address in nodes {
        wait_until_led(address);
    }
    let backup_of = |address| request_with_retry(address, "POST", "/admin/backup", None).status;
    let after_a_night = || {
        let mut recording = Recording::of(&nodes);
        recording.began += 1.1 * DAY;
        recording.idle(16);
        recording
    };
    assert_eq!(backup_of(nodes[0]), 200);
    after_a_night().assert_fired(&["AspenBackupMissing", "AspenTwoClusters"], "one backup");
    assert_eq!(backup_of(nodes[1]), 200);
    after_a_night().assert_fired(&["AspenTwoClusters"], "two backups");
}

#[test(slow)]
fn a_single_node_whose_log_reaches_no_backup_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let (backups, restored) = (scratch(), scratch());
    let backup = backups.join("backup.db");
    let (backup, data) = (backup.to_str().unwrap(), restored.join("data"));
    put(cluster.address(1), "key", "value");
    assert_eq!(ctl_at(cluster.address(1), &["backup", backup]).code, 0);
    // The log of a restored node begins after its data.
    common::ctl_ok(&[
        "restore",
        "--from",
        backup,
        "--node-id=1",
        "--data-dir",
        data.to_str().unwrap(),
    ]);
    let mut node = node_on(&data).start();
    let address = node.ready();
    wait_until_led(address);
    wait_for(address, "aspen_raft_log_meets_backup", |it| it < 1.0);
    Recording::of(&[address])
        .idle(16)
        .assert_fired(&["AspenRepairImpossible"], "after a restore");

    let newer = backups.join("newer.db");
    assert_eq!(
        ctl_at(address, &["backup", newer.to_str().unwrap()]).code,
        0
    );
    Recording::of(&[address])
        .idle(16)
        .assert_fired(&[], "after a backup");
}

#[test(slow)]
fn none_fires_on_a_cluster_with_members_of_the_previous_release() {
    let Some(previous) = previous_release() else {
        return;
    };
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    cluster.start(1);
    cluster.program = previous;
    cluster.start(2);
    cluster.start(3);
    wait_until_all_know_their_cluster(&cluster);
    for address in addresses(&cluster) {
        eventually("a status without a problem", || {
            ctl_at(address, &["status"]).code == 0
        });
    }
    Recording::of(&addresses(&cluster))
        .idle(31)
        .assert_fired(&[], "two releases");
}
