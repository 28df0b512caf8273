//! Deterministic simulation: hours of faults in minutes. A cluster runs in one thread, with a
//! simulated network, clock and disks for the Raft log. Everything else is real.
//!
//! The nodes are [`aspen::internal::raft::Node`], with their backends, their Raft log in redb and their peer
//! protocol. turmoil's network replaces TCP, and the disk loses unsynced data at a power cut.
//! Nothing in a run depends on real time or on another thread, so the printed seed repeats a run
//! exactly:
//!
//! ```text
//! ASPEN_TEST_SEED=N cargo test --test simulation random_faults -- --nocapture
//! ASPEN_TEST_EXHAUSTIVE=1                   more seeds, and minutes of random faults in each
//! ASPEN_TEST_LOG=debug                      with the nodes' logs, on standard error
//! ASPEN_TEST_SOAK_MINUTES=M                 the seeds from N on for so many minutes, instead of a few
//! ```
//!
//! The checks are those of `tests/linearizability`: each key's history is linearizable, no
//! acknowledged write is lost, and in the end all nodes hold the same data. `liveness` has faults that
//! never end.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// Its `#[test]` takes the place of Rust's.
#[macro_use]
extern crate common;

mod bandwidth;
mod clients;
mod clock;
mod coordination;
mod disk;
mod faults;
mod lasting_faults;
mod liveness;
mod log;
mod machine;
mod network;
mod observer;
mod probes;
mod random;
mod run;
mod slow_disks;
mod slow_link;
mod slow_member;
mod space;
mod wrong_mtu;

use std::process::{Command, ExitCode, Output};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use common::harness;
use common::load::times;
use common::seed::seed;
use faults::{FAULTS, Fault};
use machine::ELECTION;
use run::{LeaderFailure, Run, read_times, run, simulate, write_outages};

/// Set for a child process, which runs this one seed.
const CHILD: &str = "ASPEN_TEST_SIMULATED_SEED";
/// Runs at a time.
const AT_ONCE: usize = 2;
/// Seconds that a run may take: many times what it needs.
const LIMIT: &str = "900";

fn main() -> ExitCode {
    harness::run(&harness::Suites {
        first: &[],
        slow: &[""],
        weights: &[],
    })
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The faults of these names.
fn named(names: &[&str]) -> Vec<Fault> {
    let find = |name: &&str| FAULTS.into_iter().find(|fault| fault.name == *name);
    names.iter().map(|name| find(name).unwrap()).collect()
}

/// Runs a test in a new process. Only there is a run repeatable: it depends on the random numbers
/// that the process has used before.
fn child(test: &str, seed: u64) -> Output {
    // Work that takes no simulated time would go on for ever.
    let mut command = Command::new("timeout");
    command.arg(LIMIT).arg(std::env::current_exe().unwrap());
    command.env(harness::ONLY, test);
    command.env(CHILD, seed.to_string());
    command.output().unwrap()
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The summary line of a run: its faults, and a digest of its whole history.
fn summary(output: &Output) -> Option<String> {
    let lines = printed(output);
    let line = lines.lines().find(|line| line.starts_with("seed "));
    line.map(str::to_owned)
}

fn soak_time() -> Option<Duration> {
    number("ASPEN_TEST_SOAK_MINUTES").map(|minutes| Duration::from_secs(60 * minutes))
}

/// The seed that this process runs itself, if it does not start a child for each of several.
fn only_seed() -> Option<u64> {
    // A single seed injects only some of the faults, so a full run takes it as the first of several.
    if soak_time().is_some() || common::all_tests_required() {
        return number(CHILD);
    }
    number(CHILD).or(number("ASPEN_TEST_SEED"))
}

/// Runs `test` on `count` seeds, or on as many as a soak has time for.
fn run_seeds(test: &str, count: u64) {
    let soak = soak_time();
    let count = soak.map_or(count, |_| u64::MAX);
    let (first, began) = (seed(), Instant::now());
    let left = Mutex::new(first..first.saturating_add(count));
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while soak.is_none_or(|soak| began.elapsed() < soak) {
                    let Some(seed) = left.lock().unwrap().next() else {
                        return;
                    };
                    let output = child(test, seed);
                    match (output.status.success(), summary(&output)) {
                        (true, Some(summary)) => println!("{summary}"),
                        _ => failed.lock().unwrap().push((seed, output)),
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    for (seed, output) in &failed {
        let errors = String::from_utf8_lossy(&output.stderr);
        eprintln!("ASPEN_TEST_SEED={seed}:\n{}{errors}", printed(output));
    }
    let seeds = Vec::from_iter(failed.iter().map(|(seed, _)| seed));
    assert!(seeds.is_empty(), "these seeds fail: {seeds:?}");
}

#[test]
fn a_cluster_under_random_faults_is_linearizable() {
    const NAME: &str = "a_cluster_under_random_faults_is_linearizable";
    if let Some(seed) = only_seed() {
        // Two seeds in a row inject every fault.
        let half = FAULTS.into_iter().skip(usize::from(seed % 2 == 1));
        let faults = Run {
            faults: half.step_by(2).collect(),
            seconds: times(0, 120).into(),
            coordinated: true,
            ..Run::default()
        };
        return run(seed, faults);
    }
    let few = if common::seed::is_sampled() && !common::all_tests_required() {
        1
    } else {
        2
    };
    run_seeds(NAME, times(few, 4).into());
}

#[test]
fn a_seed_repeats_a_run_exactly() {
    const NAME: &str = "a_seed_repeats_a_run_exactly";
    let short = Run {
        faults: named(&["power cut"]),
        seconds: times(0, 20).into(),
        ..Run::default()
    };
    if let Some(seed) = number(CHILD) {
        return run(seed, short);
    }
    let seed = seed();
    // At the same time: a run must not notice another.
    let runs = [(); 2].map(|()| std::thread::spawn(move || child(NAME, seed)));
    let [first, second] = runs.map(|run| {
        let output = run.join().unwrap();
        assert!(output.status.success(), "{seed}: {}", printed(&output));
        summary(&output).unwrap()
    });
    assert_eq!(first, second);
    assert_ne!(summary(&child(NAME, seed + 1)), Some(first));
}

/// Simulated time is repeatable, so this test can assert on durations. Regression: writes were sent
/// to a leader that was off until the attempt to connect timed out, after two seconds.
fn assert_writes_resume_soon(failure: LeaderFailure) {
    let (seeds, each) = (times(1, 2).into(), times(3, 5).try_into().unwrap());
    let mut all: Vec<_> = (1..=seeds)
        .flat_map(|seed| write_outages(seed, each, failure))
        .collect();
    all.sort_unstable();
    eprintln!("{all:?}");
    // A round of votes in which nobody wins is rare, and takes as long again.
    assert!(all[all.len() / 2] < median_limit(failure), "{all:?}");
    // A client whose write was in flight to the leader waits until that connection is found broken.
    // Occasionally this happens to every client of the other nodes.
    let long = all.iter().filter(|gap| **gap >= ELECTION * 3);
    assert!(long.count() <= 1, "{all:?}");
}

#[test]
fn writes_resume_soon_after_the_leader_loses_power() {
    assert_writes_resume_soon(LeaderFailure::Off);
}

#[test]
fn writes_resume_soon_after_the_leader_is_unplugged() {
    assert_writes_resume_soon(LeaderFailure::Unplugged);
}

#[test]
fn writes_resume_soon_after_the_leaders_disk_hangs() {
    assert_writes_resume_soon(LeaderFailure::Hung);
}

/// The messages are so slow that the followers get the leader's first append, and no second one.
#[test]
fn a_new_cluster_replaces_a_first_leader_that_fails_at_once() {
    let distant = Run {
        nodes: Some(3),
        latency: Some(Duration::from_millis(30)),
        ..Run::default()
    };
    simulate(1, distant, |world| {
        let first = world.leader().unwrap();
        faults::off(world, first, true);
        world.until("no other node leads", |world| {
            world.leader().is_some_and(|id| id != first)
        });
    });
}

/// Regression: a read that arrived while a heartbeat was in flight waited for that heartbeat and
/// the next. On a follower, it waited for the trip to the leader and for the leader's heartbeat.
#[test]
fn reads_of_distant_nodes_take_little_more_than_one_round_trip() {
    const ONE_WAY: Duration = Duration::from_millis(10);
    let times = read_times(1, ONE_WAY);
    eprintln!("alone, with others, on a follower: {times:?}");
    let round_trips = |tenths| 2 * ONE_WAY * tenths / 10;
    for (time, most) in times.into_iter().zip([12, 18, 12]) {
        assert!(time <= round_trips(most), "{times:?}");
    }
}

/// The limit for the median time without acknowledged writes.
fn median_limit(failure: LeaderFailure) -> Duration {
    match failure {
        LeaderFailure::Off | LeaderFailure::Unplugged => ELECTION * 3 / 2,
        // It is noticed after an election timeout, and hands over then.
        LeaderFailure::Hung => ELECTION * 2,
    }
}

/// Tests the test: a run must fail if disks report syncs that they have not done.
#[test]
fn disks_that_skip_syncs_are_detected() {
    let lying = Run {
        faults: named(&["power cut of all"]),
        lying_disks: true,
        ..Run::default()
    };
    assert_detected("disks_that_skip_syncs_are_detected", lying, "Raft log");
}

/// The same for stale reads that are recorded as linearizable.
#[test]
fn stale_reads_recorded_as_linearizable_are_detected() {
    let lying = Run {
        faults: named(&["killed"]),
        stale_reads: true,
        ..Run::default()
    };
    let name = "stale_reads_recorded_as_linearizable_are_detected";
    assert_detected(name, lying, "no order of its");
}

/// Fails unless one of eight seeds fails with `reason` in its output.
fn assert_detected(test: &str, lying: Run, reason: &str) {
    if let Some(seed) = number(CHILD) {
        return run(seed, lying);
    }
    let detected_by = (1..=8).find(|seed| {
        let output = child(test, *seed);
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason)
    });
    println!("found out by seed {}", detected_by.expect("nobody noticed"));
}
