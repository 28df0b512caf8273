//! The faults of a real cluster. Each is injected, lasts a while and is repaired: afterwards every
//! node runs and reaches every other. Its choices come from the seeded generator.

pub(crate) mod clocks;
pub(crate) mod identities;
pub(crate) mod releases;

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rusqlite::Connection;

use crate::common::client::Client;
use crate::common::disk::slow;
use crate::site::{Site, eventually};

/// How long a fault lasts, in milliseconds: from less than a heartbeat to more
/// than two elections.
const FAULT_MS: std::ops::Range<u64> = 20..2500;

/// One-way latencies in milliseconds: within a building, a country, the world.
const DISTANCES: [u64; 3] = [1, 20, 200];

/// One kind of fault.
#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) inject: fn(&mut Site, &mut StdRng),
}

/// `kill -9`; the node comes back.
pub(crate) const KILL: Fault = Fault {
    name: "kill",
    inject: |site, rng| {
        let victim = victim(site, rng);
        site.kill(victim);
        std::thread::sleep(random_duration(rng));
        site.start(victim);
    },
};

/// `kill -9` of some nodes at once, of all of them at times.
pub(crate) const KILL_MANY: Fault = Fault {
    name: "kill many",
    inject: |site, rng| {
        let victims = random_subset(site.ids(), rng);
        for victim in &victims {
            site.kill(*victim);
        }
        std::thread::sleep(random_duration(rng));
        site.start_all();
    },
};

/// A clean restart of one node, sometimes of several or all.
pub(crate) const RESTART: Fault = Fault {
    name: "restart",
    inject: |site, rng| {
        let victims = match rng.random_ratio(2, 3) {
            true => vec![victim(site, rng)],
            false => random_subset(site.ids(), rng),
        };
        for victim in victims {
            site.stop(victim);
        }
        site.start_all();
    },
};

/// A node is down until the others have purged the entries that it lacks, so it gets a snapshot.
/// Sometimes it is killed again meanwhile.
pub(crate) const AWAY: Fault = Fault {
    name: "away",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let has = site.last_log_index(victim);
        site.kill(victim);
        site.purge_beyond(has);
        for other in site.ids() {
            site.slow(
                other,
                victim,
                Duration::from_millis(rng.random_range(1..50)),
            );
        }
        site.start(victim);
        for _ in 0..rng.random_range(0..3) {
            std::thread::sleep(random_duration(rng));
            site.kill(victim);
            site.start(victim);
        }
        site.heal(rng.random());
    },
};

/// SIGSTOP: a node that is alive and does nothing, and then goes on as if
/// nothing had happened.
pub(crate) const PAUSE: Fault = Fault {
    name: "pause",
    inject: |site, rng| {
        let victims = match rng.random_ratio(2, 3) {
            true => vec![victim(site, rng)],
            false => random_subset(site.ids(), rng),
        };
        for victim in &victims {
            site.signal(*victim, Signal::SIGSTOP);
        }
        std::thread::sleep(random_duration(rng));
        for victim in &victims {
            site.signal(*victim, Signal::SIGCONT);
        }
    },
};

/// One node reaches no other, nor do they reach it.
pub(crate) const ISOLATE: Fault = Fault {
    name: "isolate",
    inject: |site, rng| {
        let victim = victim(site, rng);
        for other in site.ids() {
            site.cut(victim, other);
            site.cut(other, victim);
        }
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// Cuts links in one direction: all from one node, all to one node, or random ones.
pub(crate) const CUT_ONE_WAY: Fault = Fault {
    name: "cut one way",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let kind = rng.random_range(0..3);
        for from in site.ids() {
            for to in site.ids() {
                let cut = match kind {
                    0 => from == victim,
                    1 => to == victim,
                    _ => rng.random(),
                };
                if cut {
                    site.cut(from, to);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// A cable is pulled: not even clients reach the node.
pub(crate) const UNPLUG: Fault = Fault {
    name: "unplug",
    inject: |site, rng| site.unplug(victim(site, rng), random_duration(rng)),
};

/// Two parts that do not reach each other.
pub(crate) const SPLIT: Fault = Fault {
    name: "split",
    inject: |site, rng| {
        let part = random_subset(site.ids(), rng);
        for from in site.ids() {
            for to in site.ids() {
                if part.contains(&from) != part.contains(&to) {
                    site.cut(from, to);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// Random links are slow. Most delays are below the election timeout; some are so long that an
/// answer arrives after the lease that it grants has expired.
pub(crate) const SLOW: Fault = Fault {
    name: "slow",
    inject: |site, rng| {
        for from in site.ids() {
            for to in site.ids() {
                if rng.random() {
                    let most = if rng.random_ratio(1, 3) { 1200 } else { 300 };
                    let delay = Duration::from_millis(rng.random_range(1..most));
                    site.slow(from, to, delay);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// Each direction of each link gets a random latency, which changes while messages are in flight.
pub(crate) const FAR_APART: Fault = Fault {
    name: "far apart",
    inject: |site, rng| {
        for _ in 0..2 {
            for from in site.ids() {
                for to in site.ids() {
                    let time = DISTANCES[rng.random_range(0..DISTANCES.len())];
                    site.set_latency(from, to, Duration::from_millis(time));
                }
            }
            // Long enough for many requests, however far.
            std::thread::sleep(Duration::from_millis(rng.random_range(1000..3000)));
        }
        site.heal(rng.random());
    },
};

/// Disks are full, all of them at times; the node that is killed meanwhile
/// comes back when there is space.
pub(crate) const FULL_DISK: Fault = Fault {
    name: "full disk",
    inject: |site, rng| {
        let victims = random_subset(site.ids(), rng);
        for victim in &victims {
            site.disk(*victim).fill();
        }
        std::thread::sleep(random_duration(rng));
        let killed = rng.random_ratio(1, 3).then(|| victims[0]);
        if let Some(victim) = killed {
            site.kill(victim);
        }
        for victim in &victims {
            site.disk(*victim).free_up();
        }
        site.start_all();
    },
};

/// An attacker on the network changes the traffic to and from some nodes.
pub(crate) const TAMPER: Fault = Fault {
    name: "tamper",
    inject: |site, rng| {
        for victim in random_subset(site.ids(), rng) {
            site.tamper(victim);
        }
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// The disk of a node hangs until the other nodes acknowledge writes again.
pub(crate) const FROZEN_DISK: Fault = Fault {
    name: "frozen disk",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let frozen = site.disk(victim).freeze();
        wait_for_writes(site, victim, "a frozen disk");
        std::thread::sleep(random_duration(rng));
        drop(frozen);
    },
};

/// The disks of several nodes hang, sometimes all. Writes may stop meanwhile.
pub(crate) const FROZEN_DISKS: Fault = Fault {
    name: "frozen disks",
    inject: |site, rng| {
        let victims = random_subset(site.ids(), rng);
        let frozen: Vec<_> = victims.iter().map(|id| site.disk(*id).freeze()).collect();
        std::thread::sleep(random_duration(rng));
        drop(frozen);
    },
};

/// Each sync of a node's log takes up to two elections, or each write to its state machine.
pub(crate) const SLOW_DISK: Fault = Fault {
    name: "slow disk",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let (thread, call) = match rng.random() {
            true => ("raft-log", "fdatasync"),
            false => ("apply", "pwrite64"),
        };
        let time = Duration::from_millis(rng.random_range(100..2000));
        let slowed = slow(site.pid(victim), &[thread], call, time);
        wait_for_writes(site, victim, &format!("{call} of {time:?}"));
        std::thread::sleep(random_duration(rng));
        drop(slowed);
    },
};

/// Another program holds the write lock of a state machine in SQLite.
pub(crate) const FOREIGN_LOCK: Fault = Fault {
    name: "foreign lock",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let database = site.data(victim).join("state-machine.db");
        let connection = Connection::open(database).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        connection.execute_batch("BEGIN IMMEDIATE").unwrap();
        wait_for_writes(site, victim, "a foreign lock");
        std::thread::sleep(random_duration(rng));
        connection.execute_batch("ROLLBACK").unwrap();
    },
};

/// A clock is set, and stays wrong until it is set again.
pub(crate) const CLOCK: Fault = Fault {
    name: "clock",
    inject: |site, rng| {
        const DAYS: i64 = 3000;
        let seconds = 86_400 * rng.random_range(-DAYS..DAYS) + rng.random_range(0..86_400);
        let seconds = if rng.random() {
            seconds
        } else {
            seconds / 10_000
        };
        site.set_clock(victim(site, rng), seconds);
        std::thread::sleep(random_duration(rng));
    },
};

/// Several leadership transfers in quick succession.
pub(crate) const TRANSFER: Fault = Fault {
    name: "transfer",
    inject: |site, rng| {
        for _ in 0..rng.random_range(1..5) {
            let (asked, next) = (victim(site, rng), victim(site, rng));
            site.transfer_leadership(asked, next);
            std::thread::sleep(Duration::from_millis(rng.random_range(0..100)));
        }
    },
};

/// A voter is added, or is removed and keeps running. Sometimes a node is paused meanwhile.
pub(crate) const MEMBERS: Fault = Fault {
    name: "members",
    inject: |site, rng| {
        let (idle, time) = (victim(site, rng), random_duration(rng));
        let paused = rng.random::<bool>().then(|| site.pause_for(idle, time));
        // Three to five of them.
        let count = site.ids().len();
        let gone = if count < 4 || (count < 5 && rng.random()) {
            site.add_voter();
            None
        } else {
            let victim = victim(site, rng);
            site.remove_member(victim);
            Some(victim)
        };
        std::thread::sleep(random_duration(rng));
        if let Some(paused) = paused {
            paused.join().unwrap();
        }
        if let Some(victim) = gone {
            site.forget(victim);
        }
    },
};

/// A node loses its disk, and a new node replaces it.
pub(crate) const LOST_DISK: Fault = Fault {
    name: "lost disk",
    inject: |site, rng| {
        let victim = victim(site, rng);
        site.kill(victim);
        std::fs::remove_dir_all(site.data(victim)).unwrap();
        std::thread::sleep(random_duration(rng));
        site.remove_member(victim);
        site.forget(victim);
        site.add_voter();
    },
};

/// A node goes over to the other engine: by a start to SQLite, by hand back to redb.
pub(crate) const MIGRATE: Fault = Fault {
    name: "migrate",
    inject: |site, rng| {
        let victim = victim(site, rng);
        match rng.random() {
            true => site.stop(victim),
            false => site.kill(victim),
        }
        site.change_engine(victim);
        site.start(victim);
    },
};

/// Nodes are killed or paused while links are cut or slow.
pub(crate) const TOGETHER: Fault = Fault {
    name: "two at once",
    inject: |site, rng| {
        let victim = victim(site, rng);
        let slow = rng.random();
        for other in site.ids() {
            match slow {
                true => site.slow(other, victim, Duration::from_millis(100)),
                false => site.cut(victim, other),
            }
        }
        let others = [KILL, KILL_MANY, RESTART, PAUSE];
        let other = others[rng.random_range(0..others.len())];
        (other.inject)(site, rng);
        std::thread::sleep(random_duration(rng));
        site.heal(rng.random());
    },
};

/// Writes through a node other than `victim`, whose disk is faulty, until three writes succeed.
fn wait_for_writes(site: &Site, victim: u64, fault: &str) {
    let began = Instant::now();
    let other = site.ids().into_iter().find(|other| *other != victim);
    let mut client = Client::new(site.http(other.unwrap()));
    let body = serde_json::json!({ "value": "x" });
    // The leader may have taken the first before it noticed.
    for _ in 0..3 {
        eventually("no write is acknowledged while a disk is in fault", || {
            let answer = client.ask("PUT", "/api/kv/filler/0", Some(&body));
            answer
                .is_ok_and(|answer| answer.status == 200)
                .then_some(())
        });
    }
    println!("{fault}: writes went on after {:?}", began.elapsed());
}

/// As long as a fault lasts: mostly short.
pub(crate) fn random_duration(rng: &mut StdRng) -> Duration {
    let most = rng.random_range(FAULT_MS);
    Duration::from_millis(rng.random_range(0..=most))
}

/// The leader half of the time, otherwise a random node.
pub(crate) fn victim(site: &Site, rng: &mut StdRng) -> u64 {
    // Drawn in any case: the rest of the run does not depend on who leads.
    let (ids, is_leader) = (site.ids(), rng.random());
    let any = ids[rng.random_range(0..ids.len())];
    match is_leader {
        true => site.leader().unwrap_or(any),
        false => any,
    }
}

/// At least one of `ids`.
fn random_subset(mut ids: Vec<u64>, rng: &mut StdRng) -> Vec<u64> {
    let count = rng.random_range(1..=ids.len());
    while ids.len() > count {
        ids.remove(rng.random_range(0..ids.len()));
    }
    ids
}
