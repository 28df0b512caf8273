//! A corrupt member repairs itself from an intact one, and the corruption reaches no other.

use std::path::Path;

use serde_json::{Value, json};

use common::client::{eventually, healthy, put, request_with_retry, send_request, until, value};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit, zero_page};
use common::ctl_at;
use common::events::Events;
use common::load::{under_load, writers};
use common::node::get;
use common::seed::one_of;

use super::state_machine;

const REPAIRED: &str = "has replaced it";

fn filled(cluster: Cluster) -> Cluster {
    let cluster = cluster.started();
    fill(cluster.address(1));
    cluster
}

/// Stops the node once it has all entries, and corrupts it.
fn corrupt(cluster: &mut Cluster, id: u64, how: fn(&Path)) {
    assert!(value(cluster.address(id), "z299").is_some());
    cluster.stop(id);
    how(&state_machine(cluster, id));
}

fn scrub(cluster: &Cluster, id: u64) -> Value {
    super::scrub(cluster.address(id))
}

fn lead(cluster: &Cluster, id: u64) {
    let mut command = std::process::Command::new(common::paths::ctl_program());
    let endpoint = format!("http://{}", cluster.address(id));
    command.args(["--endpoint", &endpoint, "leader", &id.to_string()]);
    eventually("the lead", || command.output().unwrap().status.success());
}

fn wait_for(cluster: &Cluster, id: u64, repair: &str) {
    eventually(repair, || {
        cluster.status(id)["integrity"]["damage"]["repair"] == repair
    });
}

fn assert_all_intact(cluster: &Cluster) {
    let mut digests = Vec::new();
    for id in cluster.ids() {
        let address = cluster.address(id);
        healthy(address);
        assert_eq!(value(address, KEY).as_deref(), Some(RIGHT), "node {id}");
        assert_eq!(scrub(cluster, id), Value::Null);
        digests.push(get(address, "/admin/digest").json()["checksum"].clone());
    }
    assert!(digests.iter().all(|it| *it == digests[0]), "{digests:?}");
}

#[test]
fn two_corrupt_members_with_the_leader_among_them_repair_themselves_under_writes() {
    let mut cluster = filled(Cluster::new(&["sqlite", "redb", "sqlite"]));
    for id in [1, 2] {
        corrupt(&mut cluster, id, flip_bit);
        cluster.start(id);
    }
    lead(&cluster, 1);
    let mut writers = writers(3, 100);
    under_load(&mut writers, cluster.address(3), || {
        assert!(scrub(&cluster, 1).is_string());
        // It may have found its corruption already, when node 1 asked it for a copy.
        scrub(&cluster, 2);
        for id in [1, 2] {
            eventually("a repair", || cluster.logged(id, REPAIRED) > 0);
        }
    });
    writers[0].write_once_more(cluster.address(3));
    for id in 1..=3 {
        writers
            .iter_mut()
            .for_each(|it| it.check(cluster.address(id)));
    }
    assert_all_intact(&cluster);
}

#[test(slow)]
fn a_member_that_cannot_apply_an_entry_stays_up_and_catches_up_after_its_repair() {
    for backend in one_of(["sqlite", "redb"]) {
        let mut cluster = filled(Cluster::new(&["sqlite", "memory", backend]));
        // The start compares the last writes, and would find the corruption first.
        (0..70).for_each(|_| _ = put(cluster.address(1), "later", ""));
        corrupt(&mut cluster, 3, zero_page);
        put(cluster.address(1), KEY, RIGHT);
        put(cluster.address(1), "later", "kept");
        let address = cluster.start(3);
        eventually("a repair", || cluster.logged(3, REPAIRED) > 0);
        assert_eq!(value(address, "later").as_deref(), Some("kept"));
        assert_all_intact(&cluster);
    }
}

/// Regression: the wrong value travelled in the snapshot, until the intact node was outvoted.
#[test(slow)]
fn a_corrupt_leader_sends_no_snapshot() {
    let mut cluster = Cluster::new(&["sqlite"; 4]);
    cluster
        .environment
        .push(("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned()));
    let mut cluster = filled(cluster);
    corrupt(&mut cluster, 1, flip_bit);
    cluster.start(1);
    lead(&cluster, 1);
    let behind = put(cluster.address(4), "before", "");
    cluster.stop(4);
    eventually("a purge", || {
        put(cluster.address(1), "large", &"v".repeat(400_000));
        cluster.status(1)["last_purged"].as_u64() > Some(behind + 2)
    });
    lead(&cluster, 1);
    assert_eq!(value(cluster.start(4), KEY).as_deref(), Some(RIGHT));
    // Another member may have been elected meanwhile, and have sent the snapshot.
    scrub(&cluster, 1);
    assert_all_intact(&cluster);
}

/// The durable operations of a repair, in their order.
#[cfg(debug_assertions)]
fn steps() -> [String; 4] {
    let copy = aspen::DataDir::new("").copy_path();
    [
        format!("create {}", copy.file_name().unwrap().display()),
        format!("fsync {}", copy.file_name().unwrap().display()),
        "rename over state-machine.db".to_owned(),
        "fsync state-machine.db-wal".to_owned(),
    ]
}

/// The last vote in the Raft log of a stopped node.
#[cfg(debug_assertions)]
fn vote(cluster: &Cluster, id: u64) -> Option<(u64, u64)> {
    let log = aspen::internal::raft_log::Log::open(&cluster.data(id).join("raft-log.redb"), None);
    log.unwrap().vote().map(|vote| (vote.term, vote.node_id))
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds cannot be held
fn a_disk_that_fills_at_any_step_of_a_repair_loses_neither_a_write_nor_the_vote() {
    if !common::disk::is_root("a repair on a full disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], 128 << 20);
    fill(cluster.address(1));
    for step in common::seed::sample(1, steps()) {
        println!("at {step}");
        let hold = common::hold::Hold::at("");
        cluster.environment = hold.environment()[..1].to_vec();
        corrupt(&mut cluster, 3, flip_bit);
        let voted = vote(&cluster, 3);
        let address = cluster.start(3);
        hold.move_to(&step);
        assert!(scrub(&cluster, 3).is_string());
        hold.run_to(&step);
        put(cluster.address(1), "meanwhile", &step);
        cluster.disk(3).fill();
        hold.release();
        eventually("a lack of space", || {
            get(address, "/health").body.contains("full")
        });
        cluster.disk(3).free_up();
        assert_all_intact(&cluster);
        assert_eq!(value(address, "meanwhile"), Some(step));
        cluster.stop(3);
        assert!(vote(&cluster, 3) >= voted);
        cluster.start(3);
    }
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no crash points
fn a_kill_at_any_step_of_a_repair_loses_neither_the_corruption_nor_the_vote() {
    let mut cluster = filled(Cluster::slow_to_elect(&["sqlite"; 3]));
    let id = cluster.followers()[0];
    for step in steps() {
        let term = cluster.status(id)["term"].as_u64();
        corrupt(&mut cluster, id, flip_bit);
        let others = cluster.others(id);
        others.iter().for_each(|other| drop(cluster.stop(*other)));
        cluster.start(id);
        assert!(scrub(&cluster, id).is_string());
        cluster.stop(id);
        // Without a peer, only its own records can tell it the term and the corruption.
        let address = cluster.start(id);
        assert!(cluster.status(id)["term"].as_u64() >= term);
        assert_eq!(
            get(address, "/api/kv/a000?consistency=stale").error_code(),
            "data_corrupt"
        );
        cluster.stop(id);
        others.iter().for_each(|other| _ = cluster.start(*other));
        put(cluster.address(others[0]), "meanwhile", &step);
        let killed = cluster
            .launch(id, &cluster.members())
            .env("ASPEN_TEST_CRASH_AT", &step);
        killed.start().end().killed();
        assert_eq!(value(cluster.start(id), "meanwhile"), Some(step));
        assert_all_intact(&cluster);
    }
}

#[test(slow)]
fn a_repair_waits_for_disk_space() {
    if !common::disk::is_root("a repair on a full disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"; 3], 128 << 20);
    fill(cluster.address(1));
    corrupt(&mut cluster, 3, flip_bit);
    cluster.start(3);
    cluster.disk(3).fill();
    assert!(scrub(&cluster, 3).is_string());
    eventually("an obstacle", || {
        cluster.status(3)["integrity"]["damage"]["obstacle"].is_string()
    });
    cluster.disk(3).free_up();
    assert_all_intact(&cluster);
}

#[test(slow)]
fn without_an_intact_member_all_serve_and_take_the_rows_that_are_accepted_on_one() {
    let mut cluster = filled(Cluster::new(&["sqlite"; 2]));
    let accept =
        |cluster: &Cluster| send_request(cluster.address(1), "POST", "/admin/scrub?accept", None);
    assert_eq!(accept(&cluster).error_code(), "refused");
    for id in [1, 2] {
        corrupt(&mut cluster, id, flip_bit);
        cluster.start(id);
    }
    // Node 2 finds its corruption when it is asked for a copy.
    assert!(scrub(&cluster, 1).is_string());
    for id in [1, 2] {
        wait_for(&cluster, id, "no_sound_member");
    }
    put(cluster.address(2), "zz", "served");
    assert_eq!(accept(&cluster).json()["damage"], json!(null));
    healthy(cluster.address(2));
    assert_eq!(
        value(cluster.address(2), KEY).as_deref(),
        Some("BALANCE-9000")
    );
}

#[test(slow)]
fn a_member_gives_up_if_the_corruption_keeps_coming_back() {
    let cluster = filled(Cluster::new(&["sqlite"; 2]));
    for round in 0..4 {
        healthy(cluster.address(2));
        assert!(value(cluster.address(2), KEY).is_some());
        // Its majority needs it, and it must hand over all the same.
        lead(&cluster, 2);
        let edit = rusqlite::Connection::open(state_machine(&cluster, 2)).unwrap();
        edit.execute("DELETE FROM state_machine_kv WHERE key = 'a000'", [])
            .unwrap();
        edit.close().unwrap();
        assert!(scrub(&cluster, 2).is_string(), "{round}");
    }
    wait_for(&cluster, 2, "gave_up");
    until(
        || get(cluster.address(2), "/readyz"),
        |ready| ready.status == 503,
    );
    put(cluster.address(1), "others", "serve");
}

#[test(slow)]
fn a_repaired_member_has_the_timers_and_the_history_and_shows_its_repair() {
    let mut cluster = filled(Cluster::new(&["sqlite"; 3]));
    (0..70).for_each(|_| _ = put(cluster.address(1), "later", ""));
    corrupt(&mut cluster, 3, zero_page);
    // It skips these entries, and gets them with the copy.
    let before = put(cluster.address(1), KEY, RIGHT);
    let lease = json!({"value": "", "ttl": 3600});
    let written = request_with_retry(cluster.address(1), "PUT", "/api/kv/lease", Some(&lease));
    assert_eq!(written.status, 200);
    put(cluster.address(1), "watched", "seen");
    let address = cluster.start(3);
    eventually("a repair", || cluster.logged(3, REPAIRED) > 0);
    assert!(value(address, "lease").is_some());

    let metrics = get(address, "/metrics").body;
    assert!(metrics.contains("\naspen_expiring_keys 1\n"), "{metrics}");
    assert!(metrics.contains("\naspen_storage_repairs_total 1\n"));
    let changes = get(address, &format!("/api/watch?key=watched&after={before}"));
    assert_eq!(changes.json()["changes"][0]["value"], "seen", "{changes:?}");
    assert!(cluster.wait_for_notification(3, "it recovered from corruption"));
    cluster.stop(3);
    cluster.start(3);
    let status = ctl_at(address, &["status"]);
    assert!(
        status.out.contains("node 3 recovered from corruption"),
        "{status:?}"
    );
}

#[test(slow)]
fn a_member_whose_file_loses_its_end_under_a_long_write_ahead_log_is_repaired() {
    let cluster = filled(Cluster::new(&["sqlite"; 2]));
    for n in 0..20 {
        put(
            cluster.address(2),
            &format!("large{n}"),
            &"v".repeat(100_000),
        );
    }
    assert!(value(cluster.address(2), "large19").is_some());
    assert_eq!(ctl_at(cluster.address(2), &["checkpoint"]).code, 0);
    // A reader keeps the checkpoints of an idle node from emptying it.
    let reader = rusqlite::Connection::open(state_machine(&cluster, 2)).unwrap();
    reader
        .execute_batch("BEGIN; SELECT count(*) FROM state_machine_meta")
        .unwrap();
    put(cluster.address(2), "in-the-wal", "kept");
    let file = std::fs::File::options()
        .write(true)
        .open(state_machine(&cluster, 2));
    file.unwrap().set_len(40_960).unwrap();
    drop(reader);
    assert!(scrub(&cluster, 2).is_string());
    assert_all_intact(&cluster);
}

#[test(slow)]
fn a_copy_is_kept_while_a_reader_blocks_the_repair_and_watchers_are_told() {
    let mut cluster = filled(Cluster::new(&["sqlite"; 3]));
    corrupt(&mut cluster, 3, flip_bit);
    let address = cluster.start(3);
    healthy(address);
    let reader = rusqlite::Connection::open(state_machine(&cluster, 3)).unwrap();
    reader
        .execute_batch("BEGIN; SELECT count(*) FROM state_machine_meta")
        .unwrap();
    put(address, "pins", "the reader");
    let mut events = Events::open(address, "prefix=never", "");
    assert!(scrub(&cluster, 3).is_string());
    assert_eq!(events.next().unwrap()["error"]["code"], "data_corrupt");
    eventually("an obstacle", || {
        let problem = &super::integrity(address)["damage"]["obstacle"];
        problem.as_str().is_some_and(|it| it.contains("waits"))
    });
    // Another member answers its reads meanwhile, with what was just written.
    put(cluster.address(1), "fresh", "value");
    assert_eq!(value(address, "fresh").unwrap(), "value");
    assert_eq!(value(address, KEY).unwrap(), RIGHT);
    assert_eq!(value(address, "absent"), None);
    // No member could give another copy.
    cluster.stop(1);
    cluster.stop(2);
    drop(reader);
    eventually("a repair", || cluster.logged(3, REPAIRED) > 0);
}

#[test(slow)]
fn a_scrub_names_the_members_that_it_leaves_out_and_can_check_all() {
    let cluster = filled(Cluster::new(&["sqlite"; 3]));
    let one = ctl_at(cluster.address(1), &["scrub"]);
    assert!(one.out.contains("Not checked: node 2, node 3"), "{one:?}");
    let all = ctl_at(cluster.address(1), &["scrub", "--all"]);
    assert_eq!(all.out.matches("no corruption").count(), 3, "{all:?}");
}
