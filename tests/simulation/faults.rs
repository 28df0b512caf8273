//! The faults of a simulated cluster. Each is injected, lasts a while and is repaired: afterwards
//! every node runs and reaches every other.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use aspen::Backend;
use aspen::internal::raft::MAX_VOTERS;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::bandwidth::{LARGE_VALUE_BYTES, drop_large_packets};
use crate::disk::QUICK;
use crate::machine::{Command, address};
use crate::run::{LATENCY, TICK, World};

/// How long a fault lasts, in milliseconds: from less than a message to several elections.
const FAULT_MS: Range<u64> = 1..5000;
/// How long a node is away that then needs a snapshot, in milliseconds.
const AWAY: Range<u64> = 8_000..20_000;
/// How long a write on a slow disk takes, in milliseconds.
const SLOW: Range<u64> = 50..1500;

/// One-way latencies in milliseconds: within a building, a country, the world.
const DISTANCES: [u64; 3] = [1, 20, 200];

#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) inject: fn(&mut World),
}

pub(crate) const FAULTS: [Fault; 18] = [
    Fault {
        name: "killed",
        inject: |world| {
            let victims = random_nodes(world);
            down(world, &victims, false, FAULT_MS);
        },
    },
    Fault {
        name: "power cut",
        inject: |world| {
            let victims = random_nodes(world);
            down(world, &victims, true, FAULT_MS);
        },
    },
    Fault {
        name: "power cut of all",
        inject: |world| {
            let victims = world.ids();
            down(world, &victims, true, FAULT_MS);
        },
    },
    Fault {
        name: "away",
        inject: |world| {
            let victim = random_node(world);
            down(world, &[victim], true, AWAY);
        },
    },
    Fault {
        name: "restarted",
        inject: |world| {
            for victim in random_nodes(world) {
                world.execute(victim, Command::Stop, "a node never stops");
                off(world, victim, false);
                world.sim.bounce(address(victim));
            }
        },
    },
    // Messages in flight arrive afterwards, as TCP retransmits them.
    Fault {
        name: "cut off",
        inject: |world| {
            let (inside, outside) = random_split(world);
            each_pair(&inside, &outside, |a, b| {
                world.sim.hold(address(a), address(b))
            });
            pass(world, FAULT_MS);
            each_pair(&inside, &outside, |a, b| {
                world.sim.release(address(a), address(b))
            });
        },
    },
    // Messages in flight are lost, and their connections break.
    Fault {
        name: "torn apart",
        inject: |world| {
            let (inside, outside) = random_split(world);
            each_pair(&inside, &outside, |a, b| {
                world.sim.partition(address(a), address(b));
            });
            pass(world, FAULT_MS);
            each_pair(&inside, &outside, |a, b| {
                world.sim.repair(address(a), address(b))
            });
        },
    },
    Fault {
        name: "mute",
        inject: |world| {
            let (inside, outside) = random_split(world);
            each_pair(&inside, &outside, |a, b| {
                world.sim.partition_oneway(address(a), address(b));
            });
            pass(world, FAULT_MS);
            each_pair(&inside, &outside, |a, b| {
                world.sim.repair_oneway(address(a), address(b));
            });
        },
    },
    // Each link gets a random latency, which changes while messages are in flight.
    Fault {
        name: "far apart",
        inject: |world| {
            for _ in 0..2 {
                for_each_link(world, |world, a, b| {
                    let time = DISTANCES.choose(&mut world.rng).copied().unwrap();
                    let time = Duration::from_millis(time);
                    world.sim.set_link_latency(address(a), address(b), time);
                });
                pass(world, FAULT_MS);
            }
            for_each_link(world, |world, a, b| {
                let (a, b) = (address(a), address(b));
                world.sim.set_link_latency(a, b, TICK);
                world.sim.set_link_max_message_latency(a, b, LATENCY);
            });
        },
    },
    Fault {
        name: "slow disks",
        inject: |world| {
            let victims = random_nodes(world);
            for victim in &victims {
                world.machines[victim].disk.set_latency(SLOW);
            }
            pass(world, FAULT_MS);
            for victim in &victims {
                world.machines[victim].disk.set_latency(QUICK);
            }
        },
    },
    Fault {
        name: "hung disks",
        inject: |world| {
            let victims = random_nodes(world);
            hang(world, &victims, true);
            pass(world, FAULT_MS);
            hang(world, &victims, false);
        },
    },
    // Data that the process has not written to the disk is lost.
    Fault {
        name: "hung disks, then no power",
        inject: |world| {
            let victims = random_nodes(world);
            hang(world, &victims, true);
            pass(world, FAULT_MS);
            for victim in &victims {
                off(world, *victim, true);
            }
            hang(world, &victims, false);
            pass(world, FAULT_MS);
            for victim in &victims {
                world.sim.bounce(address(*victim));
            }
        },
    },
    Fault {
        name: "leadership handed on",
        inject: |world| {
            let asked = random_node(world);
            world.execute(asked, Command::Transfer, "leadership is never handed on");
        },
    },
    Fault {
        name: "cut off and killed",
        inject: |world| {
            let (inside, outside) = random_split(world);
            each_pair(&inside, &outside, |a, b| {
                world.sim.hold(address(a), address(b))
            });
            let victims = random_nodes(world);
            down(world, &victims, true, FAULT_MS);
            pass(world, FAULT_MS);
            each_pair(&inside, &outside, |a, b| {
                world.sim.release(address(a), address(b))
            });
        },
    },
    Fault {
        name: "replaced",
        inject: |world| {
            let old = random_node(world);
            replace(world, old);
        },
    },
    Fault {
        name: "disk lost",
        inject: |world| {
            let victim = random_node(world);
            off(world, victim, true);
            world.machines[&victim].lose_disk();
            world.sim.bounce(address(victim));
            pass(world, FAULT_MS);
            replace(world, victim);
        },
    },
    Fault {
        name: "live migration",
        inject: migrate_live,
    },
    // The link heals before, while or after the leader gives way.
    Fault {
        name: "wrong MTU",
        inject: |world| {
            let victim = world.leader().unwrap_or_else(|| random_node(world));
            drop_large_packets(victim, true);
            world.machines[&victim].enqueue(Command::BeginWrite(LARGE_VALUE_BYTES));
            pass(world, AWAY);
            drop_large_packets(victim, false);
        },
    },
];

/// The nodes on redb migrate while they serve. Each loses power before its copy, and may after it.
fn migrate_live(world: &mut World) {
    let on_redb = |world: &World| {
        let ids = world.ids().into_iter();
        Vec::from_iter(ids.filter(|id| *world.machines[id].backend.lock() == Backend::Redb))
    };
    while on_redb(world).is_empty() {
        let old = random_node(world);
        replace(world, old);
    }
    let victims = on_redb(world);
    for victim in &victims {
        *world.machines[victim].backend.lock() = Backend::Sqlite;
    }
    for cuts_power in [false, true] {
        down(world, &victims, cuts_power, 1..100);
        pass(world, FAULT_MS);
    }
    for victim in victims {
        world.execute(victim, Command::Copy, "a copy is never made");
        pass(world, FAULT_MS);
        match world.rng.random_ratio(1, 4) {
            true => down(world, &[victim], true, FAULT_MS),
            false => world.execute(victim, Command::Switch, "a node never switches"),
        }
    }
}

fn pass(world: &mut World, time: Range<u64>) {
    let time = world.rng.random_range(time);
    world.pass(Duration::from_millis(time));
}

fn random_node(world: &mut World) -> u64 {
    *world.ids().choose(&mut world.rng).unwrap()
}

/// Calls `change` for each pair of nodes.
fn for_each_link(world: &mut World, change: impl Fn(&mut World, u64, u64)) {
    let ids = world.ids();
    for (at, a) in ids.iter().enumerate() {
        for b in &ids[at + 1..] {
            change(world, *a, *b);
        }
    }
}

/// At least one node, at most all.
fn random_nodes(world: &mut World) -> Vec<u64> {
    let ids = world.ids();
    // Mostly one: more is a fault of its own.
    let count = match world.rng.random_ratio(2, 3) {
        true => 1,
        false => world.rng.random_range(1..=ids.len()),
    };
    ids.sample(&mut world.rng, count).copied().collect()
}

/// Two parts of the cluster, neither of them empty.
fn random_split(world: &mut World) -> (Vec<u64>, Vec<u64>) {
    let ids = world.ids();
    let count = world.rng.random_range(1..ids.len());
    let inside: Vec<u64> = ids.sample(&mut world.rng, count).copied().collect();
    let outside = ids.into_iter().filter(|id| !inside.contains(id)).collect();
    (inside, outside)
}

pub(crate) fn each_pair(inside: &[u64], outside: &[u64], mut act: impl FnMut(u64, u64)) {
    for a in inside {
        for b in outside {
            act(*a, *b);
        }
    }
}

fn hang(world: &World, victims: &[u64], hangs: bool) {
    for victim in victims {
        world.machines[victim].disk.set_hung(hangs);
    }
}

/// A machine's power is cut, or only its process killed.
pub(crate) fn off(world: &mut World, victim: u64, cuts_power: bool) {
    let machine = &world.machines[&victim];
    match cuts_power {
        true => machine.disk.cut_power(),
        false => machine.disk.kill(),
    }
    machine.off();
    world.sim.crash(address(victim));
}

/// A new node takes the place of another, which is never seen again.
fn replace(world: &mut World, old: u64) {
    let new = world.add(BTreeMap::new());
    let others = world
        .ids()
        .into_iter()
        .filter(|id| ![old, new].contains(id));
    let others: Vec<_> = others.collect();
    let asked = *others.choose(&mut world.rng).unwrap();
    // A cluster has five voters at most.
    if others.len() + 2 > MAX_VOTERS {
        world.execute(asked, Command::Remove(old), "a node never leaves");
        world.execute(asked, Command::Add(new), "a node never joins");
    } else {
        world.execute(asked, Command::Add(new), "a node never joins");
        world.execute(asked, Command::Remove(old), "a node never leaves");
    }
    off(world, old, false);
    world.machines.remove(&old);
}

/// Machines are off for a while.
fn down(world: &mut World, victims: &[u64], cuts_power: bool, time: Range<u64>) {
    for victim in victims {
        off(world, *victim, cuts_power);
    }
    pass(world, time);
    for victim in victims {
        world.sim.bounce(address(*victim));
    }
}
