//! The rule for every command that publishes a file: the file is synced before it gets its name, and
//! its directory after that. A new such command gets a test here.

use std::collections::BTreeSet;
use std::path::Path;

use common::client::{eventually, put, send_request, until};
use common::cluster::Cluster;
use common::fixture::{self, scratch};
use common::has;
use common::node::{Launch, get, node_on};
use common::paths::{ctl_program, migrate_program};
use common::recorded::Installation;
use common::scenario::Scenario;
use common::seed::one_of;

use super::name_without_time;
use super::trace::{Call, SYNC, WRITE, calls, calls_of, is_synced, ready, traced};

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";
const LOG: &str = "raft-log.redb";
const RENAME: &[&str] = &["rename", "renameat", "renameat2"];
const NEW_NAME: &[&str] = &["link", "linkat", "mkdirat"];

/// Checks the rule, and that the calls have published at least the files with these names.
#[track_caller]
fn assert_published_durably(calls: &[Call], expected: &[&str]) {
    let mut published = BTreeSet::new();
    for call in calls.iter().filter(|it| it.is(RENAME) || it.is(NEW_NAME)) {
        let names = call.names();
        let file = names.last().unwrap();
        // A retired source needs no durable name: the next start finds it under either.
        if is_temporary(file) || file.extension().is_some_and(|it| it == "aspen-retired") {
            continue;
        }
        if call.is(RENAME) {
            assert_synced_before(calls, &names[0], call);
        }
        // Any later sync would not do: SQLite syncs the directory for its own files, by chance.
        let mut later = calls.iter().filter(|it| it.began > call.ended);
        let next_sync = later.find(|it| it.thread == call.thread && it.is(SYNC));
        assert_eq!(
            next_sync.map(Call::file),
            file.parent(),
            "the directory of {file:?} is not synced after it got that name"
        );
        published.insert(name_without_time(file));
    }
    for name in expected {
        assert!(published.contains(*name), "{name} is not in {published:?}");
    }
}

fn is_temporary(file: &Path) -> bool {
    file.to_str().unwrap().contains("aspen-tmp")
}

#[track_caller]
fn assert_synced_before(calls: &[Call], file: &Path, rename: &Call) {
    let before = || calls.iter().take_while(|it| it.began < rename.began);
    // After a commit, redb cuts free pages off its file. It opens the file at either length.
    let is_redb = rename.names()[1].ends_with(R);
    let writes = before().filter(|it| it.is(WRITE) && it.file() == file);
    let writes = writes.filter(|it| !(is_redb && it.name == "ftruncate"));
    if let Some(written) = writes.map(|it| it.ended).max() {
        let is_durable = is_synced(calls, file, written, rename.began);
        assert!(is_durable, "{file:?} is renamed before it is synced");
    }
    if !is_temporary(file) {
        return;
    }
    let creates = |call: &&Call| {
        let is_creation = call.is(&["openat"]) && call.arguments.contains("O_EXCL");
        is_creation && call.names().last().is_some_and(|it| it == file)
    };
    let created = before().filter(creates).last();
    let created = created.unwrap_or_else(|| panic!("{file:?} is never created"));
    // The `fdatasync` of a backend leaves out the owner and the mode.
    let mut since = before().filter(|it| it.began > created.ended);
    let is_durable = since.any(|it| it.is(&["fsync"]) && it.file() == file);
    assert!(is_durable, "{file:?} is renamed without an fsync");
}

/// The calls of a start and a stop.
fn calls_of_start(launch: Launch, dir: &Path) -> Vec<Call> {
    let trace = dir.join("trace");
    traced(launch, &trace).start().ready_then_stop();
    calls(&trace)
}

#[test(slow)]
fn a_start_publishes_its_files_durably() {
    if !has(&["strace"]) {
        return;
    }
    let backups = ["state-machine.redb.backup", "raft-log.redb.backup"];
    for (scenario, files) in [
        (Scenario::alone("sqlite"), &[S, LOG, "config.toml"][..]),
        (Scenario::alone("redb").with_links(), &[R, LOG]),
    ] {
        let copy = scenario.copy();
        let calls = calls_of_start(copy.launch(), &copy.root);
        assert_published_durably(&calls, &[files, &backups].concat());
    }
    let on_sqlite = Installation::unpack("sqlite");
    let calls = calls_of_start(on_sqlite.node(1), &on_sqlite.dir);
    assert_published_durably(&calls, &[LOG]);
    let empty = scratch();
    let calls = calls_of_start(node_on(&empty.join("data")), &empty);
    assert_published_durably(&calls, &["data", S, LOG]);
}

#[test(slow)]
fn a_live_start_syncs_its_source_before_it_serves_and_publishes_durably() {
    if !has(&["strace"]) {
        return;
    }
    // Its backups are copies: a hard link would sync the source, too.
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let trace = copy.root.join("trace");
    let launch = copy.launch().env("ASPEN_MIGRATION__MODE", "live");
    let mut node = traced(launch, &trace).start();
    put(node.ready(), "key", "value");
    let history = copy.data().join("migrations.jsonl");
    eventually("the end of the migration", || history.exists());
    node.stop().with(0);
    let calls = calls(&trace);
    let is_durable = is_synced(&calls, &copy.data().join(R), 0, ready(&calls));
    assert!(is_durable, "writes build on a source that is not synced");
    assert_published_durably(&calls, &[S, LOG, "state-machine.redb.backup"]);
}

#[test]
fn a_compaction_publishes_its_copy_durably() {
    if !has(&["strace"]) {
        return;
    }
    for (backend, file) in one_of([("sqlite", S), ("redb", R)]) {
        let dir = scratch();
        let trace = dir.join("trace");
        let launch = node_on(&dir.join("data")).env("ASPEN_STORAGE_BACKEND", backend);
        let mut node = traced(launch, &trace).start();
        let address = node.ready();
        put(address, "key", "value");
        let response = send_request(address, "POST", "/admin/compact", None);
        assert_eq!(response.status, 200, "{response:?}");
        node.stop().with(0);
        let mut calls = calls(&trace);
        let is_response = |call: &&Call| call.arguments.contains("HTTP/1.1 200");
        let serving = ready(&calls)..calls.iter().rfind(is_response).unwrap().began;
        calls.retain(|call| serving.contains(&call.began));
        assert_published_durably(&calls, &[file]);
    }
}

/// The second node of this cluster lacks entries that the others have purged.
#[test(slow)]
fn a_member_publishes_a_received_snapshot_durably() {
    if !has(&["strace"]) {
        return;
    }
    let names = [
        "three-1-sqlite-clean",
        "three-2-redb-killed",
        "three-3-sqlite-clean",
    ];
    for (backend, file) in one_of([("sqlite", S), ("redb", R)]) {
        let backends = ["sqlite", backend, "sqlite"];
        let mut cluster = Cluster::from_fixtures(&backends, "release-0.4.0", &names);
        cluster.start(1);
        cluster.start(3);
        let trace = cluster.log(2).with_extension("trace");
        let mut node = traced(cluster.launch(2, &cluster.members()), &trace).start();
        let address = node.ready();
        let read = || get(address, "/api/kv/after?consistency=stale");
        until(read, |response| response.status == 200);
        node.stop().with(0);
        assert_published_durably(&calls(&trace), &[file]);
    }
}

#[test(slow)]
fn aspen_migrate_publishes_its_files_durably() {
    if !has(&["strace"]) {
        return;
    }
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    for (source, to, options, files) in [
        (R, "forward", "--verify", &[S][..]),
        ("forward/state-machine.db", "back", "--verify", &[R]),
        (R, "legacy-sqlite", "--for-legacy", &[S, "raft-log.db"]),
        (R, "legacy-redb", "--for-legacy", &[R, LOG]),
    ] {
        std::fs::create_dir(dir.join(to)).unwrap();
        let arguments = format!("--source {source} --target {to}/{} {options}", files[0]);
        assert_published_durably(&calls_of(&dir, migrate_program(), &arguments), files);
    }
}

#[test(slow)]
fn aspenctl_publishes_its_files_durably() {
    if !has(&["strace"]) {
        return;
    }
    let dir = scratch();
    let mut node = node_on(&dir.join("data")).start();
    let address = node.ready();
    put(address, "key", "value");
    for (command, files) in [
        ("--endpoint NODE backup backup.db", &["backup.db"][..]),
        ("--endpoint NODE export export.jsonl", &["export.jsonl"]),
        ("salvage backup.db rest.jsonl", &["rest.jsonl"]),
        (
            "restore --from backup.db --data-dir new --node-id 1",
            &["new", S, LOG],
        ),
    ] {
        let arguments = command.replace("NODE", &address.to_string());
        assert_published_durably(&calls_of(&dir, ctl_program(), &arguments), files);
    }
    node.stop().with(0);
}
