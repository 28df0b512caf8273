//! Linearizability of a real cluster under faults of nodes, disks and the network.
//!
//! Clients on all nodes record their requests and answers while faults are injected. The history of
//! each key must be linearizable, lease reads included. A bounded read counts as if it had been
//! sent earlier by its bound. Acknowledged writes must be stored, refused ones must not, and all
//! nodes must hold the same data in the end.
//!
//! A run prints its seed, which determines the faults and the requests. `ASPEN_TEST_SEED=N` repeats
//! them, though not with the same timing. `ASPEN_TEST_EXHAUSTIVE=1` injects faults for longer, and
//! `ASPEN_TEST_SOAK_MINUTES=N` for N minutes in each test:
//!
//! ```text
//! ASPEN_TEST_SOAK_MINUTES=5 cargo test --release --test integration linearizability:: -- --nocapture
//! ```

mod checker;
mod clients;
mod coordination;
mod data;
mod faults;
mod library;
mod links;
pub(crate) mod namespaces;
mod run;
mod testbed;

use std::process::Command;
use std::time::Duration;

use common::client::wait_for;
use common::disk::is_root;
use common::fixture;
use common::history::History;
use common::linearizable::Action;
use common::previous_release::previous_release;
use common::read;

use crate::linearizability::clients::{Clients, Reads};
use crate::linearizability::faults::identities::{OLD_BACKUP, OLDER_COPY, REMOVED, RESTORED, TWIN};
use crate::linearizability::faults::releases::{
    RELEASE_AFTER, RELEASE_BEFORE, SNAPSHOT_TO_NEWER, SNAPSHOT_TO_OLDER,
};
use crate::linearizability::faults::{
    AWAY, CLOCK, CUT_ONE_WAY, FAR_APART, FOREIGN_LOCK, FROZEN_DISK, FROZEN_DISKS, FULL_DISK,
    ISOLATE, KILL, KILL_MANY, LONG_PAUSE, LOST_DISK, MEMBERS, MIGRATE, MIGRATE_LIVE, PAUSE,
    RESTART, SLOW, SLOW_DISK, SPLIT, TAMPER, TOGETHER, TRANSFER, UNPLUG,
};
use crate::linearizability::namespaces::in_a_network_of_its_own;
use crate::linearizability::run::{run, run_with};
use crate::linearizability::testbed::Testbed;
use common::paths::ctl_program;

/// Room for a node and for what is written to it while a test runs.
const DISK: u64 = 192 << 20;

#[test]
fn three_nodes_that_are_killed_stopped_and_paused_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "sqlite", "redb"]).up();
    run(testbed, &[KILL, KILL_MANY, RESTART, PAUSE]);
}

#[test]
fn nodes_that_are_paused_for_long_while_records_are_evicted_stay_linearizable() {
    let mut testbed = Testbed::new(&["sqlite", "redb", "sqlite"]);
    // A release build, as in a soak, has no such setting.
    let limit = ("ASPEN_TEST_MAX_RECORDS".to_owned(), "32".to_owned());
    for id in testbed.ids() {
        *testbed.environment(id) = Vec::from_iter(cfg!(debug_assertions).then(|| limit.clone()));
    }
    run(testbed.up(), &[LONG_PAUSE, ISOLATE, LONG_PAUSE, KILL]);
}

#[test]
fn watches_conditions_and_ttls_hold_under_kills_partitions_and_pauses() {
    let testbed = Testbed::new(&["sqlite", "sqlite", "redb"]).up();
    let faults = [
        KILL,
        ISOLATE,
        PAUSE,
        KILL_MANY,
        AWAY,
        TRANSFER,
        MIGRATE_LIVE,
    ];
    run_with(testbed, &faults, Some(Default::default()));
}

#[test]
fn three_nodes_with_network_partitions_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite"; 3]).up();
    run(testbed, &[ISOLATE, CUT_ONE_WAY, SPLIT, SLOW]);
}

#[test]
fn three_nodes_that_are_far_from_each_other_stay_linearizable() {
    let mut testbed = Testbed::new(&["sqlite", "sqlite", "redb"]);
    for id in testbed.ids() {
        // Ten times the longest round trip.
        let name = "ASPEN_RAFT__ELECTION_TIMEOUT_MS".to_owned();
        *testbed.environment(id) = vec![(name, "4000".to_owned())];
    }
    run(testbed.up(), &[FAR_APART, TRANSFER, FAR_APART, KILL]);
}

#[test]
fn three_nodes_that_are_away_until_they_need_a_snapshot_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite"]).up();
    run(testbed, &[AWAY, KILL]);
}

#[test]
fn nodes_of_two_releases_that_are_upgraded_and_downgraded_stay_linearizable() {
    if !common::has_next_release() {
        return;
    }
    let testbed = Testbed::new(&["sqlite", "sqlite", "redb"]).up();
    run(testbed, &[RELEASE_AFTER, AWAY, KILL]);
}

/// Uses the real program of the previous release, not this one with other version numbers.
#[test]
fn a_cluster_of_the_previous_release_stays_linearizable_through_upgrades_and_downgrades() {
    let Some(before) = previous_release() else {
        return;
    };
    let mut testbed = Testbed::new(&["sqlite", "sqlite", "redb"]);
    for slot in testbed.slots.values_mut() {
        slot.program.clone_from(&before);
    }
    run(
        testbed.up(),
        &[
            RELEASE_BEFORE,
            SNAPSHOT_TO_NEWER,
            SNAPSHOT_TO_OLDER,
            AWAY,
            KILL,
        ],
    );
}

#[test]
fn three_nodes_whose_leadership_is_transferred_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "sqlite", "redb"]).up();
    run(testbed, &[TRANSFER, RESTART, ISOLATE, PAUSE]);
}

#[test]
fn nodes_that_come_and_go_and_lose_their_disks_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite"]).up();
    run(testbed, &[MEMBERS, LOST_DISK, KILL, ISOLATE]);
}

#[test]
fn a_cluster_whose_members_are_restored_from_old_backups_stays_linearizable() {
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite"]).up();
    run(testbed, &[OLD_BACKUP, RESTORED, KILL]);
}

#[test]
fn members_that_return_with_old_data_or_run_twice_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite"]).up();
    run(testbed, &[OLDER_COPY, TWIN, REMOVED, KILL]);
}

#[test]
fn three_nodes_whose_traffic_is_tampered_with_stay_linearizable() {
    let testbed = Testbed::encrypted(&["sqlite", "sqlite", "redb"]).up();
    run(testbed, &[TAMPER, KILL, TAMPER, PAUSE]);
}

#[test]
fn five_nodes_with_two_faults_at_once_stay_linearizable() {
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite", "memory", "sqlite"]).up();
    run(testbed, &[TOGETHER, KILL_MANY, SPLIT, PAUSE]);
}

#[test]
fn three_nodes_with_cables_that_are_pulled_and_packets_that_are_lost_stay_linearizable() {
    in_a_network_of_its_own("a broken network", || {
        let testbed = Testbed::in_namespaces(&["sqlite", "sqlite", "redb"]);
        run(testbed.up(), &[UNPLUG, ISOLATE, CUT_ONE_WAY, SPLIT, SLOW]);
    });
}

#[test]
fn three_nodes_whose_disks_are_full_stay_linearizable() {
    if is_root("a full disk") {
        let testbed = Testbed::new(&["sqlite", "sqlite", "redb"]).with_disks(DISK);
        run(testbed.up(), &[FULL_DISK, KILL, PAUSE]);
    }
}

#[test]
fn three_nodes_whose_disks_hang_or_are_slow_or_locked_stay_linearizable() {
    if is_root("disks that hang") && common::has(&["fsfreeze", "setsid", "strace"]) {
        let testbed = Testbed::new(&["sqlite"; 3]).with_disks(DISK);
        run(
            testbed.up(),
            &[FROZEN_DISK, SLOW_DISK, FOREIGN_LOCK, FROZEN_DISKS, KILL],
        );
    }
}

#[test]
fn three_nodes_whose_clocks_are_wrong_stay_linearizable() {
    let Some(library) = common::faketime_library() else {
        return;
    };
    let testbed = Testbed::new(&["sqlite", "redb", "sqlite"]).with_clocks(library);
    testbed.set_clock(1, 86_400 * 4000);
    let testbed = testbed.up();
    let year = |id| {
        let log = std::fs::read_to_string(testbed.log(id)).unwrap();
        log[..4].parse::<u32>().unwrap()
    };
    assert!(year(1) > year(2) + 9, "the clock of a node cannot be set");
    run(testbed, &[CLOCK, KILL, ISOLATE, PAUSE]);
}

/// Four nodes as a legacy release left them, three of which vote.
#[test]
fn legacy_nodes_that_migrate_under_load_stay_linearizable_and_keep_what_they_had() {
    let legacy = fixture::one("legacy", "plain");
    let testbed = Testbed::new(&["redb"; 4]).with_data(&legacy);
    let others = run(testbed.up(), &[MIGRATE_LIVE, MIGRATE, KILL, PAUSE]);
    let bytes = |(key, value): (String, String)| (key.into_bytes(), value.into_bytes());
    let rows = others.into_iter().map(bytes).collect();
    assert_eq!(read::rows_sha256(&rows), legacy.state().rows_sha256);
}

/// All nodes are lost: one begins a new cluster with what is left of the data, and others join it.
#[test]
fn three_nodes_from_one_backup_stay_linearizable_and_keep_what_it_held() {
    let legacy = fixture::one("legacy", "plain");
    let testbed = Testbed::new(&["sqlite"]);
    let mut restore = Command::new(ctl_program());
    restore.args(["restore", "--node-id=1", "--from"]);
    let unpacked = legacy.unpack();
    restore.arg(unpacked.join("state-machine.redb"));
    restore.arg("--data-dir").arg(testbed.data(1));
    let restored = restore.arg(format!("--peer={}", testbed.peer(1))).output();
    let restored = restored.unwrap();
    assert!(restored.status.success(), "{restored:?}");
    let mut testbed = testbed.up();
    testbed.add_voter();
    testbed.add_voter();
    let others = run(testbed, &[KILL, ISOLATE, TRANSFER]);
    let bytes = |(key, value): (String, String)| (key.into_bytes(), value.into_bytes());
    let rows = others.into_iter().map(bytes).collect();
    assert_eq!(read::rows_sha256(&rows), legacy.state().rows_sha256);
}

/// Tests the test: the checker must detect stale reads that are recorded as linearizable.
#[test]
fn stale_reads_recorded_as_linearizable_are_detected() {
    let testbed = Testbed::new(&["sqlite"; 3]).up();
    let clients = Clients::new(testbed.addresses.clone());
    let cut_off = wait_for("nobody follows", || {
        let leader = testbed.leader()?;
        testbed.ids().into_iter().find(|id| *id != leader)
    });
    let mut honest = clients.client(1, Reads::Linearizable);
    let mut liar = clients.client(2, Reads::Stale(Duration::ZERO));
    let (put, get) = (
        |history: &History| Action::Put(history.next_value()),
        |_: &History| Action::Get,
    );
    honest.go_to(testbed.http(cut_off));
    honest.repeat_until_answered(0, put);
    honest.repeat_until_answered(0, get);
    for other in testbed.ids() {
        testbed.cut(other, cut_off);
    }
    let other = testbed.ids().into_iter().find(|id| *id != cut_off).unwrap();
    honest.go_to(testbed.http(other));
    honest.repeat_until_answered(0, put);
    clients.history.is_linearizable().unwrap();
    liar.go_to(testbed.http(cut_off));
    liar.repeat_until_answered(0, get);
    let reason = clients.history.is_linearizable().unwrap_err();
    assert!(reason.contains("no order of its "), "{reason}");
}

/// The same for bounded reads: the checker must detect a read that misses a write older than its
/// bound.
#[test]
fn stale_reads_that_exceed_their_bound_are_detected() {
    const BOUND: Duration = Duration::from_millis(300);
    let testbed = Testbed::new(&["sqlite"; 3]).up();
    let clients = Clients::new(testbed.addresses.clone());
    let cut_off = wait_for("nobody follows", || {
        let leader = testbed.leader()?;
        testbed.ids().into_iter().find(|id| *id != leader)
    });
    for other in testbed.ids() {
        testbed.cut(other, cut_off);
    }
    let other = testbed.ids().into_iter().find(|id| *id != cut_off).unwrap();
    let mut honest = clients.client(1, Reads::Linearizable);
    honest.go_to(testbed.http(other));
    honest.repeat_until_answered(0, |history| Action::Put(history.next_value()));
    std::thread::sleep(2 * BOUND);
    let mut liar = clients.client(2, Reads::Stale(Duration::from_secs(3600)));
    liar.go_to(testbed.http(cut_off));
    liar.repeat_until_answered(0, |_| Action::Get);
    clients.history.is_linearizable().unwrap();
    let mut liar = clients.client(3, Reads::Stale(BOUND));
    liar.go_to(testbed.http(cut_off));
    liar.repeat_until_answered(0, |_| Action::Get);
    clients.history.is_linearizable().unwrap_err();
}
