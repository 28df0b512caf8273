//! Checks with strace that a node really syncs what it reports as durable. Other tests cannot show
//! this: a process crash does not reveal a missing fsync, and the trace that `crash_matrix` reads
//! is written before each call.

mod published;
mod trace;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::client::{Client, eventually, put};
use common::fixture::scratch;
use common::has;
use common::node::{get, node_on, send};
use common::scenario::Scenario;
use serde_json::json;

use self::trace::{Call, WRITE, calls, is_synced, last_write, ready, traced};

/// The files that a migration creates, renames or removes, in this order.
const STEPS: [&str; 7] = [
    "state-machine.redb.backup",
    "raft-log.redb.backup",
    "raft-log.redb",
    "state-machine.db",
    "state-machine.redb.aspen-retired",
    "config.toml",
    "migrations.jsonl",
];
/// The Raft log must use its write-ahead log after at most this many writes.
const MAX_PUTS: usize = 10_000;
/// The calls that created, renamed or removed a file that is not temporary.
fn name_changes(calls: &[Call]) -> Vec<(&Call, PathBuf)> {
    let changed = |call: &'_ Call| {
        let file = match call.name.as_str() {
            "unlink" | "unlinkat" => call.names().pop()?,
            "rename" | "renameat" | "renameat2" | "link" | "linkat" => call.names().pop()?,
            // Only the history is created under its final name.
            "openat" if call.arguments.contains("O_CREAT") => {
                let file = call.names().pop()?;
                return file.ends_with("migrations.jsonl").then_some(file);
            }
            _ => return None,
        };
        let is_temporary = file.to_str()?.contains("aspen-tmp");
        (call.succeeded && !is_temporary).then_some(file)
    };
    let changes = calls.iter().map(|call| (call, changed(call)));
    changes
        .filter_map(|(call, file)| Some((call, file?)))
        .collect()
}

/// A file is renamed only after its content is durable, and each rename is durable before the next
/// one. So a power cut leaves a state between two steps, and the next start handles each such
/// state.
#[test(slow)]
fn each_step_of_a_migration_is_durable_before_the_next_one() {
    if !has(&["strace"]) {
        return;
    }
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let trace = copy.root.join("trace");
    traced(copy.launch(), &trace).start().ready_then_stop();
    let calls = calls(&trace);
    let ready = ready(&calls);
    let named: Vec<_> = name_changes(&calls)
        .into_iter()
        .filter(|(call, _)| call.began < ready)
        .collect();
    let ends = named
        .iter()
        .skip(1)
        .map(|(next, _)| next.began)
        .chain([ready]);
    for ((call, file), next) in named.iter().zip(ends) {
        let renamed = &call.names()[0];
        if let Some(written) = last_write(&calls, renamed, call.began) {
            let synced = is_synced(&calls, renamed, written, call.began);
            assert!(synced, "{renamed:?} became {file:?} before it was durable");
        }
        // This rename need not be durable: the next start finds the source under either name.
        if file.to_string_lossy().ends_with(".aspen-retired") {
            continue;
        }
        let dir = file.parent().unwrap();
        let synced = is_synced(&calls, dir, call.ended, next);
        assert!(
            synced,
            "the name {file:?} was not durable before the next step"
        );
    }
    let names: Vec<_> = named
        .iter()
        .map(|(_, file)| name_without_time(file))
        .collect();
    let mut left = names.iter();
    let in_order = STEPS.iter().all(|step| left.any(|name| name == step));
    assert!(in_order, "{names:?}");
    let history = copy.data().join("migrations.jsonl");
    let written = last_write(&calls, &history, ready).unwrap();
    assert!(is_synced(&calls, &history, written, ready));
}

/// A database that sorts or copies in `/tmp` fails when `/tmp` is full.
#[test(slow)]
fn a_migration_makes_no_file_outside_of_its_own_directories() {
    if !has(&["strace"]) {
        return;
    }
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let trace = copy.root.join("trace");
    // A source that is larger than memory is sorted in a temporary file.
    let launch = copy.launch().env("ASPEN_TEST_MEMORY_BYTES", "1");
    traced(launch, &trace).start().ready_then_stop();
    let calls = calls(&trace);
    let makes = |call: &&Call| {
        let flags = ["O_CREAT", "O_TMPFILE"];
        call.is(&["openat"]) && flags.iter().any(|flag| call.arguments.contains(flag))
    };
    let made = calls.iter().filter(makes);
    let made: Vec<_> = made.filter_map(|call| call.names().pop()).collect();
    assert!(made.len() > 5, "{made:?}");
    let is_ours = |file: &&PathBuf| file.starts_with(&copy.root) || file.starts_with("/dev");
    let (ours, others): (Vec<_>, Vec<_>) = made.iter().partition(is_ours);
    assert!(others.is_empty(), "{others:?} beside {ours:?}");
}

/// Regression: nodes on the fixtures dialed the members that these store, at 10.0.0.N.
#[test(slow)]
fn a_node_of_a_test_dials_no_other_host() {
    if !has(&["strace"]) {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    let trace = copy.root.join("trace");
    // Without a secret, a node does not even try to reach another machine.
    let secret = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
    let launch = copy.launch().env("ASPEN_CLUSTER__SECRET", secret);
    let mut node = traced(launch, &trace).start();
    node.ready();
    let dials = |call: &Call| call.name == "connect" && call.arguments.contains("AF_INET");
    eventually("a connection to a member", || {
        std::fs::read(&trace).is_ok_and(|text| text.windows(8).any(|it| it == b"sin_addr"))
    });
    let log = node.stop().with(0).log;
    let warnings = log.matches("ASPEN_TEST_OTHER_HOSTS is set");
    assert_eq!(warnings.count(), 1, "{log}");
    for call in calls(&trace).into_iter().filter(dials) {
        assert!(call.arguments.contains("\"127.0.0.1\""), "{call:?}");
    }
}

/// The name of a file without the time in it.
fn name_without_time(file: &Path) -> String {
    let name = file.file_name().unwrap().to_str().unwrap();
    match name.split_once(".backup-") {
        Some((of, _)) => format!("{of}.backup"),
        None => name.to_owned(),
    }
}

#[test(slow)]
fn an_entry_is_durable_before_its_response() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let trace = dir.join("trace");
    let mut node = traced(node_on(&dir.join("data")), &trace).start();
    let mut client = Client::new(node.ready());
    let wal = dir.join("data/raft-log.journal");
    let is_used = || std::fs::read(&wal).is_ok_and(|bytes| bytes.iter().any(|b| *b != 0));
    let (mut values, mut used) = (Vec::new(), None);
    while used.is_none_or(|since| values.len() < since + 100) {
        let value = format!("the value {:05}", values.len());
        let body = json!({ "value": value });
        let is_response = client.request("PUT", "/api/kv/key", Some(&body)).unwrap();
        assert_eq!(is_response.status, 200, "{is_response:?}");
        values.push(value);
        used = used.or_else(|| is_used().then_some(values.len()));
        assert!(values.len() < MAX_PUTS, "the log uses no write-ahead log");
    }
    node.stop().with(0);
    let calls = calls(&trace);
    // Where the first value is written to each file.
    let mut files = BTreeMap::new();
    let mut rest = calls.iter();
    for value in &values {
        let shown = |call: &&Call| call.is(WRITE) && call.arguments.contains(value.as_str());
        let is_log = |call: &&Call| call.file().to_str().unwrap().contains("raft-log");
        let written = rest.clone().filter(is_log).find(shown).unwrap();
        let is_response = |call: &&Call| call.arguments.contains("HTTP/1.1 200");
        let answered = rest.by_ref().filter(shown).find(is_response).unwrap();
        let file = written.file();
        let synced = is_synced(&calls, file, written.ended, answered.began);
        assert!(
            synced,
            "{value} was answered before it was durable in {file:?}"
        );
        files.entry(file).or_insert(written.began);
    }
    // A node that writes much has a write-ahead log beside its log.
    assert_eq!(files.len(), 2, "{files:?}");
    // A log does not open whose write-ahead log is missing or too short.
    let makes = |call: &&Call| call.is(&["openat"]) && call.arguments.contains("O_CREAT");
    let mut made = calls.iter().filter(makes);
    let made = made.find(|call| call.names().contains(&wal)).unwrap();
    for file in [wal.as_path(), wal.parent().unwrap()] {
        let synced = is_synced(&calls, file, made.ended, files[wal.as_path()]);
        assert!(synced, "the WAL was used before {file:?} was durable");
    }
}

#[test]
fn applied_writes_are_durable_before_a_snapshot_request_is_answered() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let (data, trace) = (dir.join("data"), dir.join("trace"));
    let mut node = traced(node_on(&data), &trace).start();
    let address = node.ready();
    put(address, "key", "value");
    let is_response = send(address, "POST", "/admin/snapshot", "");
    assert_eq!(is_response.status, 200, "{is_response:?}");
    node.stop().with(0);
    let calls = calls(&trace);
    let is_response = |call: &&Call| call.arguments.contains("HTTP/1.1 200");
    let answered = calls.iter().rfind(is_response).unwrap().began;
    let log = data.join("state-machine.db-wal");
    let written = last_write(&calls, &log, answered).unwrap();
    assert!(is_synced(&calls, &log, written, answered));
}

/// The log keeps some entries that a snapshot covers: a follower that was down, or a restored
/// backup, catches up from them. An entry is purged only after it is durable in the state machine.
#[test(slow)]
fn the_log_keeps_the_configured_size_and_purges_only_durable_entries() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let (data, trace) = (dir.join("data"), dir.join("trace"));
    let launch = node_on(&data).env("ASPEN_RAFT__LOG_KEEP", "1MiB");
    let mut node = traced(launch, &trace).start();
    let address = node.ready();
    put(address, "first", "the first value");
    let large = "x".repeat(100_000);
    for n in 0.. {
        let last = put(address, &format!("key-{}", n % 10), &large);
        let status = get(address, "/status").json();
        if let Some(purged) = status["last_purged"].as_u64() {
            assert!(
                last - purged >= 10,
                "{purged} of {last} entries were purged"
            );
            break;
        }
        assert!(n < 1000, "nothing is purged");
        std::thread::sleep(Duration::from_millis(20));
    }
    node.stop().with(0);
    let calls = calls(&trace);
    let write = |name: &str, what: &str| {
        let file = data.join(name);
        let mut writes = calls.iter().filter(|call| call.is(WRITE));
        let found = writes.find(|call| call.file() == file && call.arguments.contains(what));
        found.unwrap_or_else(|| panic!("{what:?} is never written to {name}"))
    };
    let applied = write("state-machine.db-wal", "the first value");
    let purged = write("raft-log.redb", "last_purged_log_id");
    let synced = is_synced(&calls, applied.file(), applied.ended, purged.began);
    assert!(synced, "an entry was purged that was durable nowhere else");
}
