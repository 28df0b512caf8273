//! Slow disks slow a cluster down, and do not stop it.

use std::ops::Range;
use std::time::Duration;

use common::load::times;
use common::seed::{choose, seed};
use rand::RngExt as _;

use crate::disk::QUICK;
use crate::faults::off;
use crate::machine::{Command, ELECTION, address};
use crate::run::{Run, World, simulate};
use crate::space::Space;

pub(crate) const SLOWEST_SYNC_MS: u64 = 3_000;
const ELECTION_LIMIT: Duration = Duration::from_secs(30);

/// Calls `body` with the leader and the followers of a cluster. One client is enough to keep slow disks
/// busy, so the others stop.
fn on_cluster(seed: u64, nodes: Option<u64>, body: fn(&mut World, u64, &[u64])) {
    let run = Run {
        nodes,
        ..Run::default()
    };
    simulate(seed, run, move |world| {
        world.stop_clients();
        world.pass(ELECTION);
        let leader = world.leader().unwrap();
        let mut followers = world.ids();
        followers.retain(|id| *id != leader);
        body(world, leader, &followers);
    });
}

fn slow_down(world: &World, ids: &[u64], sync_ms: u64) {
    for id in ids {
        world.machines[id].disk.set_latency(sync_ms..sync_ms + 1);
    }
}

/// Sends node `id` writes that may fail.
fn write_for(world: &mut World, id: u64, time: Duration) {
    for _ in 0..time.as_secs() {
        world.machines[&id].enqueue(Command::BeginWrite(1));
        world.pass(Duration::from_secs(1));
    }
}

/// For 20 s, every write and linearizable read through node `id` must succeed, in one term. The leader
/// must be ready, because a load balancer may have no other node.
fn assert_serves(world: &mut World, id: u64) {
    let status = |world: &World| world.machines[&id].node().unwrap().status();
    let before = status(world);
    let leader = before.leader.expect("there is no leader");
    let end = world.sim.elapsed() + Duration::from_secs(20);
    while world.sim.elapsed() < end {
        world.execute(id, Command::Write(1), "a write hangs");
        world.execute(leader, Command::CheckReadiness, "a probe hangs");
        assert_eq!(world.machines[&leader].not_ready_reason(), None);
        world.execute(id, Command::TimeReads(1), "a read hangs");
    }
    let after = status(world);
    assert_eq!((after.leader, after.term), (before.leader, before.term));
}

/// Healthy, as slow as is supported, steadily slow, or erratic.
pub(crate) fn any_sync_time(world: &mut World) -> Range<u64> {
    let shortest = world.rng.random_range(0..SLOWEST_SYNC_MS);
    match world.rng.random_range(0..5) {
        0 => QUICK,
        1 => SLOWEST_SYNC_MS - 1..SLOWEST_SYNC_MS,
        2 | 3 => shortest..shortest + 1,
        _ => shortest..SLOWEST_SYNC_MS,
    }
}

#[test]
fn a_cluster_with_any_slow_syncs_soon_has_a_leader_that_stays_and_serves() {
    for offset in choose(1, 0..times(3, 30)) {
        on_cluster(
            seed() + u64::from(offset),
            None,
            |world, leader, followers| {
                for id in world.ids() {
                    let sync_ms = any_sync_time(world);
                    eprintln!("node {id} syncs in {sync_ms:?} ms");
                    world.machines[&id].disk.set_latency(sync_ms);
                }
                // So the logs differ when the leader changes.
                write_for(world, followers[0], 2 * ELECTION);
                match world.rng.random_range(0..4) {
                    0 => {}
                    1 => _ = world.machines[&leader].enqueue(Command::Transfer),
                    _ => off(world, leader, true),
                }
                write_for(world, followers[0], ELECTION_LIMIT);
                assert_serves(world, followers[0]);
            },
        );
    }
}

#[test]
fn slow_followers_do_not_depose_their_leader() {
    on_cluster(seed(), Some(3), |world, leader, followers| {
        slow_down(world, followers, 2_000);
        assert_serves(world, leader);
    });
}

#[test]
fn a_slow_leader_does_not_hand_over_to_members_that_are_slow_too() {
    on_cluster(seed(), Some(3), |world, leader, followers| {
        slow_down(world, &[leader, followers[0]], 1_300);
        assert_serves(world, leader);
        slow_down(world, followers, 1_300);
        assert_serves(world, leader);
    });
}

#[test]
fn a_leader_whose_disk_hangs_gives_way_to_slow_members() {
    on_cluster(seed(), Some(3), |world, leader, followers| {
        slow_down(world, followers, SLOWEST_SYNC_MS);
        world.machines[&leader].disk.set_hung(true);
        write_for(world, followers[0], ELECTION_LIMIT + 5 * ELECTION);
        assert_serves(world, followers[0]);
    });
}

#[test]
fn a_slow_disk_takes_writes_again_after_it_has_hung() {
    on_cluster(seed(), Some(2), |world, leader, _| {
        slow_down(world, &[leader], 2_000);
        world.machines[&leader].disk.set_hung(true);
        write_for(world, leader, 10 * ELECTION);
        world.machines[&leader].disk.set_hung(false);
        write_for(world, leader, 5 * ELECTION);
        // This write arrives while the sync of an earlier one is overdue.
        for _ in 0..3 {
            world.machines[&leader].enqueue(Command::BeginWrite(1));
            world.pass(ELECTION * 3 / 2);
            world.execute(leader, Command::Write(1), "a write hangs");
        }
    });
}

#[test]
fn elections_on_slow_disks_are_linearizable_across_power_cuts() {
    simulate(seed(), Run::default(), |world| {
        world.pass(ELECTION);
        slow_down(world, &world.ids(), 1_300);
        for _ in 0..3 {
            // The winner has not synced the fact that it has won.
            let is_leader = |world: &World, id: u64| {
                let node = world.machines[&id].node();
                node.is_some_and(|node| node.status().leader == Some(id))
            };
            let winner = |world: &World| world.ids().into_iter().find(|id| is_leader(world, *id));
            world.until("there is no leader", |world| winner(world).is_some());
            let leader = winner(world).unwrap();
            world.pass(ELECTION / 2);
            off(world, leader, true);
            world.sim.bounce(address(leader));
        }
        slow_down(world, &world.ids(), 1);
        world.until("a node stays off", |world| {
            world
                .machines
                .values()
                .all(|machine| machine.node().is_some())
        });
        world.final_checks();
    });
}

fn term(world: &World, id: u64) -> u64 {
    world.machines[&id].node().unwrap().status().term
}

#[test]
fn leadership_rests_if_no_quorum_has_better_disks() {
    let faults: [fn(&mut World, u64, &[u64]); 4] = [
        |world, _, _| slow_down(world, &world.ids(), 5_000),
        |world, _, _| slow_down(world, &world.ids(), 12_000),
        |world, _, _| {
            world
                .machines
                .values()
                .for_each(|machine| machine.set_space(Space::Nothing))
        },
        |world, _, followers| {
            world.machines[&followers[0]].set_space(Space::Nothing);
            off(world, followers[1], true);
            off(world, followers[2], true);
        },
    ];
    for fault in choose(2, faults) {
        let five = Run {
            nodes: Some(5),
            ..Run::default()
        };
        simulate(seed(), five, move |world| {
            world.stop_clients();
            let leader = world.leader().unwrap();
            let followers = Vec::from_iter(world.ids().into_iter().filter(|id| *id != leader));
            let before = term(world, leader);
            fault(world, leader, &followers);
            write_for(world, leader, ELECTION_LIMIT);
            assert_eq!(term(world, leader), before);
        });
    }
}

#[test]
fn no_other_node_may_restart_while_a_follower_of_an_idle_cluster_cannot_store() {
    on_cluster(seed(), Some(3), |world, leader, followers| {
        world.machines[&followers[0]].set_space(Space::Nothing);
        for (id, is_needed) in [(leader, true), (followers[0], false), (followers[1], true)] {
            world.execute(id, Command::CheckRestart, "a probe hangs");
            assert_eq!(world.machines[&id].not_ready_reason().is_some(), is_needed);
        }
    });
}

/// With openraft's `quorum_loss_probe_interval`, this would cost an election.
#[test]
fn a_leader_stays_after_a_pause_of_less_than_an_election_timeout() {
    on_cluster(seed(), Some(3), |world, leader, followers| {
        let before = term(world, leader);
        for follower in followers {
            world.sim.hold(address(leader), address(*follower));
        }
        world.pass(ELECTION * 3 / 4);
        for follower in followers {
            world.sim.release(address(leader), address(*follower));
        }
        world.pass(5 * ELECTION);
        assert_eq!(term(world, leader), before);
    });
}
