//! Installations that the legacy program itself left, and those that differ from one in a few
//! records. Each starts with its own configuration, and only the backend is changed.

mod clusters;
mod dry_run;
mod edit;
mod file_names;
mod members;
mod recovery;
mod refusals;
mod shifted;
mod swapped_back;
mod torn;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use common::client::{put, request_with_retry};
use common::each;
use common::node::Launch;
use common::recorded::Installation;
use common::seed::one_of;
use nix::sys::signal::Signal;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

type Rows = BTreeMap<String, String>;

const MODES: [&str; 2] = ["offline", "live"];
const LOST_WRITES: &str = "the legacy release has lost writes";

/// All rows, by a linearizable listing.
fn rows(address: SocketAddr) -> Rows {
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let mut rows = Rows::new();
    let mut target = "/api/kv?limit=1000".to_owned();
    loop {
        let page = request_with_retry(address, "GET", &target, None).json();
        for pair in page["pairs"].as_array().unwrap() {
            rows.insert(text(&pair["key"]), text(&pair["value"]));
        }
        let Some(next) = page["next"].as_str() else {
            return rows;
        };
        let next = utf8_percent_encode(next, NON_ALPHANUMERIC);
        target = format!("/api/kv?limit=1000&after={next}");
    }
}

/// The node serves `expected`, and keeps a write through a kill and two more starts. Returns the
/// log of all three.
fn assert_serves(launch: impl Fn() -> Launch, mut expected: Rows) -> String {
    assert_eq!(launch().dry_run().code, 0);
    let mut node = launch().start();
    let address = node.ready();
    assert_eq!(rows(address), expected);
    put(address, "later", "kept");
    expected.insert("later".into(), "kept".into());
    node.signal(Signal::SIGKILL);
    let mut log = node.end().killed().log;
    for _ in 0..2 {
        assert_eq!(launch().dry_run().code, 0);
        let mut node = launch().start();
        assert_eq!(rows(node.ready()), expected);
        log += &node.stop().with(0).log;
    }
    log
}

/// A dry run and a start of node `id` both end with `code` and the same message, and change nothing.
/// Returns the message.
fn refusal(installation: &Installation, id: u64, launch: impl Fn() -> Launch, code: i32) -> String {
    let before = installation.hashes(id);
    let dry_run = launch().dry_run();
    assert_eq!(dry_run.code, code, "{dry_run:?}");
    let log = launch().start().end().with(code).log;
    let message = dry_run.err.strip_prefix("aspen-node: ").unwrap();
    assert!(log.contains(message), "{message} is not in {log}");
    assert_eq!(installation.hashes(id), before);
    message.to_owned()
}

/// The indented lines of a message: settings and commands.
fn lines_to_copy(message: &str) -> Vec<&str> {
    message
        .lines()
        .filter_map(|line| line.strip_prefix("    "))
        .collect()
}

#[test]
fn each_single_node_serves_its_rows_and_keeps_new_writes() {
    let names = [
        "young",
        "snapshotted",
        "restarted",
        "sqlite",
        "after-the-guide",
        "version-c-redb",
    ];
    let cases: Vec<_> = names
        .iter()
        .flat_map(|name| one_of(MODES).into_iter().map(|mode| (*name, mode)))
        .collect();
    each(
        &cases,
        |case| format!("{case:?}"),
        |&(name, mode)| {
            let installation = Installation::unpack(name);
            let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
            let log = assert_serves(launch, installation.expected());
            assert_eq!(
                log.matches(LOST_WRITES).count(),
                usize::from(name == "restarted"),
                "{log}"
            );
            assert!(!log.contains("There is no Raft log"), "{log}");
        },
    );
}

#[test]
fn a_node_that_was_never_formed_starts_and_warns_once() {
    for mode in MODES {
        let installation = Installation::unpack("never-formed");
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        let log = assert_serves(launch, Rows::new());
        let warnings: Vec<_> = log
            .lines()
            .filter(|it| it.contains("never a member"))
            .collect();
        assert_eq!(warnings.len(), 1, "{log}");
        assert!(warnings[0].contains("cluster.join") && warnings[0].contains("initial_members"));
    }
}

#[cfg(debug_assertions)]
#[test(slow)]
fn the_repair_of_a_log_and_the_renames_happen_once_whatever_kills_the_node() {
    use common::scenario::Scenario;

    // SQLite under the name of redb, beside an outdated log and the one that belongs to it.
    let renamed = Installation::unpack("sqlite");
    edit::sqlite_into_redb_name(&renamed);
    let young = Installation::unpack("young");
    let outdated = young.data(1).join("raft-log.redb");
    std::fs::copy(outdated, renamed.data(1).join("raft-log.redb")).unwrap();
    for installation in [Installation::unpack("restarted"), renamed] {
        let scenario = Scenario::recorded(&installation);
        let outcome = super::crash_matrix::crash_everywhere(&scenario);
        assert_eq!(
            outcome.rows_sha256.as_ref(),
            Some(&scenario.state.rows_sha256)
        );
    }
}
