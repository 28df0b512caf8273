//! A follower with a slow disk, or far away, under an even load.
//!
//! Regression: each write was an append of its own, and a follower takes only 64 for one sync. It
//! fell behind without bound, and no write succeeded for minutes once the majority needed it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use common::load::times;

use crate::disk::QUICK;
use crate::faults::off;
use crate::machine::{Command, ELECTION, address};
use crate::run::{Run, TICK, World, simulate};

const SLOW: Range<u64> = 200..201;
const FAR: Duration = Duration::from_millis(50);

#[test]
fn a_follower_with_slow_syncs_keeps_up() {
    assert_keeps_up(SLOW, TICK, 1_000);
}

#[test]
fn a_distant_follower_with_slow_syncs_keeps_up() {
    assert_keeps_up(SLOW, FAR, 1_000);
}

/// A round trip takes as long as 100 writes. A fixed number of appends in flight would let the
/// follower wait for a second one.
#[test]
fn a_distant_follower_is_little_more_than_a_round_trip_behind() {
    assert_keeps_up(QUICK, FAR, 130);
}

/// One of two followers takes `sync` milliseconds for a sync, and is `one_way` from the leader.
/// At 1,000 writes a second, it must lack fewer than `most` entries. Then the other follower dies.
fn assert_keeps_up(sync: Range<u64>, one_way: Duration, most: u64) {
    let (sender, receiver) = mpsc::channel();
    let three = Run {
        nodes: Some(3),
        ..Run::default()
    };
    simulate(1, three, move |world| {
        world.stop_clients();
        let leader = world.leader().unwrap();
        let (slow, fast) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        world.machines[&slow].disk.set_latency(sync);
        for (id, one_way) in [(slow, one_way), (fast, TICK)] {
            let (leader, follower) = (address(leader), address(id));
            world.sim.set_link_latency(leader, follower, one_way);
        }
        world.pass(ELECTION);
        world.execute(leader, Command::WriteEvenly, "the load never begins");
        let lag = greatest_lag(world, leader, slow);

        let leader = Arc::clone(&world.machines[&leader]);
        off(world, fast, true);
        let began = world.sim.elapsed();
        // Only a later write is sure to need the slow follower.
        let last = leader.node().unwrap().status().last_log_index.unwrap();
        world.until("no write is acknowledged", |_| leader.acknowledged() > last);
        sender.send((lag, world.sim.elapsed() - began)).unwrap();
    });
    let (lag, outage) = receiver.recv().unwrap();
    eprintln!("{lag} entries behind; writes go on after {outage:?}");
    assert!(lag < most, "{lag} entries behind");
    assert!(outage < 2 * ELECTION, "no write for {outage:?}");
}

/// The most entries that `follower` lacks within some seconds.
fn greatest_lag(world: &mut World, leader: u64, follower: u64) -> u64 {
    let (seconds, mut greatest) = (times(3, 20).into(), 0);
    let end = world.sim.elapsed() + Duration::from_secs(seconds);
    while world.sim.elapsed() < end {
        world.pass(10 * TICK);
        let members = world.machines[&leader].node().unwrap().status().members;
        let member = members.iter().find(|member| member.id == follower);
        greatest = greatest.max(member.unwrap().lag.unwrap());
    }
    let written = world.machines[&leader].acknowledged();
    assert!(written > 950 * seconds, "only {written} writes");
    greatest
}
