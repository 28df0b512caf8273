//! The faults of a real cluster. Each is injected, lasts a while and is repaired: afterwards every
//! node runs and reaches every other. Its choices come from the seeded generator.

pub(crate) mod clocks;
pub(crate) mod identities;
pub(crate) mod releases;

use std::time::{Duration, Instant};

use common::client::until;
use common::client::wait_for;
use common::hold::{COPY, Hold, PUBLISH};
use common::node::get;
use nix::sys::signal::Signal;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rusqlite::Connection;

use crate::linearizability::testbed::Testbed;
use common::client::Client;
use common::disk::slow;

/// How long a fault lasts, in milliseconds: from less than a heartbeat to more
/// than two elections.
const FAULT_MS: std::ops::Range<u64> = 20..2500;

/// Longer than a client waits for a response.
const LONG_FAULT_MS: std::ops::Range<u64> = 2000..5000;

/// One-way latencies in milliseconds: within a building, a country, the world.
const DISTANCES: [u64; 3] = [1, 20, 200];

/// One kind of fault.
#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) inject: fn(&mut Testbed, &mut StdRng),
}

/// `kill -9`; the node comes back.
pub(crate) const KILL: Fault = Fault {
    name: "kill",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.kill(victim);
        std::thread::sleep(random_duration(rng));
        testbed.start(victim);
    },
};

/// `kill -9` of some nodes at once, of all of them at times.
pub(crate) const KILL_MANY: Fault = Fault {
    name: "kill many",
    inject: |testbed, rng| {
        let victims = random_subset(testbed.ids(), rng);
        for victim in &victims {
            testbed.kill(*victim);
        }
        std::thread::sleep(random_duration(rng));
        testbed.start_all();
    },
};

/// A clean restart of one node, sometimes of several or all.
pub(crate) const RESTART: Fault = Fault {
    name: "restart",
    inject: |testbed, rng| {
        let victims = match rng.random_ratio(2, 3) {
            true => vec![victim(testbed, rng)],
            false => random_subset(testbed.ids(), rng),
        };
        for victim in victims {
            testbed.stop(victim);
        }
        testbed.start_all();
    },
};

/// A node is down until the others have purged the entries that it lacks, so it gets a snapshot.
/// Sometimes it is killed again meanwhile.
pub(crate) const AWAY: Fault = Fault {
    name: "away",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let has = testbed.last_log_index(victim);
        testbed.kill(victim);
        testbed.purge_beyond(has);
        for other in testbed.ids() {
            testbed.slow(
                other,
                victim,
                Duration::from_millis(rng.random_range(1..50)),
            );
        }
        testbed.start(victim);
        for _ in 0..rng.random_range(0..3) {
            std::thread::sleep(random_duration(rng));
            testbed.kill(victim);
            testbed.start(victim);
        }
        testbed.heal(rng.random());
    },
};

/// SIGSTOP: a node that is alive and does nothing, and then goes on as if
/// nothing had happened.
pub(crate) const PAUSE: Fault = Fault {
    name: "pause",
    inject: |testbed, rng| {
        let victims = match rng.random_ratio(2, 3) {
            true => vec![victim(testbed, rng)],
            false => random_subset(testbed.ids(), rng),
        };
        for victim in &victims {
            testbed.signal(*victim, Signal::SIGSTOP);
        }
        std::thread::sleep(random_duration(rng));
        for victim in &victims {
            testbed.signal(*victim, Signal::SIGCONT);
        }
    },
};

/// SIGSTOP of one node for so long that its clients give up on it, and others write much.
pub(crate) const LONG_PAUSE: Fault = Fault {
    name: "long pause",
    inject: |testbed, rng| {
        let time = Duration::from_millis(rng.random_range(LONG_FAULT_MS));
        let paused = testbed.pause_for(victim(testbed, rng), time);
        paused.join().unwrap();
    },
};

/// One node reaches no other, nor do they reach it.
pub(crate) const ISOLATE: Fault = Fault {
    name: "isolate",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        for other in testbed.ids() {
            testbed.cut(victim, other);
            testbed.cut(other, victim);
        }
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// Cuts links in one direction: all from one node, all to one node, or random ones.
pub(crate) const CUT_ONE_WAY: Fault = Fault {
    name: "cut one way",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let kind = rng.random_range(0..3);
        for from in testbed.ids() {
            for to in testbed.ids() {
                let cut = match kind {
                    0 => from == victim,
                    1 => to == victim,
                    _ => rng.random(),
                };
                if cut {
                    testbed.cut(from, to);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// A cable is pulled: not even clients reach the node.
pub(crate) const UNPLUG: Fault = Fault {
    name: "unplug",
    inject: |testbed, rng| testbed.unplug(victim(testbed, rng), random_duration(rng)),
};

/// Two parts that do not reach each other.
pub(crate) const SPLIT: Fault = Fault {
    name: "split",
    inject: |testbed, rng| {
        let part = random_subset(testbed.ids(), rng);
        for from in testbed.ids() {
            for to in testbed.ids() {
                if part.contains(&from) != part.contains(&to) {
                    testbed.cut(from, to);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// Random links are slow. Most delays are below the election timeout; some are so long that a
/// response arrives after the lease that it grants has expired.
pub(crate) const SLOW: Fault = Fault {
    name: "slow",
    inject: |testbed, rng| {
        for from in testbed.ids() {
            for to in testbed.ids() {
                if rng.random() {
                    let most = if rng.random_ratio(1, 3) { 1200 } else { 300 };
                    let delay = Duration::from_millis(rng.random_range(1..most));
                    testbed.slow(from, to, delay);
                }
            }
        }
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// Each direction of each link gets a random latency, which changes while messages are in flight.
pub(crate) const FAR_APART: Fault = Fault {
    name: "far apart",
    inject: |testbed, rng| {
        for _ in 0..2 {
            for from in testbed.ids() {
                for to in testbed.ids() {
                    let time = DISTANCES[rng.random_range(0..DISTANCES.len())];
                    testbed.set_latency(from, to, Duration::from_millis(time));
                }
            }
            // Long enough for many requests, however far.
            std::thread::sleep(Duration::from_millis(rng.random_range(1000..3000)));
        }
        testbed.heal(rng.random());
    },
};

/// Disks are full, all of them at times; the node that is killed meanwhile
/// comes back when there is space.
pub(crate) const FULL_DISK: Fault = Fault {
    name: "full disk",
    inject: |testbed, rng| {
        let victims = random_subset(testbed.ids(), rng);
        for victim in &victims {
            testbed.disk(*victim).fill();
        }
        std::thread::sleep(random_duration(rng));
        let killed = rng.random_ratio(1, 3).then(|| victims[0]);
        if let Some(victim) = killed {
            testbed.kill(victim);
        }
        for victim in &victims {
            testbed.disk(*victim).free_up();
        }
        testbed.start_all();
    },
};

/// An attacker on the network changes the traffic to and from some nodes.
pub(crate) const TAMPER: Fault = Fault {
    name: "tamper",
    inject: |testbed, rng| {
        for victim in random_subset(testbed.ids(), rng) {
            testbed.tamper(victim);
        }
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// The disk of a node hangs until the other nodes acknowledge writes again.
pub(crate) const FROZEN_DISK: Fault = Fault {
    name: "frozen disk",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let frozen = testbed.disk(victim).freeze();
        wait_for_writes(testbed, victim, "a frozen disk");
        std::thread::sleep(random_duration(rng));
        drop(frozen);
    },
};

/// The disks of several nodes hang, sometimes all. Writes may stop meanwhile.
pub(crate) const FROZEN_DISKS: Fault = Fault {
    name: "frozen disks",
    inject: |testbed, rng| {
        let victims = random_subset(testbed.ids(), rng);
        let frozen: Vec<_> = victims
            .iter()
            .map(|id| testbed.disk(*id).freeze())
            .collect();
        std::thread::sleep(random_duration(rng));
        drop(frozen);
    },
};

/// Each sync of a node's log takes up to two elections, or each write to its state machine.
pub(crate) const SLOW_DISK: Fault = Fault {
    name: "slow disk",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let (thread, call) = match rng.random() {
            true => ("raft-log", "fdatasync"),
            false => ("flush", "pwrite64"),
        };
        let time = Duration::from_millis(rng.random_range(100..2000));
        let slowed = slow(testbed.pid(victim), &[thread], call, time);
        wait_for_writes(testbed, victim, &format!("{call} of {time:?}"));
        std::thread::sleep(random_duration(rng));
        drop(slowed);
    },
};

/// Another program holds the write lock of a state machine in SQLite.
pub(crate) const FOREIGN_LOCK: Fault = Fault {
    name: "foreign lock",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let database = testbed.data(victim).join("state-machine.db");
        let connection = Connection::open(database).unwrap();
        connection.busy_timeout(Duration::from_secs(60)).unwrap();
        connection.execute_batch("BEGIN IMMEDIATE").unwrap();
        wait_for_writes(testbed, victim, "a foreign lock");
        std::thread::sleep(random_duration(rng));
        connection.execute_batch("ROLLBACK").unwrap();
    },
};

/// A clock is set, and stays wrong until it is set again.
pub(crate) const CLOCK: Fault = Fault {
    name: "clock",
    inject: |testbed, rng| {
        const DAYS: i64 = 3000;
        let seconds = 86_400 * rng.random_range(-DAYS..DAYS) + rng.random_range(0..86_400);
        let seconds = if rng.random() {
            seconds
        } else {
            seconds / 10_000
        };
        testbed.set_clock(victim(testbed, rng), seconds);
        std::thread::sleep(random_duration(rng));
    },
};

/// Several leadership transfers in quick succession.
pub(crate) const TRANSFER: Fault = Fault {
    name: "transfer",
    inject: |testbed, rng| {
        for _ in 0..rng.random_range(1..5) {
            let (asked, next) = (victim(testbed, rng), victim(testbed, rng));
            testbed.transfer_leadership(asked, next);
            std::thread::sleep(Duration::from_millis(rng.random_range(0..100)));
        }
    },
};

/// A voter is added, or is removed and keeps running. Sometimes a node is paused meanwhile.
pub(crate) const MEMBERS: Fault = Fault {
    name: "members",
    inject: |testbed, rng| {
        let (idle, time) = (victim(testbed, rng), random_duration(rng));
        let paused = rng.random::<bool>().then(|| testbed.pause_for(idle, time));
        // Three to five of them.
        let count = testbed.ids().len();
        let gone = if count < 4 || (count < 5 && rng.random()) {
            testbed.add_voter();
            None
        } else {
            let victim = victim(testbed, rng);
            testbed.remove_member(victim);
            Some(victim)
        };
        std::thread::sleep(random_duration(rng));
        if let Some(paused) = paused {
            paused.join().unwrap();
        }
        if let Some(victim) = gone {
            testbed.forget(victim);
        }
    },
};

/// A node loses its disk, and a new node replaces it.
pub(crate) const LOST_DISK: Fault = Fault {
    name: "lost disk",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.kill(victim);
        std::fs::remove_dir_all(testbed.data(victim)).unwrap();
        std::thread::sleep(random_duration(rng));
        testbed.remove_member(victim);
        testbed.forget(victim);
        testbed.add_voter();
    },
};

/// A node goes over to the other backend: by a start to SQLite, by hand back to redb.
pub(crate) const MIGRATE: Fault = Fault {
    name: "migrate",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        match rng.random() {
            true => testbed.stop(victim),
            false => testbed.kill(victim),
        }
        testbed.change_backend(victim);
        testbed.start(victim);
    },
};

/// A node migrates while it serves, and is killed on the way.
pub(crate) const MIGRATE_LIVE: Fault = Fault {
    name: "migrate live",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        testbed.stop(victim);
        testbed.change_backend(victim);
        if testbed.slots[&victim].backend == "redb" {
            testbed.change_backend(victim);
        }
        let hold = Hold::at([COPY, PUBLISH][rng.random_range(0..2)]);
        let mut live = Vec::from(
            hold.environment()
                .map(|(name, value)| (name.to_owned(), value)),
        );
        // A release build, as in a soak, cannot be held. The kill then comes at any step.
        live.retain(|(name, _)| cfg!(debug_assertions) || !name.starts_with("ASPEN_TEST_"));
        testbed.slots.get_mut(&victim).unwrap().environment = live;
        testbed.start(victim);
        std::thread::sleep(random_duration(rng));
        testbed.kill(victim);
        testbed.start(victim);
        std::thread::sleep(random_duration(rng));
        hold.release();
        until(
            || get(testbed.http(victim), "/health"),
            |health| health.json().get("migration").is_none(),
        );
        testbed.slots.get_mut(&victim).unwrap().environment.clear();
    },
};

/// Nodes are killed or paused while links are cut or slow.
pub(crate) const TOGETHER: Fault = Fault {
    name: "two at once",
    inject: |testbed, rng| {
        let victim = victim(testbed, rng);
        let slow = rng.random();
        for other in testbed.ids() {
            match slow {
                true => testbed.slow(other, victim, Duration::from_millis(100)),
                false => testbed.cut(victim, other),
            }
        }
        let others = [KILL, KILL_MANY, RESTART, PAUSE];
        let other = others[rng.random_range(0..others.len())];
        (other.inject)(testbed, rng);
        std::thread::sleep(random_duration(rng));
        testbed.heal(rng.random());
    },
};

/// Writes through a node other than `victim`, whose disk is faulty, until three writes succeed.
fn wait_for_writes(testbed: &Testbed, victim: u64, fault: &str) {
    let began = Instant::now();
    let other = testbed.ids().into_iter().find(|other| *other != victim);
    let mut client = Client::new(testbed.http(other.unwrap()));
    let body = serde_json::json!({ "value": "x" });
    // The leader may have taken the first before it noticed.
    for _ in 0..3 {
        wait_for("no write is acknowledged while a disk is in fault", || {
            let response = client.request("PUT", "/api/kv/filler/0", Some(&body));
            response
                .is_ok_and(|response| response.status == 200)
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
pub(crate) fn victim(testbed: &Testbed, rng: &mut StdRng) -> u64 {
    // Drawn in any case: the rest of the run does not depend on who leads.
    let (ids, is_leader) = (testbed.ids(), rng.random());
    let any = ids[rng.random_range(0..ids.len())];
    match is_leader {
        true => testbed.leader().unwrap_or(any),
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
