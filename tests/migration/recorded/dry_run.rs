//! The dry run and the start agree, on recorded directories after random mishaps.

use std::sync::atomic::{AtomicUsize, Ordering};

use common::each;
use common::node::{bare_node, reserved_address};
use common::recorded::Installation;
use nix::sys::signal::Signal;

const RECORDINGS: [&str; 7] = [
    "young",
    "restarted",
    "sqlite",
    "after-the-guide",
    "never-formed",
    "cluster",
    "cluster-sqlite",
];

/// What may happen in a data directory. `$OTHER` is that of another recording.
const MISHAPS: [&str; 14] = [
    "true",
    "rm -f metadata.redb",
    "rm -f raft-log.redb",
    "rm -f raft-log.*",
    "rm -f state-machine.redb",
    "rm -f state-machine.db",
    "rm -f state-machine.db*",
    "cp $OTHER/raft-log.* .",
    "cp $OTHER/state-machine.* .",
    "touch start-empty state-machine.db.aspen-tmp",
    "for f in state-machine.db*; do mv $f $(echo $f | sed s/db/redb/) || true; done",
    "for f in raft-log.*; do printf x | dd of=$f bs=1 seek=4200 conv=notrunc; done",
    "for f in *.redb; do truncate -c -s 5000 $f; break; done",
    "aspen-migrate --source state-machine.redb --target state-machine.db || true",
];

const VARIABLES: [(&str, &str); 6] = [
    ("ASPEN_MIGRATION__MODE", "offline"),
    ("ASPEN_MIGRATION__MODE", "live"),
    ("ASPEN_STORAGE_BACKEND", "redb"),
    ("ASPEN_STORAGE_BACKEND", "memory"),
    ("ASPEN_NODE_ID", "2"),
    ("ASPEN_CLUSTER__JOIN", "true"),
];

#[test]
fn a_start_ends_as_its_dry_run_and_a_refusal_changes_no_byte() {
    let count = if std::env::var_os("ASPEN_TEST_EXHAUSTIVE").is_some() {
        2_000
    } else {
        80
    };
    let cases: Vec<u64> = (0..count).collect();
    let (seed, passed) = (common::seed::seed(), AtomicUsize::new(0));
    each(
        &cases,
        |case| format!("case {case}"),
        |case| {
            let seed = [seed, *case].map(u64::to_le_bytes).concat();
            let draw = |n: u64, of: usize| {
                usize::try_from(xxhash_rust::xxh3::xxh3_64_with_seed(&seed, n) % of as u64).unwrap()
            };
            let [name, other] = [0, 1].map(|n| RECORDINGS[draw(n, RECORDINGS.len())]);
            let mishaps = [2, 3].map(|n| MISHAPS[draw(n, MISHAPS.len())]);
            let (variable, value) = VARIABLES[draw(4, VARIABLES.len())];
            let has_run = draw(5, 4) == 0;
            let story =
                format!("{name}, has run: {has_run}, {mishaps:?} of {other}, {variable}={value}");

            let [installation, other] = [name, other].map(Installation::unpack);
            let peer = reserved_address().to_string();
            let launch = || {
                let node = bare_node().env("ASPEN_DATA_DIR", installation.data(1));
                node.env("ASPEN_HTTP_ADDR", "127.0.0.1:0")
                    .env("ASPEN_CLUSTER__PEER_LISTEN", &peer)
            };
            if has_run {
                let mut node = launch().start();
                if node.wait_for_notification("READY=1") {
                    node.signal(Signal::SIGKILL);
                }
                node.end();
            }
            let other = other.data(1).display().to_string();
            installation.shell(&format!(
                "OTHER={other}; cd data/node-1; {}",
                mishaps.join("; ")
            ));

            let before = installation.hashes(1);
            let dry_run = launch().env(variable, value).dry_run();
            assert_eq!(installation.hashes(1), before, "{story}");
            let mut node = launch().env(variable, value).start();
            let is_ready = node.wait_for_notification("READY=1");
            let ended = if is_ready { node.stop() } else { node.end() };
            assert_eq!(
                ended.code(),
                Some(dry_run.code),
                "{story}: {dry_run:?}, {ended:?}"
            );
            // A start that only opens Aspen's own files recovers them from the kill first.
            let has_recovered = has_run && ended.log.contains("State machine loaded");
            assert!(
                is_ready || has_recovered || installation.hashes(1) == before,
                "{story}: {ended:?}"
            );
            passed.fetch_add(usize::from(is_ready), Ordering::Relaxed);
        },
    );
    let passed = passed.into_inner();
    assert!(
        (cases.len() / 10..cases.len() * 9 / 10).contains(&passed),
        "{passed}"
    );
}

#[test]
fn a_dry_run_creates_nothing_and_finds_a_port_that_is_taken() {
    let dir = common::fixture::scratch();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (address, code) in [(reserved_address(), 0), (taken.local_addr().unwrap(), 74)] {
        let node = bare_node()
            .cwd(&dir)
            .env("ASPEN_HTTP_ADDR", address.to_string());
        let ran = node.env("ASPEN_LOG__FILE", "node.log").dry_run();
        assert_eq!(ran.code, code, "{ran:?}");
        assert_eq!(
            ran.out.contains("begin with an empty store"),
            code == 0,
            "{ran:?}"
        );
    }
    assert_eq!(common::listing(&dir), [""; 0]);
}
