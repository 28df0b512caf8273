//! Any quorum that can serve does serve, whatever lasting faults the other members have.
//!
//! Faults that end hide a cluster that only waits for them to end. So after some random faults, this
//! mode chooses a quorum that works, with syncs of up to 3 s, and gives every other node a fault for
//! ever. It checks that:
//!
//! - within [`PROMISE`], some node is ready and takes writes, and the cluster goes on like that;
//! - a working node that takes writes is ready;
//! - no node stays ready that has acknowledged no write for as long;
//! - no TTL runs while nothing commits;
//! - a cluster that serves keeps its leader, lets TTLs run, and stays ready when nobody writes. Only a
//!   leader with a flaw may give way, once.
//!
//! Two situations are limits of the product, and are left out: a *leader without room for a snapshot*
//! whose disk is not full, and a *snapshot that takes longer than the promise*.
//!
//! ```text
//! ASPEN_TEST_SEED=N cargo test --test simulation lasting_faults -- --nocapture
//! ASPEN_TEST_EXHAUSTIVE=1 cargo test --profile soak --test simulation lasting_faults    500 seeds
//! ```

use std::time::Duration;

use common::load::times;
use common::seed::seed;
use rand::seq::IndexedRandom as _;

use crate::disk::Stalls;
use crate::faults::{FAULTS, off};
use crate::lasting_faults::{Lasting, Scenario, by_role, inject, random_scenario};
use crate::machine::{Command, ELECTION, LOG_KEEP, address};
use crate::observer::{LONGEST_LIFE, Observer, PROMISE, STEADY_SECONDS, WRITE_TIME};
use crate::run::{Run, World, simulate};
use crate::space::Space;

const STEADY_TIME: Duration = Duration::from_secs(STEADY_SECONDS as u64);
/// How long a check of readiness may take.
const READY_TIME: Duration = Duration::from_secs(2);

/// Returns how long the cluster took to serve again.
fn assert_live(world: &mut World, scenario: &Scenario) -> Duration {
    eprintln!("{scenario:?}");
    let mut observer = Observer::default();
    observer.observe(world, 2 * ELECTION);
    if let Some(lagging) = scenario.lagging {
        off(world, lagging, true);
        let others = |world: &World| world.leader().filter(|id| *id != lagging);
        world.until("there is no leader", |world| others(world).is_some());
        let leader = others(world).unwrap();
        for _ in 0..3 {
            let write = Command::BeginWrite(LOG_KEEP.try_into().unwrap());
            world.machines[&leader].enqueue(write);
            observer.observe(world, ELECTION);
        }
    }
    for (id, fault) in &scenario.faults {
        inject(world, *id, fault);
    }
    if let Some(lagging) = scenario.lagging {
        world.sim.bounce(address(lagging));
    }
    if let Some(late) = scenario.late {
        world.machines[&late].disk.set_hung(true);
        observer.observe(world, PROMISE + 10 * ELECTION);
        world.machines[&late].disk.set_hung(false);
    }
    if scenario.begins_idle {
        let promised = world.sim.elapsed() + PROMISE;
        stay_idle(world, &mut observer, scenario, PROMISE + 5 * ELECTION);
        observer.assert_ready_in(promised..world.sim.elapsed() - READY_TIME);
    }
    let outage = wait_for_service(world, &mut observer, scenario);
    // A leader with a flaw serves, but may yet give way to a better one.
    let may_give_way = !scenario.is_flawless(latest_leader(world).1);
    if !keeps_leader_when_idle(world, &mut observer, scenario) {
        assert!(may_give_way, "an election\n{}", observer.chart());
        wait_for_service(world, &mut observer, scenario);
        let is_kept = keeps_leader_when_idle(world, &mut observer, scenario);
        assert!(is_kept, "another election\n{}", observer.chart());
    }
    eprintln!("{}", observer.chart());
    outage
}

/// Writes until the cluster has served steadily, and returns how long it took to begin that.
fn wait_for_service(world: &mut World, observer: &mut Observer, scenario: &Scenario) -> Duration {
    let began = world.sim.elapsed();
    let end = began + PROMISE + STEADY_TIME + WRITE_TIME;
    while observer.serves_from(began, scenario).is_none() && world.sim.elapsed() < end {
        scenario.hover(world);
        observer.observe(world, ELECTION);
    }
    let outage = observer.serves_from(began, scenario).map(|at| at - began);
    let Some(outage) = outage.filter(|outage| *outage <= PROMISE) else {
        panic!("the quorum does not serve\n{}", observer.chart());
    };
    observer.assert_ready_nodes_write();
    // TTLs run on a leader that has room only for deletes.
    if !scenario.has_low_disk() {
        observer.assert_no_ttl_ran_in_an_outage();
    }
    outage
}

/// Ends the writes to a cluster that serves. If it keeps its leader, it must stay ready, and expire its keys.
fn keeps_leader_when_idle(world: &mut World, observer: &mut Observer, scenario: &Scenario) -> bool {
    let (term, leader) = latest_leader(world);
    let began = world.sim.elapsed();
    stay_idle(world, observer, scenario, LONGEST_LIFE + WRITE_TIME);
    if latest_leader(world) != (term, leader) {
        return false;
    }
    observer.assert_ready_in(began..world.sim.elapsed() - READY_TIME);
    observer.assert_ttls_ran(began - STEADY_TIME, leader);
    true
}

fn stay_idle(world: &mut World, observer: &mut Observer, scenario: &Scenario, time: Duration) {
    for _ in 0..time.as_secs() {
        scenario.hover(world);
        observer.observe_idle(world, Duration::from_secs(1));
    }
}

/// The latest term that has a leader, and that leader.
fn latest_leader(world: &World) -> (u64, u64) {
    let nodes = world.machines.values().filter_map(|machine| machine.node());
    let known = nodes.filter_map(|node| Some((node.status().term, node.status().leader?)));
    known.max().unwrap_or_default()
}

/// The first write with a TTL needs every member.
fn raise_feature_level(world: &mut World) {
    let mut observer = Observer::default();
    while observer.probes().iter().all(|it| it.acknowledged.is_none()) {
        observer.observe(world, ELECTION);
    }
}

#[test]
fn a_quorum_serves_beside_random_lasting_faults() {
    const NAME: &str = "liveness::a_quorum_serves_beside_random_lasting_faults";
    let Some(seed) = crate::only_seed() else {
        let few = if common::seed::is_sampled() { 2 } else { 4 };
        return crate::run_seeds(NAME, times(few, 500).into());
    };
    let run = Run {
        nodes: Some(if seed % 2 == 0 { 3 } else { 5 }),
        is_quiet: seed % 4 < 2,
        ..Run::default()
    };
    simulate(seed, run, move |world| {
        raise_feature_level(world);
        let first = *FAULTS.choose(&mut world.rng).unwrap();
        (first.inject)(world);
        world.ask_clients_to_stop();
        world.until("a node stays off", |world| {
            let mut machines = world.machines.values();
            machines.all(|machine| machine.node().is_some())
        });
        let scenario = random_scenario(world);
        let outage = assert_live(world, &scenario);
        println!(
            "\nseed {seed}: serves after {outage:?}; {}, {scenario:?}",
            first.name
        );
    });
}

/// `body` gets the leader, which is the only node that scrubs, and then the followers.
fn on_quiet_cluster<const NODES: usize>(
    body: impl FnOnce(&mut World, [u64; NODES]) + Send + 'static,
) {
    let run = Run {
        nodes: Some(NODES as u64),
        is_quiet: true,
        ..Run::default()
    };
    simulate(seed(), run, move |world| {
        world.stop_clients();
        raise_feature_level(world);
        world.execute(1, Command::TransferTo(1), "a transfer hangs");
        let ids = by_role(world).try_into().unwrap();
        body(world, ids);
    });
}

/// `scenario` gets the leader, and then the followers.
fn on_cluster<const NODES: usize>(scenario: fn([u64; NODES]) -> Scenario) {
    on_quiet_cluster(move |world, ids| _ = assert_live(world, &scenario(ids)));
}

fn syncs(id: u64, milliseconds: u64) -> (u64, Lasting) {
    (id, Lasting::Syncs(milliseconds..milliseconds + 1))
}

#[test]
fn a_very_slow_leader_gives_way_to_a_much_faster_quorum() {
    on_cluster(|[leader, _, slow]| Scenario {
        faults: vec![syncs(leader, 5_000), syncs(slow, 450)],
        ..Scenario::default()
    });
}

#[test]
fn a_very_slow_leader_gives_way_to_the_slowest_supported_quorum() {
    on_cluster(|[leader, one, other]| Scenario {
        faults: vec![syncs(leader, 6_000), syncs(one, 3_000), syncs(other, 3_000)],
        ..Scenario::default()
    });
}

#[test]
fn a_full_leader_gives_way_to_a_quorum_that_needs_a_snapshot() {
    on_cluster(|[leader, _, lagging]| Scenario {
        faults: vec![(leader, Lasting::FullDisk)],
        lagging: Some(lagging),
        ..Scenario::default()
    });
}

#[test]
fn a_leader_without_a_quorum_lets_its_last_follower_vote() {
    on_cluster(|[leader, _, third, fourth, fifth]| Scenario {
        faults: vec![
            (leader, Lasting::CutOffFrom(third)),
            (leader, Lasting::CutOffFrom(fourth)),
            (fifth, Lasting::Down),
        ],
        ..Scenario::default()
    });
}

#[test]
fn a_slow_leader_of_slow_followers_is_ready() {
    on_cluster(|[leader, one, other]| Scenario {
        faults: vec![syncs(leader, 3_000), syncs(one, 1_500), syncs(other, 1_500)],
        ..Scenario::default()
    });
}

#[test]
fn a_leader_that_needs_a_full_follower_gives_way_to_one_that_does_not() {
    on_cluster(|[leader, _, full, fourth, fifth]| Scenario {
        faults: vec![
            (leader, Lasting::CutOffFrom(fourth)),
            (leader, Lasting::CutOffFrom(fifth)),
            (full, Lasting::FullDisk),
        ],
        ..Scenario::default()
    });
}

#[test]
fn no_ttl_runs_while_the_quorum_needs_a_hung_follower() {
    on_cluster(|[_, down, hung]| Scenario {
        faults: vec![(down, Lasting::Down)],
        late: Some(hung),
        ..Scenario::default()
    });
}

#[test]
fn followers_replace_a_leader_that_is_too_far_away_to_serve() {
    on_cluster(|[leader, one, other]| Scenario {
        faults: vec![
            (leader, Lasting::FarFrom(one, 800)),
            (leader, Lasting::FarFrom(other, 800)),
        ],
        ..Scenario::default()
    });
}

/// Such a leader confirms every read, and refuses about half of the forwarded writes.
#[test]
fn followers_replace_a_leader_whose_lease_has_gaps() {
    on_quiet_cluster(|world, [leader, one, other]| {
        for follower in [one, other] {
            inject(world, leader, &Lasting::FarFrom(follower, 540));
        }
        world.pass(PROMISE / 2);
        assert_ne!(latest_leader(world).1, leader);
    });
}

#[test]
fn followers_replace_a_leader_that_they_cannot_connect_to() {
    on_quiet_cluster(|world, [leader, one, other]| {
        for follower in [one, other] {
            inject(world, leader, &Lasting::ClosedTo(follower));
        }
        world.pass(PROMISE);
        for follower in [one, other] {
            world.execute(follower, Command::Write(1), "a write hangs");
        }
    });
}

#[test]
fn a_minority_that_gets_no_service_leaves_its_leader_alone() {
    on_quiet_cluster(|world, [leader, unserved, down]| {
        let before = latest_leader(world);
        inject(world, leader, &Lasting::ClosedTo(unserved));
        inject(world, down, &Lasting::Down);
        // The leader needs the follower that it does not serve.
        for _ in 0..PROMISE.as_secs() {
            world.execute(leader, Command::Write(1), "a write hangs");
            world.pass(ELECTION);
        }
        assert_eq!(latest_leader(world), before);
    });
}

#[test]
fn an_idle_cluster_is_ready_while_its_followers_are_below_their_reserve() {
    on_quiet_cluster(|world, [_, one, other]| {
        // The removal of an expired key would be a write.
        world.pass(LONGEST_LIFE);
        for follower in [one, other] {
            inject(world, follower, &Lasting::LowDisk);
        }
        let (mut observer, began) = (Observer::default(), world.sim.elapsed());
        observer.observe_idle(world, PROMISE);
        observer.assert_ready_in(began..world.sim.elapsed() - READY_TIME);
        world.execute(one, Command::Write(1), "a write hangs");
    });
}

#[test]
fn scrubs_do_not_move_the_leadership_of_an_idle_cluster_on_slow_disks() {
    on_quiet_cluster(|world, ids: [u64; 3]| {
        // The followers' last syncs are fast ones.
        world.pass(LONGEST_LIFE);
        let before = latest_leader(world);
        for id in ids {
            inject(world, id, &Lasting::Syncs(1_500..1_501));
        }
        world.pass(PROMISE);
        assert_eq!(latest_leader(world), before);
    });
}

#[test]
fn ttls_run_on_disks_that_stall_most_of_the_time() {
    const STALLS: Stalls = Stalls {
        length: Duration::from_millis(2_500),
        period: Duration::from_millis(2_900),
    };
    on_quiet_cluster(|world, ids: [u64; 3]| {
        for id in ids {
            inject(world, id, &Lasting::ErraticDisk(STALLS));
        }
        let (mut observer, began) = (Observer::default(), world.sim.elapsed());
        observer.observe(world, 5 * ELECTION);
        world.machines[&1].enqueue(Command::KeepWriting);
        world.pass(LONGEST_LIFE + WRITE_TIME);
        observer.assert_ttls_ran(began, 1);
    });
}

#[test]
fn full_disks_stay_unready_while_keys_are_deleted() {
    on_quiet_cluster(|world, [leader, _, _]| {
        for machine in world.machines.values() {
            machine.set_space(Space::Deletes);
        }
        let mut observer = Observer::default();
        for second in 0..2 * PROMISE.as_secs() {
            world.execute(leader, Command::Delete, "a delete hangs");
            if second < PROMISE.as_secs() {
                world.pass(Duration::from_secs(1));
            } else {
                observer.observe_idle(world, Duration::from_secs(1));
            }
        }
        let is_ready = observer.probes().iter().any(|probe| probe.ready);
        assert!(!is_ready, "{}", observer.chart());
    });
}

#[test]
fn transfers_succeed_under_load_on_slow_disks() {
    on_quiet_cluster(|world, ids: [u64; 3]| {
        for id in ids {
            inject(world, id, &Lasting::Syncs(300..301));
            world.machines[&id].enqueue(Command::KeepWriting);
            world.machines[&id].enqueue(Command::KeepWriting);
        }
        for successor in [2, 3, 1, 3, 2, 1, 2, 1] {
            Observer::default().observe(world, 3 * ELECTION);
            world.execute(
                successor,
                Command::TransferTo(successor),
                "a transfer hangs",
            );
        }
    });
}
