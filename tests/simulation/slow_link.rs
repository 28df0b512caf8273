//! A write that takes longer than any timeout to cross a link.

use crate::bandwidth;
use crate::machine::{Command, ELECTION, address};
use crate::run::{Run, World, simulate};

const BITS_PER_SECOND: u32 = 2_000_000;
/// 12 s on such a link.
const VALUE_BYTES: usize = 3_000_000;

/// Calls `body` with the leader and a follower. Both followers are behind slow links.
fn on_slow_links(bits_per_second: u32, body: fn(&mut World, u64, u64)) {
    let three = Run {
        nodes: Some(3),
        ..Run::default()
    };
    simulate(1, three, move |world| {
        world.stop_clients();
        world.pass(ELECTION);
        let leader = world.leader().unwrap();
        let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
        for follower in followers {
            bandwidth::limit(leader, follower, bits_per_second);
        }
        body(world, leader, followers[0]);
    });
}

#[test]
fn a_large_write_is_forwarded_and_replicated_while_the_leader_stays_and_serves_reads() {
    on_slow_links(BITS_PER_SECOND, |world, leader, follower| {
        let term = |world: &World| world.machines[&leader].node().unwrap().status().term;
        let first_term = term(world);
        let write = world.machines[&follower].enqueue(Command::Write(VALUE_BYTES));
        while !world.machines[&follower].has_done(write) {
            world.execute(leader, Command::TimeReads(1), "a read is never answered");
            let slowest = world.machines[&leader].times().into_iter().max().unwrap();
            assert!(slowest < ELECTION, "a read takes {slowest:?}");
            world.pass(2 * ELECTION);
        }
        assert_eq!(term(world), first_term);
    });
}

/// The followers share the slowest supported link. A ping waits for 10 s behind the buffered data.
#[test]
fn a_link_that_makes_progress_stays_open() {
    on_slow_links(64_000, |world, leader, follower| {
        let term = |world: &World| world.machines[&leader].node().unwrap().status().term;
        let first_term = term(world);
        world.execute(follower, Command::Write(200_000), "a write hangs");
        assert_eq!(term(world), first_term);
    });
}

#[test]
fn a_leader_that_is_unplugged_in_a_large_write_is_replaced_as_soon_as_ever() {
    on_slow_links(BITS_PER_SECOND, |world, leader, follower| {
        world.machines[&leader].enqueue(Command::Write(VALUE_BYTES));
        world.pass(2 * ELECTION);
        for other in world.ids().into_iter().filter(|id| *id != leader) {
            world.sim.partition(address(leader), address(other));
        }
        let began = world.sim.elapsed();
        world.until("no other node leads", |world| {
            let known = world.machines[&follower].node().unwrap().status().leader;
            known.is_some_and(|id| id != leader)
        });
        let outage = world.sim.elapsed() - began;
        assert!(outage < 3 * ELECTION, "no leader for {outage:?}");
    });
}
