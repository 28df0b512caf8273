//! Faults that never end, and the scenarios that combine them with a quorum that works.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::bandwidth::block_connections;
use crate::disk::{QUICK, Stalls};
use crate::faults::off;
use crate::machine::{ELECTION, address};
use crate::probes::Probe;
use crate::run::World;
use crate::slow_disks::{SLOWEST_SYNC_MS, any_sync_time};
use crate::space::Space;

#[derive(Clone, Debug)]
pub(crate) enum Lasting {
    Down,
    Paused,
    HungDisk,
    FullDisk,
    /// The disk has 90 % of its reserve free, so the node stores writes only as a follower.
    LowDisk,
    /// The disk's free space keeps crossing its reserve.
    HoveringDisk,
    ErraticDisk(Stalls),
    /// In milliseconds.
    Syncs(Range<u64>),
    /// What it sends to that node is lost.
    MuteTo(u64),
    /// What that node sends to it is lost.
    DeafTo(u64),
    CutOffFrom(u64),
    /// A round trip to that node takes so many milliseconds.
    FarFrom(u64, u64),
    /// That node cannot open connections to it, while those in the other direction work.
    ClosedTo(u64),
    /// It cannot open connections to that node, while those in the other direction work.
    LockedOutOf(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Scenario {
    pub(crate) faults: Vec<(u64, Lasting)>,
    /// A member of the quorum that was down for so long that it needs a snapshot.
    pub(crate) lagging: Option<u64>,
    /// A member of the quorum whose disk hangs at first, for longer than the promise.
    pub(crate) late: Option<u64>,
    /// Whether nobody writes at first, for longer than the promise.
    pub(crate) begins_idle: bool,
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
                Lasting::ErraticDisk(stalls) => slowest = stalls.length,
                Lasting::LowDisk | Lasting::HoveringDisk => {}
                _ => return None,
            }
        }
        Some(slowest)
    }

    /// Whether node `id` works, and gets the entries of any leader that it can send writes to.
    fn is_well_connected(&self, id: u64) -> bool {
        let is_affected = |fault: &Lasting| match *fault {
            Lasting::FarFrom(other, _) | Lasting::LockedOutOf(other) => other == id,
            _ => false,
        };
        self.sync_time(id).is_some() && !self.faults.iter().any(|(_, fault)| is_affected(fault))
    }

    /// Whether node `id` is as good a leader as any.
    pub(crate) fn is_flawless(&self, id: u64) -> bool {
        let is_quick = |fault: &Lasting| matches!(fault, Lasting::Syncs(time) if *time == QUICK);
        self.is_well_connected(id)
            && self
                .faults
                .iter()
                .all(|(node, fault)| *node != id || is_quick(fault))
    }

    pub(crate) fn has_low_disk(&self) -> bool {
        let mut faults = self.faults.iter();
        faults.any(|(_, fault)| matches!(fault, Lasting::LowDisk | Lasting::HoveringDisk))
    }

    /// Lets the free space of each hovering disk cross its reserve now and then.
    pub(crate) fn hover(&self, world: &mut World) {
        for (id, fault) in &self.faults {
            if matches!(fault, Lasting::HoveringDisk) && world.rng.random_ratio(1, 8) {
                let space = [Space::Low, Space::Enough].choose(&mut world.rng);
                world.machines[id].set_space(*space.unwrap());
            }
        }
    }

    /// Whether these simultaneous probes show a cluster that serves. A ready node has taken a write, not
    /// much more slowly than the working nodes could, and each of those is ready if it takes writes.
    pub(crate) fn is_served(&self, probes: &[Probe]) -> bool {
        let sync_times = probes.iter().filter_map(|probe| self.sync_time(probe.node));
        let limit = 4 * sync_times.max().unwrap_or_default() + 2 * ELECTION;
        let is_prompt = |probe: &Probe| {
            probe
                .acknowledged
                .is_some_and(|at| at - probe.began < limit)
        };
        let is_hidden = |probe: &Probe| {
            probe.acknowledged.is_some() && !probe.ready && self.is_well_connected(probe.node)
        };
        probes.iter().any(|probe| probe.ready && is_prompt(probe)) && !probes.iter().any(is_hidden)
    }
}

pub(crate) fn inject(world: &mut World, id: u64, fault: &Lasting) {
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
        Lasting::FullDisk => machine.set_space(Space::Nothing),
        Lasting::LowDisk | Lasting::HoveringDisk => machine.set_space(Space::Low),
        Lasting::ErraticDisk(stalls) => machine.disk.set_stalls(*stalls),
        Lasting::FarFrom(other, milliseconds) => {
            let one_way = Duration::from_millis(milliseconds / 2);
            world
                .sim
                .set_link_latency(address(id), address(*other), one_way);
        }
        Lasting::ClosedTo(other) => block_connections(*other, id),
        Lasting::LockedOutOf(other) => block_connections(id, *other),
        Lasting::Syncs(milliseconds) => machine.disk.set_latency(milliseconds.clone()),
        Lasting::MuteTo(other) => world.sim.partition_oneway(address(id), address(*other)),
        Lasting::DeafTo(other) => world.sim.partition_oneway(address(*other), address(id)),
        Lasting::CutOffFrom(other) => world.sim.partition(address(id), address(*other)),
    }
}

/// The leader first, and then the followers.
pub(crate) fn by_role(world: &mut World) -> Vec<u64> {
    world.until("there is no leader", |world| world.leader().is_some());
    let (leader, mut ids) = (world.leader().unwrap(), world.ids());
    ids.sort_by_key(|id| *id != leader);
    ids
}

pub(crate) fn random_scenario(world: &mut World) -> Scenario {
    let mut ids = by_role(world);
    // Mostly the leader has a fault.
    let fixed = usize::from(world.rng.random_ratio(3, 4));
    ids[fixed..].shuffle(&mut world.rng);
    let (faulty, quorum) = ids.split_at(ids.len() / 2);
    let mut scenario = Scenario::default();
    for (nth, id) in quorum.iter().enumerate() {
        let disk = match world.rng.random_range(0..6) {
            0 | 1 => Lasting::Syncs(QUICK),
            2 => Lasting::ErraticDisk(random_stalls(world)),
            _ => Lasting::Syncs(any_sync_time(world)),
        };
        scenario.faults.push((*id, disk));
        // The first member keeps the room that a leader needs.
        if nth > 0 && world.rng.random_ratio(1, 5) {
            let space = [Lasting::LowDisk, Lasting::HoveringDisk].choose(&mut world.rng);
            scenario.faults.push((*id, space.unwrap().clone()));
        }
    }
    let rng = &mut world.rng;
    for &id in faulty {
        let very_slow = rng.random_range(SLOWEST_SYNC_MS + 1..20_000);
        let fault = match rng.random_range(0..12) {
            0 => Some(Lasting::Down),
            1 => Some(Lasting::Paused),
            2 => Some(Lasting::HungDisk),
            3 | 4 => Some(Lasting::FullDisk),
            5 => Some(Lasting::Syncs(very_slow..very_slow + 1)),
            6 => Some(Lasting::HoveringDisk),
            _ => None,
        };
        if fault.is_none() || rng.random_ratio(1, 3) {
            let count = rng.random_range(1..ids.len());
            let others = Vec::from_iter(ids.iter().filter(|other| **other != id));
            // Mostly, one cause affects all of a node's bad links.
            let mut cut = random_cut(rng);
            for other in Vec::from_iter(others.sample(rng, count)) {
                scenario.faults.push((id, cut(**other)));
                if rng.random_ratio(1, 3) {
                    cut = random_cut(rng);
                }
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
    scenario.begins_idle = rng.random_ratio(1, 4);
    scenario
}

fn random_stalls(world: &mut World) -> Stalls {
    let length = Duration::from_millis(world.rng.random_range(500..SLOWEST_SYNC_MS));
    let calm = Duration::from_millis(world.rng.random_range(200..4_000));
    Stalls {
        length,
        period: length + calm,
    }
}

/// A fault of the link to the node that it is called with.
fn random_cut(rng: &mut StdRng) -> Box<dyn Fn(u64) -> Lasting> {
    let round_trip = rng.random_range(200..2_000);
    match rng.random_range(0..7) {
        0 => Box::new(Lasting::MuteTo),
        1 => Box::new(Lasting::DeafTo),
        2 => Box::new(Lasting::CutOffFrom),
        3 => Box::new(Lasting::ClosedTo),
        4 => Box::new(Lasting::LockedOutOf),
        _ => Box::new(move |other| Lasting::FarFrom(other, round_trip)),
    }
}
