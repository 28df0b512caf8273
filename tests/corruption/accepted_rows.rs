//! Rows that an operator accepts become those of every member, present or later.

use std::net::SocketAddr;

use common::client::{eventually, healthy, put, request_with_retry, value};
use common::cluster::Cluster;
use common::corruption::{KEY, fill, flip_bit};
use common::{ctl_at, read};
use serde_json::json;

use super::{integrity, outgrow_log, repair, state_machine, with_short_logs};

/// Changes the key that was written last, and deletes an older one.
fn edit(cluster: &mut Cluster, id: u64) {
    assert!(value(cluster.address(id), "z299").is_some());
    cluster.stop(id);
    edit_stopped(cluster, id);
}

fn edit_stopped(cluster: &Cluster, id: u64) {
    let file = state_machine(cluster, id);
    read::query(
        &file,
        "UPDATE state_machine_kv SET value = 'edited' WHERE key = 'z299'",
    );
    read::query(&file, "DELETE FROM state_machine_kv WHERE key = 'a000'");
}

fn assert_edited(address: SocketAddr) {
    assert_eq!(value(address, "z299").as_deref(), Some("edited"));
    assert_eq!(value(address, "a000"), None);
}

/// Starts the first `count` nodes as a cluster of their own.
fn start_first(cluster: &mut Cluster, count: usize) {
    cluster.founders = Some(count);
    for id in (1..).take(count) {
        cluster.start(id);
    }
    fill(cluster.address(1));
}

fn add(cluster: &mut Cluster, id: u64, role: &str) -> u16 {
    cluster
        .environment
        .push(("ASPEN_CLUSTER__JOIN", "true".to_owned()));
    cluster.start(id);
    cluster.environment.pop();
    let member = json!({"id": id, "peer": cluster.peer_address(id), "role": role});
    request_with_retry(cluster.address(1), "POST", "/admin/members", Some(&member)).status
}

#[test(slow)]
fn a_member_that_is_added_later_gets_them_and_no_repair_undoes_them() {
    let mut cluster = Cluster::new(&["sqlite"; 2]);
    start_first(&mut cluster, 1);
    let backup = cluster.data(1).with_file_name("before.db");
    let backup = backup.to_str().unwrap();
    assert_eq!(ctl_at(cluster.address(1), &["backup", backup]).code, 0);
    edit(&mut cluster, 1);
    assert_eq!(ctl_at(cluster.start(1), &["scrub", "--accept"]).code, 0);
    assert_eq!(add(&mut cluster, 2, "voter"), 200);
    assert_edited(cluster.address(2));

    cluster.stop(1);
    flip_bit(&state_machine(&cluster, 1));
    assert_eq!(repair(&cluster.data(1), &[]).code, 65);
    assert_eq!(repair(&cluster.data(1), &["--from", backup]).code, 65);
}

#[test(slow)]
fn one_command_accepts_an_edit_on_all_members_and_none_hands_out_the_former_rows() {
    let mut cluster = Cluster::new(&["sqlite"; 4]);
    start_first(&mut cluster, 3);
    // So that no start compares the edited keys with the log.
    (0..70).for_each(|_| _ = put(cluster.address(1), "later", ""));
    (1..=3).for_each(|id| assert!(value(cluster.address(id), "z299").is_some()));
    // Beside an intact member, a node would notice the page and repair itself.
    (1..=3).for_each(|id| drop(cluster.stop(id)));
    (1..=3).for_each(|id| edit_stopped(&cluster, id));
    (1..=3).for_each(|id| _ = cluster.start(id));
    let accepted = ctl_at(cluster.address(1), &["scrub", "--accept"]);
    assert_eq!(accepted.code, 0, "{accepted:?}");
    (1..=3).for_each(|id| drop(cluster.stop(id)));
    (1..=3).for_each(|id| _ = cluster.start(id));
    (1..=3).for_each(|id| drop(healthy(cluster.address(id))));
    eventually("the lead", || {
        ctl_at(cluster.address(2), &["leader", "2"]).code == 0
    });
    assert_eq!(add(&mut cluster, 4, "voter"), 200);
    (1..=4).for_each(|id| assert_edited(cluster.address(id)));
}

#[test(slow)]
fn members_that_have_taken_a_recently_written_key_start_again() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    start_first(&mut cluster, 3);
    (1..=3).for_each(|id| assert!(value(cluster.address(id), "z299").is_some()));
    (1..=3).for_each(|id| drop(cluster.stop(id)));
    for id in 1..=3 {
        let edit = "UPDATE state_machine_kv SET value = 'edited' WHERE key = 'z299'";
        read::query(&state_machine(&cluster, id), edit);
    }
    cluster.start(1);
    let refused = ctl_at(cluster.address(1), &["scrub", "--accept"]);
    assert!(
        refused.err.contains("node 2 may have intact rows"),
        "{refused:?}"
    );
    (2..=3).for_each(|id| _ = cluster.start(id));
    assert_eq!(ctl_at(cluster.address(1), &["scrub", "--accept"]).code, 0);
    (1..=3).for_each(|id| drop(cluster.stop(id)));
    (1..=3).for_each(|id| _ = cluster.start(id));
    assert_eq!(value(cluster.address(3), "z299").as_deref(), Some("edited"));
}

#[test(slow)]
fn a_node_whose_first_member_is_empty_has_no_intact_member() {
    let mut cluster = with_short_logs(&["sqlite"; 2]);
    start_first(&mut cluster, 1);
    outgrow_log(cluster.address(1));
    cluster.stop(1);
    flip_bit(&state_machine(&cluster, 1));
    let address = cluster.start(1);
    add(&mut cluster, 2, "learner");
    eventually("the finding", || {
        integrity(address)["damage"]["repair"] == "no_sound_member"
    });
    put(address, "still", "served");
    let accepted = ctl_at(address, &["scrub", "--accept"]);
    assert_eq!(accepted.code, 0, "{accepted:?}");
    eventually("the snapshot", || {
        cluster.status(2)["last_applied"].is_u64()
    });
    assert_eq!(
        value(cluster.address(2), KEY).as_deref(),
        Some("BALANCE-9000")
    );
}
