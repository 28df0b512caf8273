//! Any quorum that can serve does serve, whatever lasting faults the other members have.
//!
//! Faults that end hide a cluster that only waits for them to end. So after some random faults, this
//! mode chooses a quorum that works, with syncs of up to 3 s, and gives every other node a fault for
//! ever. It checks that:
//!
//! - within [`PROMISE`], some node is ready and takes writes, and the cluster goes on like that;
//! - a working node that takes writes is ready;
//! - no node stays ready that has acknowledged no write for as long;
//! - no TTL runs while nothing commits.
//!
//! Two situations are limits of the product, and are left out: a *leader without room for a snapshot*
//! whose disk is not full, and a *snapshot that takes longer than the promise*.
//!
//! ```text
//! ASPEN_TEST_SEED=N cargo test --test simulation lasting_faults -- --nocapture
//! ASPEN_TEST_EXHAUSTIVE=1 cargo test --profile soak --test simulation lasting_faults    500 seeds
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use common::load::times;
use common::seed::seed;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::disk::QUICK;
use crate::faults::{FAULTS, off};
use crate::machine::{Command, ELECTION, LOG_KEEP, address};
use crate::probes::{Probe, TTL_SECONDS};
use crate::run::{Run, World, simulate};
use crate::slow_disks::{SLOWEST_SYNC_MS, any_sync_time};

const PROMISE: Duration = Duration::from_secs(45);
/// How long a write may take.
const WRITE_TIME: Duration = Duration::from_secs(10);
/// For so many seconds in a row, a cluster must serve.
const STEADY_SECONDS: usize = 15;
/// So much of a time without acknowledged writes may count for TTLs: a write takes two slow syncs, and
/// the first second of an outage counts.
const COUNTED_OF_A_PAUSE: Duration = Duration::from_secs(8);

#[derive(Clone, Debug)]
enum Lasting {
    Down,
    Paused,
    HungDisk,
    FullDisk,
    /// In milliseconds.
    Syncs(Range<u64>),
    /// What it sends to that node is lost.
    MuteTo(u64),
    /// What that node sends to it is lost.
    DeafTo(u64),
    CutOffFrom(u64),
}

#[derive(Debug, Default)]
struct Scenario {
    faults: Vec<(u64, Lasting)>,
    /// A member of the quorum that was down for so long that it needs a snapshot.
    lagging: Option<u64>,
    /// A member of the quorum whose disk hangs at first, for longer than the promise.
    late: Option<u64>,
}

impl Scenario {
    /// The slowest sync of node `id`; `None` if the promise does not count on that node.
    fn sync_time(&self, id: u64) -> Option<Duration> {
        let mut slowest = Duration::ZERO;
        for (_, fault) in self.faults.iter().filter(|(node, _)| *node == id) {
            match fault {
                Lasting::Syncs(time) if time.start <= SLOWEST_SYNC_MS => {
                    slowest = Duration::from_millis(time.end);
                }
                _ => return None,
            }
        }
        Some(slowest)
    }

    /// Whether these simultaneous probes show a cluster that serves. A ready node has taken a write, not
    /// much more slowly than the working nodes could, and each of those is ready if it takes writes.
    fn is_served(&self, probes: &[Probe]) -> bool {
        let sync_times = probes.iter().filter_map(|probe| self.sync_time(probe.node));
        let limit = 4 * sync_times.max().unwrap_or_default() + 2 * ELECTION;
        let is_prompt = |probe: &Probe| {
            probe
                .acknowledged
                .is_some_and(|at| at - probe.began < limit)
        };
        let is_hidden = |probe: &Probe| {
            probe.acknowledged.is_some() && !probe.ready && self.sync_time(probe.node).is_some()
        };
        probes.iter().any(|probe| probe.ready && is_prompt(probe)) && !probes.iter().any(is_hidden)
    }
}

fn inject(world: &mut World, id: u64, fault: &Lasting) {
    let machine = Arc::clone(&world.machines[&id]);
    match fault {
        Lasting::Down => off(world, id, true),
        Lasting::Paused => {
            machine.disk.set_hung(true);
            for other in world.ids().into_iter().filter(|other| *other != id) {
                world.sim.hold(address(id), address(other));
            }
        }
        Lasting::HungDisk => machine.disk.set_hung(true),
        Lasting::FullDisk => machine.fill_disk(),
        Lasting::Syncs(milliseconds) => machine.disk.set_latency(milliseconds.clone()),
        Lasting::MuteTo(other) => world.sim.partition_oneway(address(id), address(*other)),
        Lasting::DeafTo(other) => world.sim.partition_oneway(address(*other), address(id)),
        Lasting::CutOffFrom(other) => world.sim.partition(address(id), address(*other)),
    }
}

/// The leader first, and then the followers.
fn by_role(world: &mut World) -> Vec<u64> {
    world.until("there is no leader", |world| world.leader().is_some());
    let (leader, mut ids) = (world.leader().unwrap(), world.ids());
    ids.sort_by_key(|id| *id != leader);
    ids
}

fn random_scenario(world: &mut World) -> Scenario {
    let mut ids = by_role(world);
    // Mostly the leader has a fault.
    let fixed = usize::from(world.rng.random_ratio(3, 4));
    ids[fixed..].shuffle(&mut world.rng);
    let (faulty, quorum) = ids.split_at(ids.len() / 2);
    let mut scenario = Scenario::default();
    for id in quorum {
        let syncs = if world.rng.random_ratio(1, 3) {
            QUICK
        } else {
            any_sync_time(world)
        };
        scenario.faults.push((*id, Lasting::Syncs(syncs)));
    }
    let rng = &mut world.rng;
    for &id in faulty {
        let very_slow = rng.random_range(SLOWEST_SYNC_MS + 1..20_000);
        let fault = match rng.random_range(0..8) {
            0 => Some(Lasting::Down),
            1 => Some(Lasting::Paused),
            2 => Some(Lasting::HungDisk),
            3 | 4 => Some(Lasting::FullDisk),
            5 => Some(Lasting::Syncs(very_slow..very_slow + 1)),
            _ => None,
        };
        if fault.is_none() || rng.random_ratio(1, 3) {
            let count = rng.random_range(1..ids.len());
            let others = Vec::from_iter(ids.iter().filter(|other| **other != id));
            for other in Vec::from_iter(others.sample(rng, count)) {
                let cuts = [Lasting::MuteTo, Lasting::DeafTo, Lasting::CutOffFrom];
                scenario
                    .faults
                    .push((id, cuts.choose(rng).unwrap()(**other)));
            }
        }
        scenario.faults.extend(fault.map(|fault| (id, fault)));
    }
    if rng.random_ratio(1, 4) {
        scenario.lagging = quorum.choose(rng).copied();
    }
    if rng.random_ratio(1, 5) {
        scenario.late = quorum.choose(rng).copied();
    }
    scenario
}

/// Probes every running node once a second.
#[derive(Default)]
struct Observer(Vec<Arc<Mutex<Probe>>>);

impl Observer {
    fn observe(&mut self, world: &mut World, time: Duration) {
        for _ in 0..time.as_secs() {
            for machine in world.machines.values() {
                if machine.node().is_some() {
                    let probe = Arc::new(Mutex::new(Probe {
                        node: machine.id,
                        began: world.sim.elapsed(),
                        ..Probe::default()
                    }));
                    machine.enqueue(Command::Probe(Arc::clone(&probe)));
                    self.0.push(probe);
                }
            }
            // Other writes come at any time, so the probes meet slow syncs in every phase.
            let pause = Duration::from_millis(world.rng.random_range(0..1_000));
            world.pass(pause);
            for machine in world.machines.values().filter(|it| it.node().is_some()) {
                machine.enqueue(Command::BeginWrite(1));
            }
            world.pass(Duration::from_secs(1) - pause);
        }
    }

    fn probes(&self) -> Vec<Probe> {
        self.0.iter().map(|probe| probe.lock().clone()).collect()
    }

    /// The first time from `since` on at which the cluster began to serve steadily.
    fn serves_from(&self, since: Duration, scenario: &Scenario) -> Option<Duration> {
        let mut seconds = BTreeMap::<Duration, bool>::new();
        let probes = self.probes();
        for second in probes.chunk_by(|one, next| one.began == next.began) {
            if second[0].began >= since {
                seconds.insert(second[0].began, scenario.is_served(second));
            }
        }
        let seconds = Vec::from_iter(seconds);
        let mut windows = seconds.windows(STEADY_SECONDS);
        let steady = windows.find(|window| window.iter().all(|(_, serves)| *serves))?;
        Some(steady[0].0)
    }

    /// One line for each node, and one character for each second.
    fn chart(&self) -> String {
        let mut lines = BTreeMap::<u64, String>::new();
        for probe in self.probes() {
            let mark = match (probe.ready, probe.acknowledged) {
                (true, Some(_)) => '#',
                (true, None) if probe.has_ended => 'r',
                (false, Some(_)) => 'w',
                _ => '.',
            };
            lines.entry(probe.node).or_default().push(mark);
        }
        let lines = lines.iter().map(|(id, line)| format!("\n{id} {line}"));
        format!("r: ready, w: written, #: both{}", String::from_iter(lines))
    }

    /// A commit, such as the first one of a new leader, makes nodes ready until writes have had time to fail.
    fn assert_ready_nodes_write(&self) {
        let mut last_writes = BTreeMap::new();
        let mut last_unready = BTreeMap::new();
        for probe in &self.probes() {
            let last_write = last_writes.entry(probe.node).or_insert(probe.began);
            let last_unready = last_unready.entry(probe.node).or_insert(probe.began);
            if probe.acknowledged.is_some() || !probe.has_ended {
                *last_write = probe.began;
            }
            if !probe.ready {
                *last_unready = probe.began;
            }
            assert!(
                probe.began - *last_write <= PROMISE || probe.began - *last_unready <= WRITE_TIME,
                "ready without writes: {probe:?}\n{}",
                self.chart()
            );
        }
    }

    fn assert_no_ttl_ran_in_an_outage(&self) {
        let probes = self.probes();
        let mut writes = Vec::from_iter(probes.iter().filter_map(|probe| probe.acknowledged));
        writes.sort_unstable();
        for probe in &probes {
            let Some(expired) = probe.expired else {
                continue;
            };
            let mut moments = vec![probe.began];
            moments.extend(
                writes
                    .iter()
                    .filter(|at| (probe.began..expired).contains(*at)),
            );
            moments.push(expired);
            let pauses = moments.windows(2).map(|pair| pair[1] - pair[0]);
            let counted: Duration = pauses.map(|pause| pause.min(COUNTED_OF_A_PAUSE)).sum();
            let is_early = counted.as_secs() < TTL_SECONDS.into();
            assert!(!is_early, "expired early: {probe:?}\n{}", self.chart());
        }
    }
}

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
    let repaired = world.sim.elapsed();
    let end = repaired + PROMISE + Duration::from_secs(STEADY_SECONDS as u64) + WRITE_TIME;
    while observer.serves_from(repaired, scenario).is_none() && world.sim.elapsed() < end {
        observer.observe(world, ELECTION);
    }
    let outage = observer
        .serves_from(repaired, scenario)
        .map(|at| at - repaired);
    let Some(outage) = outage.filter(|outage| *outage <= PROMISE) else {
        panic!("the quorum does not serve\n{}", observer.chart());
    };
    observer.assert_ready_nodes_write();
    observer.assert_no_ttl_ran_in_an_outage();
    eprintln!("{}", observer.chart());
    outage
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
        return crate::run_seeds(NAME, times(4, 500).into());
    };
    let run = Run {
        nodes: Some(if seed % 2 == 0 { 3 } else { 5 }),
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

/// `scenario` gets the leader, and then the followers.
fn on_cluster<const NODES: usize>(scenario: fn([u64; NODES]) -> Scenario) {
    let run = Run {
        nodes: Some(NODES as u64),
        ..Run::default()
    };
    simulate(seed(), run, move |world| {
        world.stop_clients();
        raise_feature_level(world);
        let ids = by_role(world).try_into().unwrap();
        assert_live(world, &scenario(ids));
    });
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
