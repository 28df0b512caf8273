//! Faults of the data and of the disk.

use std::time::Duration;

use common::client::flush;
use common::corruption::{KEY, fill, zero_page};
use common::disk::{is_root, slow};
use rusqlite::Connection;

use super::*;

const DATABASE: &str = "state-machine.db";

#[test(slow)]
fn a_corrupt_page_fires_on_every_route_that_meets_it() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    cluster.stop(1);
    zero_page(&cluster.data(1).join(DATABASE));
    let address = cluster.start(1);
    wait_until_led(address);
    for request in [
        ("GET", "/api/kv/balance", None),
        ("GET", "/api/kv?prefix=balance", None),
        ("POST", "/read", Some(json!({"key": KEY}))),
        ("GET", "/admin/backup", None),
    ] {
        let mut recording = Recording::of(&[address]);
        assert_eq!(send(address, "nobody", &request), 500, "{request:?}");
        wait_for(address, "aspen_storage_damaged", |it| it > 0.0);
        let mut expected = vec!["AspenStorageDamaged", "AspenStorageFailed"];
        if request.1 == "/admin/backup" {
            expected.push("AspenBackupFailed");
        }
        recording
            .idle(1)
            .assert_fired(&expected, &format!("{request:?}"));
    }
}

#[test(slow)]
fn members_with_different_data_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    cluster
        .environment
        .push(("ASPEN_RAFT__COMPARE_SECONDS", "1".to_owned()));
    let mut cluster = cluster.started();
    let id = cluster.followers()[0];
    fill(cluster.address(id));
    assert!(common::client::value(cluster.address(id), "z299").is_some());
    cluster.stop(id);
    // With its checksum, the node would find the change by itself.
    let edit = "UPDATE state_machine_kv SET value = 'other' WHERE key = 'a007'; \
                DELETE FROM state_machine_meta WHERE key = 'aspen_checksum'";
    Connection::open(cluster.data(id).join(DATABASE))
        .unwrap()
        .execute_batch(edit)
        .unwrap();
    let address = cluster.start(id);
    wait_for(address, "aspen_members_differ", |it| it > 0.0);
    Recording::of(&addresses(&cluster)).assert_fired(&["AspenMembersDiffer"], "an edited row");
}

#[test(slow)]
fn a_follower_that_is_locked_or_lacks_entries_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    wait_until_all_ready(&cluster);
    let leader = cluster.address(cluster.leader());
    let id = cluster.followers()[0];
    let address = cluster.address(id);
    let write_many = || (0..110).map(|_| put(leader, "key", "value")).max().unwrap();
    let lock = Connection::open(cluster.data(id).join(DATABASE)).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    // The node goes on applying until a flush has met the lock.
    put(leader, "key", "value");
    wait_for(address, "aspen_storage_locked", |it| it > 0.0);
    let last = f64::from(u32::try_from(write_many()).unwrap());
    wait_for(address, "aspen_raft_committed_index", |it| it >= last);
    Recording::of(&[address])
        .idle(6)
        .assert_fired(&["AspenStorageLocked", "AspenApplyBehind"], "a write lock");

    cluster.kill(id);
    write_many();
    wait_for(
        leader,
        &format!("aspen_raft_member_lag_entries{{member=\"{id}\"}}"),
        |it| it > 100.0,
    );
    wait_for(
        leader,
        &format!("aspen_raft_member_reachable{{member=\"{id}\"}}"),
        |it| it < 1.0,
    );
    Recording::of(&[leader]).idle(11).assert_fired(
        &["AspenMemberBehind", "AspenMemberUnreachable"],
        "a lost member",
    );
}

#[test(slow)]
fn a_reader_that_holds_an_old_state_fires_until_it_ends() {
    const WAL: &str = "aspen_storage_wal_bytes";
    if !has(&["promtool"]) {
        return;
    }
    let cluster = Cluster::slow_to_elect(&["sqlite"]).started();
    let address = cluster.address(1);
    put(address, "key", "value");
    let reader = Connection::open(cluster.data(1).join(DATABASE)).unwrap();
    reader
        .execute_batch("BEGIN; SELECT count(*) FROM state_machine_kv")
        .unwrap();
    // SQLite does not write a page again whose content stays.
    for letter in 'a'..='z' {
        put(address, "key", &letter.to_string().repeat(4_000_000));
        flush(address);
    }
    wait_for(address, WAL, |it| it > 100e6);
    Recording::of(&[address])
        .idle(16)
        .assert_fired(&["AspenWalLarge"], "a reader");

    drop(reader);
    eventually("a small write-ahead log", || {
        put(address, "key", "value");
        value_of(address, WAL).unwrap() < 100e6
    });
    Recording::of(&[address])
        .idle(16)
        .assert_fired(&[], "the reader has ended");
}

#[test(slow)]
fn slow_syncs_fire_for_current_and_legacy_writes() {
    if !is_root("a slow disk") || !has(&["promtool", "strace"]) {
        return;
    }
    let cluster = Cluster::slow_to_elect(&["sqlite"]).started();
    let address = cluster.address(1);
    put(address, "key", "value");
    let mut recording = Recording::of(&[address]);
    let _slow = slow(
        cluster.pid(1),
        &[],
        "fsync,fdatasync",
        Duration::from_millis(1100),
    );
    // A write is in the rules' window for 10 minutes, and they wait for 15: both writes must count.
    let [current, .., legacy] = key_requests();
    for request in [current, legacy] {
        assert_eq!(send(address, "nobody", &request), 200);
        recording.idle(8);
    }
    recording
        .idle(1)
        .assert_fired(&["AspenLogSyncSlow", "AspenWritesSlow"], "slow syncs");
}

#[test(slow)]
fn a_disk_that_hangs_or_is_full_fires() {
    if !is_root("a disk of its own") || !has(&["promtool", "fsfreeze", "setsid"]) {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let address = cluster.address(1);
    put(address, "key", "value");
    let frozen = cluster.disk(1).freeze();
    let body = json!({"value": "v"});
    std::thread::spawn(move || Client::new(address).request("PUT", "/api/kv/k", Some(&body)));
    wait_for(address, "aspen_disk_stalled", |it| it > 0.0);
    let recording = Recording::of(&[address]);
    drop(frozen);
    recording.assert_fired(&["AspenDiskStalled"], "a frozen disk");

    put(address, "key", "value");
    let mut recording = Recording::of(&[address]);
    cluster.disk(1).leave_free(1 << 20);
    wait_for(address, "aspen_disk_full", |it| it > 0.0);
    recording
        .idle(32)
        .assert_fired(&["AspenDiskFull", "AspenDiskFillsUp"], "a full disk");
}

#[test(slow)]
fn a_repair_between_two_scrapes_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let id = cluster.followers()[0];
    fill(cluster.address(id));
    assert!(common::client::value(cluster.address(id), "z299").is_some());
    cluster.stop(id);
    common::corruption::flip_bit(&cluster.data(id).join(DATABASE));
    let address = cluster.start(id);
    wait_until_led(address);
    let mut recording = Recording::of(&[address]);
    send_request(address, "POST", "/admin/scrub", None);
    wait_for(address, "aspen_storage_repairs_total", |it| it > 0.0);
    recording
        .idle(1)
        .assert_fired(&["AspenStorageWasDamaged"], "a repair");
}

#[test(slow)]
fn a_node_that_has_never_scrubbed_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let address = cluster.address(1);
    wait_until_led(address);
    let mut recording = Recording::of(&[address]);
    recording.began += 3.1 * DAY;
    recording
        .idle(121)
        .assert_fired(&["AspenBackupMissing", "AspenScrubOld"], "after three days");
}
