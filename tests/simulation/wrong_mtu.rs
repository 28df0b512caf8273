//! Links that drop full-size packets, and pass heartbeats.

use std::time::Duration;

use crate::bandwidth::{LARGE_VALUE_BYTES, drop_large_packets};
use crate::faults::off;
use crate::machine::{Command, ELECTION, address};
use crate::run::{Run, World, simulate};

/// The longest time for which a stalled leader may block writes.
const TAKEOVER: Duration = Duration::from_secs(15);

/// Calls `body` with the leader and the followers of an idle cluster.
fn on_nodes(count: u64, body: fn(&mut World, u64, &[u64])) {
    let run = Run {
        nodes: Some(count),
        ..Run::default()
    };
    simulate(1, run, move |world| {
        world.stop_clients();
        world.pass(ELECTION);
        let leader = world.leader().unwrap();
        let mut followers = world.ids();
        followers.retain(|id| *id != leader);
        body(world, leader, &followers);
    });
}

fn stall(world: &World, leader: u64) {
    drop_large_packets(leader, true);
    world.machines[&leader].enqueue(Command::BeginWrite(LARGE_VALUE_BYTES));
}

fn write(world: &mut World, id: u64) {
    world.execute(id, Command::Write(LARGE_VALUE_BYTES), "a write hangs");
}

fn term(world: &World, id: u64) -> u64 {
    world.machines[&id].node().unwrap().status().term
}

fn successor_of(world: &mut World, leader: u64) -> u64 {
    world.until("no other node leads", |world| {
        world.leader().is_some_and(|id| id != leader)
    });
    world.leader().unwrap()
}

fn reports_stall(world: &mut World, id: u64) -> bool {
    world.execute(id, Command::CheckReadiness, "a probe hangs");
    let reason = world.machines[&id].not_ready_reason();
    reason.is_some_and(|reason| reason.contains("cannot replicate"))
}

fn heal(world: &mut World, id: u64) {
    assert!(reports_stall(world, id));
    drop_large_packets(id, false);
    world.pass(5 * ELECTION);
    assert!(!reports_stall(world, id));
    write(world, id);
}

#[test]
fn a_leader_that_cannot_replicate_gives_way_until_its_link_heals() {
    on_nodes(3, |world, stalled, _| {
        let began = world.sim.elapsed();
        stall(world, stalled);
        let mut leader = successor_of(world, stalled);
        write(world, leader);
        let outage = world.sim.elapsed() - began;
        assert!(outage < TAKEOVER, "no write for {outage:?}");
        // The stalled node still receives entries, so its log is as good as any.
        for is_planned in [true, true, false, false, false] {
            world.pass(3 * ELECTION);
            if is_planned {
                world.execute(leader, Command::Transfer, "a transfer hangs");
            } else {
                off(world, leader, false);
            }
            let next = successor_of(world, leader);
            assert_ne!(next, stalled);
            if !is_planned {
                world.sim.bounce(address(leader));
            }
            leader = next;
        }
        heal(world, stalled);
    });
}

#[test]
fn the_stalled_leader_of_two_voters_stays_and_reports_the_stall() {
    on_nodes(2, |world, leader, _| {
        let first_term = term(world, leader);
        stall(world, leader);
        world.pass(TAKEOVER);
        world.execute(leader, Command::TimeReads(1), "a read hangs");
        heal(world, leader);
        assert_eq!(term(world, leader), first_term);
    });
}

#[test]
fn leadership_comes_to_rest_if_all_links_are_bad() {
    on_nodes(3, |world, mut leader, _| {
        for _ in 0..2 {
            stall(world, leader);
            leader = successor_of(world, leader);
        }
        let last_term = term(world, leader);
        stall(world, leader);
        world.pass(2 * TAKEOVER);
        assert_eq!(term(world, leader), last_term);
        heal(world, leader);
    });
}

#[test]
fn a_stalled_leader_stays_if_the_others_do_not_reach_each_other() {
    on_nodes(3, |world, leader, followers| {
        let first_term = term(world, leader);
        world
            .sim
            .partition(address(followers[0]), address(followers[1]));
        stall(world, leader);
        world.pass(2 * TAKEOVER);
        assert!(reports_stall(world, leader));
        assert_eq!(term(world, leader), first_term);
    });
}

#[test]
fn a_stalled_node_leads_again_if_the_others_elect_nobody() {
    on_nodes(3, |world, leader, followers| {
        let first_term = term(world, leader);
        stall(world, leader);
        world.until("the leader never stops its heartbeats", |world| {
            let status = world.machines[&leader].node().unwrap().status();
            status.quorum_age_ms > Some(350)
        });
        world
            .sim
            .partition(address(followers[0]), address(followers[1]));
        world.until("the cluster stays without a leader", |world| {
            term(world, leader) > first_term && world.leader() == Some(leader)
        });
    });
}

#[test]
fn hung_disks_of_the_followers_are_not_blamed_on_the_link() {
    on_nodes(3, |world, leader, followers| {
        for follower in followers {
            world.machines[follower].disk.set_hung(true);
        }
        world.machines[&leader].enqueue(Command::BeginWrite(LARGE_VALUE_BYTES));
        world.pass(TAKEOVER);
        assert!(!reports_stall(world, leader));
    });
}
