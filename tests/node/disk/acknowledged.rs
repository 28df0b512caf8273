//! Acknowledged writes survive every way in which a node ends: repeated `kill -9` at random moments
//! under load, and a clean stop.
//!
//! `ASPEN_TEST_EXHAUSTIVE=1` kills hundreds of times instead of a dozen.

use std::net::SocketAddr;
use std::path::Path;

use common::client::last_applied;
use common::fixture::scratch;
use common::load::{Writer, sleep_up_to, times, under_load, writers};
use common::node::{Node, node_on};
use common::seed::one_of;
use common::seed::rng;
use nix::sys::signal::Signal;
use rand::RngExt as _;

/// Clients at once: enough that several writes share a transaction.
const WRITERS: usize = 8;
/// On average, one in this many starts is killed before the node is ready.
const EARLY_KILL_ONE_IN: u64 = 6;

fn start(dir: &Path, backend: &str) -> Node {
    let launch = node_on(dir).env("ASPEN_STORAGE_BACKEND", backend);
    launch.start()
}

/// Asserts that the data matches the responses that the writers got, and that `last_applied` has not
/// gone backwards.
fn check(writers: &mut [Writer], address: SocketAddr, highest_applied: &mut u64) {
    let now = last_applied(address);
    let answered = writers.iter().map(|writer| writer.index).max().unwrap();
    assert!(
        now >= *highest_applied && now >= answered,
        "{now} after {highest_applied} was reported and {answered} answered"
    );
    *highest_applied = now;
    for writer in writers {
        writer.check(address);
    }
}

/// Kills a node under load, checks and goes on with the next start.
fn kill_repeatedly(backend: &str, kills: u32) {
    let dir = scratch();
    let mut writers = writers(WRITERS, 100);
    let mut highest_applied = 0;
    for kill in 0..kills {
        let mut node = start(&dir, backend);
        if rng().random::<u64>().is_multiple_of(EARLY_KILL_ONE_IN) {
            sleep_up_to(60);
            node.signal(Signal::SIGKILL);
            node.end().killed();
            continue;
        }
        let address = node.ready();
        check(&mut writers, address, &mut highest_applied);
        let seen = under_load(&mut writers, address, || {
            // Give the first run time to write something.
            sleep_up_to(if kill == 0 { 400 } else { 150 });
            let seen = last_applied(address);
            node.signal(Signal::SIGKILL);
            seen
        });
        highest_applied = highest_applied.max(seen);
        node.end().killed();
    }
    let mut node = start(&dir, backend);
    let address = node.ready();
    check(&mut writers, address, &mut highest_applied);
    common::corruption::assert_no_alarm(address);
    assert!(!node.stop().with(0).log.contains("Renewed the checksums"));

    let sum = |count: fn(&Writer) -> u64| writers.iter().map(count).sum::<u64>();
    let acknowledged = sum(|writer| writer.acknowledged);
    let (refused, unknown) = (sum(|writer| writer.refused), sum(|writer| writer.unknown));
    println!(
        "{backend}: {kills} kills; {acknowledged} writes were acknowledged, {refused} refused"
    );
    println!("and {unknown} never answered; {highest_applied} entries");
    assert!(acknowledged > u64::from(kills) && refused > 0 && unknown > 0);
}

#[test(slow)]
fn acknowledged_writes_survive_every_kill_on_sqlite() {
    kill_repeatedly("sqlite", times(12, 260));
}

#[test(slow)]
fn acknowledged_writes_survive_every_kill_on_redb() {
    kill_repeatedly("redb", times(5, 90));
}

#[test(slow)]
fn acknowledged_writes_are_replayed_from_the_log_after_every_kill_on_the_memory_backend() {
    kill_repeatedly("memory", times(4, 60));
}

#[test(slow)]
fn a_stop_under_load_loses_no_acknowledged_write_and_exits_with_0() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let dir = scratch();
        let mut writers = writers(WRITERS, 100);
        let mut highest_applied = 0;
        for _ in 0..times(2, 6) {
            let mut node = start(&dir, backend);
            let address = node.ready();
            check(&mut writers, address, &mut highest_applied);
            under_load(&mut writers, address, || {
                sleep_up_to(200);
                node.stop().with(0);
            });
        }
        let mut node = start(&dir, backend);
        check(&mut writers, node.ready(), &mut highest_applied);
        node.stop().with(0);
    }
}
