//! A single node keeps what a repair needs, and a scrub checks it.

use std::net::SocketAddr;

use common::client::{eventually, put, value};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit, zero_page};
use common::recorded::Installation;
use common::{ctl_at, listing};

use super::{integrity, repair, scrub, state_machine, with_short_logs};

/// Writes more than a short log keeps.
fn write_much(address: SocketAddr) {
    (0..12).for_each(|_| _ = put(address, "large", &"v".repeat(200_000)));
}

fn back_up(cluster: &Cluster) {
    let to = cluster.data(1).display().to_string();
    assert_eq!(ctl_at(cluster.address(1), &["backup", &to]).code, 0);
}

fn assert_is_repaired(cluster: &mut Cluster) {
    cluster.stop(1);
    flip_bit(&state_machine(cluster, 1));
    let repaired = repair(&cluster.data(1), &[]);
    assert_eq!(repaired.code, 0, "{repaired:?}");
    assert_eq!(value(cluster.start(1), KEY).as_deref(), Some(RIGHT));
}

#[test]
fn the_log_reaches_back_to_the_last_backup_whatever_is_written_since() {
    let mut cluster = with_short_logs(&["sqlite"]);
    let keep = ("ASPEN_TEST_KEEP_FOR_REPAIR", String::new());
    cluster.environment.push(keep);
    put(cluster.start(1), "before", "the backup");
    back_up(&cluster);
    cluster.stop(1);
    let address = cluster.start(1);
    fill(address);
    write_much(address);
    eventually("a purge", || cluster.status(1)["last_purged"].is_u64());
    assert_is_repaired(&mut cluster);
}

#[test]
fn a_log_that_the_operator_wants_short_stays_short_after_a_backup() {
    let cluster = with_short_logs(&["sqlite"]).started();
    put(cluster.address(1), "before", "the backup");
    back_up(&cluster);
    super::outgrow_log(cluster.address(1));
}

#[test(slow)]
fn the_log_leaves_room_for_the_next_backup() {
    if !common::disk::is_root("a small disk") {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 704 << 20);
    let address = cluster.address(1);
    let large = "v".repeat(4_000_000);
    (0..32).for_each(|key| _ = put(address, &key.to_string(), &large));
    let elsewhere = common::fixture::scratch();
    let backed_up = ctl_at(address, &["backup", elsewhere.to_str().unwrap()]);
    assert_eq!(backed_up.code, 0, "{backed_up:?}");
    (0..32).for_each(|_| _ = put(address, "0", &large));
    // The log shrinks in the background.
    eventually("room for a backup on the same disk", || {
        ctl_at(
            address,
            &["backup", cluster.disk(1).path().to_str().unwrap()],
        )
        .code
            == 0
    });
}

#[test(slow)]
fn a_log_without_room_is_purged_past_the_backup_and_the_node_says_so() {
    if !common::disk::is_root("a small disk") {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 64 << 20);
    let address = cluster.address(1);
    back_up(&cluster);
    eventually("a purge past the backup", || {
        write_much(address);
        integrity(address)["log_meets_backup"] == false
    });
    assert!(cluster.status(1)["disk_full"].is_null());
    eventually("a warning", || {
        cluster.logged(1, "no room for all entries") == 1
    });
}

#[test]
fn a_scrub_finds_a_corrupt_log_and_a_backup_makes_the_node_repairable_again() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let address = cluster.address(1);
    fill(address);
    write_much(address);
    assert!(scrub(address).is_null());
    zero_page(&cluster.data(1).join("raft-log.redb"));

    let found = ctl_at(address, &["scrub"]);
    assert_eq!(found.code, 65, "{found:?}");
    for words in ["raft-log.redb", "state machine is intact", "Make a backup"] {
        assert!(found.out.contains(words), "{found:?}");
    }
    assert!(integrity(address)["damage"].is_null());
    let status = ctl_at(address, &["status"]);
    assert!(status.out.contains("no recent backup"), "{status:?}");
    cluster.kill(1);
    assert!(scrub(cluster.start(1)).is_null());
    back_up(&cluster);
    assert_is_repaired(&mut cluster);
}

#[test]
fn corrupt_entries_before_the_backup_do_not_cost_the_later_ones() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let address = cluster.address(1);
    fill(address);
    write_much(address);
    back_up(&cluster);
    put(address, "after", "the backup");
    flip_bit(&cluster.data(1).join("raft-log.redb"));
    assert!(!scrub(address).is_null());
    assert_eq!(integrity(address)["log_meets_backup"], true);
    assert_is_repaired(&mut cluster);
    assert!(value(cluster.address(1), "after").is_some());
}

#[test]
fn a_scrub_finds_that_the_backup_of_a_migration_is_corrupt() {
    let installation = Installation::unpack("restarted");
    let mut node = installation.node(1).start();
    let address = node.ready();
    assert!(scrub(address).is_null());
    let mut names = listing(&installation.data(1)).into_iter();
    let name = names.find(|it| it.starts_with("state-machine.redb.backup-"));
    let backup = installation.data(1).join(name.unwrap());
    let mut bytes = std::fs::read(&backup).unwrap();
    bytes[4096..].fill(0);
    std::fs::write(&backup, bytes).unwrap();

    let found = scrub(address);
    assert!(found.as_str().unwrap().contains(".backup-"), "{found}");
    node.stop().with(0);
    let mut node = installation.node(1).start();
    assert_eq!(integrity(node.ready())["log_meets_backup"], false);
}
