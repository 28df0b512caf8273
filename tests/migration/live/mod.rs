//! A single node that serves while it migrates.
#![cfg(debug_assertions)] // release builds cannot be held

mod failures;
mod interruptions;
mod recovery;
mod rollback;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use common::client::{eventually, healthy, put, send_request, until, value};
use common::events::Events;
use common::fixture::{self, Fixture, Scratch};
use common::hold::{CATCH_UP, COPY, Hold, PUBLISH, SYNC, VERIFY};
use common::load::{under_load, writers};
use common::node::{Launch, Node, get, node_on};
use common::{Run, listing, read};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";
const MARKER: &str = "live-migration-unfinished";
/// A key that the legacy node wrote.
const OLD_KEY: &str = "user/00169261cf68af73";

fn legacy() -> Fixture {
    fixture::one("golden", "alone-redb-2.6-clean")
}

fn launch(dir: &Path, hold: &Hold) -> Launch {
    hold.obeyed_by(node_on(dir).env("ASPEN_TEST_STOP_WITHIN_MS", "60000"))
}

/// A node that has taken the writes of [`change`], and has not begun to copy.
fn changed(dir: &Path) -> (Hold, Node, SocketAddr) {
    let hold = Hold::at(COPY);
    let launch = launch(dir, &hold).env("ASPEN_TEST_KEEP_FOR_REPAIR", "1");
    let mut node = launch.start();
    let address = node.ready();
    hold.run_to(COPY);
    change(address);
    (hold, node, address)
}

/// Writes more than the log keeps, after two writes that a purge would lose.
fn change(address: SocketAddr) {
    put(address, "new", "kept");
    let delete = json!({ "delete": [OLD_KEY] });
    common::client::request_with_retry(address, "POST", "/api/kv", Some(&delete));
    for _ in 0..3 {
        put(address, "large", &"x".repeat(600_000));
    }
}

fn assert_changed(address: SocketAddr) {
    assert_eq!(value(address, "new").as_deref(), Some("kept"));
    assert_eq!(value(address, OLD_KEY), None);
}

fn ctl(line: &str) -> Run {
    common::ctl(&Vec::from_iter(line.split(' ')))
}

fn ctl_at(address: SocketAddr, arguments: &str) -> Run {
    ctl(&format!("--endpoint={address} --timeout=120 {arguments}"))
}

fn status(address: SocketAddr) -> Value {
    get(address, "/status").json()
}

fn until_switched(address: SocketAddr) {
    let waited = ctl_at(address, "wait-migration");
    assert_eq!(waited.code, 0, "{waited:?}");
}

/// The directory of a stopped node is that of an offline migration.
fn assert_migrated(dir: &Path) {
    let names = listing(dir);
    let kinds = names
        .iter()
        .map(|name| name.split(".backup-").next().unwrap());
    let log = "raft-log.redb";
    let expected = ["aspen.lock", "migrations.jsonl", log, log, S, R];
    assert_eq!(kinds.collect::<Vec<_>>(), expected, "{names:?}");
    for (backup, of) in [(&names[3], log), (&names[5], R)] {
        assert_ne!(backup, of);
        assert_eq!(
            read::sha256(&dir.join(backup)),
            legacy().manifest.files[of].sha256
        );
    }
}

#[test]
fn keys_are_served_in_every_phase_and_the_log_is_purged_only_after_the_sync() {
    let dir = legacy().unpack();
    let mut rows = read::legacy_tables(&legacy().unpack().join(R)).0;
    let (hold, node, address) = changed(&dir);
    let mut writers = writers(2, 100);
    for step in [COPY, VERIFY, PUBLISH, CATCH_UP, SYNC] {
        under_load(&mut writers, address, || {
            hold.run_to(step);
            (0..20).for_each(|_| assert_changed(address));
        });
        writers.iter_mut().for_each(|writer| writer.check(address));
        let health = healthy(address).json();
        let storage = if step == SYNC { "sqlite" } else { "redb" };
        assert_eq!(health["storage"], storage, "{step}");
        assert!(health["migration"]["percent"].is_u64(), "{health}");
        assert_eq!(status(address)["last_purged"], Value::Null, "{step}");
        assert!(dir.join(MARKER).exists());
    }
    hold.release();
    until_switched(address);
    assert!(healthy(address).json().get("migration").is_none());
    assert_eq!(status(address)["migration"]["keys"], 1234);
    eventually("a purge", || status(address)["last_purged"].is_u64());
    assert_eq!(status(address)["integrity"]["log_meets_backup"], true);
    node.stop().with(0);
    assert_migrated(&dir);
    let found = read::sqlite_table(&dir.join(S), "state_machine_kv");
    assert!(rows.remove(OLD_KEY.as_bytes()).is_some());
    assert!(rows.iter().all(|(key, value)| found[key] == *value));
}

#[test(slow)]
fn a_watch_gets_each_change_once_although_the_catch_up_applies_it_again() {
    let dir = legacy().unpack();
    let (hold, _node, address) = changed(&dir);
    let mut events = Events::open(address, "key=step", "");
    let mut assert_next_change = |step: &str| {
        let index = put(address, "step", step);
        let changes = json!([{"key": "step", "value": step, "index": index}]);
        assert_eq!(events.next().unwrap()["changes"], changes);
    };
    for step in [COPY, VERIFY, PUBLISH, CATCH_UP, SYNC] {
        hold.run_to(step);
        assert_next_change(step);
    }
    hold.release();
    until_switched(address);
    assert_next_change("switched");
}

#[test(slow)]
fn the_progress_is_reported_and_work_on_the_whole_data_waits() {
    let dir = legacy().unpack();
    let (hold, mut node, address) = changed(&dir);
    hold.run_to(CATCH_UP);
    assert!(node.wait_for_notification("%: catch-up"));
    assert_eq!(status(address)["live_migration"]["phase"], "catch-up");
    let metrics = get(address, "/metrics").body;
    for line in [
        "aspen_migration_step{step=\"catch-up\"} 1",
        "aspen_migration_failed 0",
    ] {
        assert!(metrics.contains(line), "{metrics}");
    }
    assert!(
        ctl_at(address, "status")
            .out
            .contains("(node 1 is migrating 9")
    );
    let impatient = ctl(&format!("--endpoint={address} wait-migration --timeout=1"));
    assert!(
        impatient.code != 0 && impatient.out.is_empty(),
        "{impatient:?}"
    );
    let whole = [
        ("GET", "/admin/backup"),
        ("GET", "/admin/digest"),
        ("GET", "/admin/migration"),
        ("POST", "/admin/compact"),
        ("POST", "/admin/checkpoint"),
        ("POST", "/admin/snapshot"),
    ];
    for (method, path) in whole {
        let response = send_request(address, method, path, None);
        assert!(
            response.status == 503 && response.body.contains("wait-migration"),
            "{response:?}"
        );
    }
    hold.release();
    assert!(node.wait_for_notification("Ready: sqlite"));
    for (method, path) in &whole[1..] {
        until(
            || send_request(address, method, path, None),
            |it| it.status == 200,
        );
    }
    assert!(!node.stop().with(0).log.contains("ERROR"));
}

#[test]
fn a_killed_node_on_redb_migrates_live_and_remembers_its_idempotent_writes() {
    let (dir, hold) = (fixture::scratch(), Hold::at(COPY));
    let once = |address| {
        let (mut client, body) = (common::client::Client::new(address), json!({"value": "1"}));
        let mut fetch =
            || client.request_with("PUT", "/api/kv/once", "Idempotency-Key: k\r\n", Some(&body));
        until(|| fetch().unwrap(), |response| response.status == 200).json()
    };
    let mut node = launch(&dir, &hold)
        .env("ASPEN_STORAGE_BACKEND", "redb")
        .start();
    let address = node.ready();
    let first = once(address);
    assert_eq!(ctl_at(address, "wait-migration").code, 69);
    node.signal(Signal::SIGKILL);
    node.end().killed();
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    assert_eq!(once(address), first);
    hold.release();
    until_switched(address);
    assert_eq!(once(address), first);
}

/// A directory whose node was stopped before its copy.
fn stopped_midway() -> Scratch {
    let dir = legacy().unpack();
    let (hold, mut node, _) = changed(&dir);
    node.signal(Signal::SIGTERM);
    node.wait_for_notification("STOPPING=1");
    hold.release();
    node.end().with(0);
    dir
}

#[test]
fn online_means_live_and_a_reload_confirms_the_share() {
    let (dir, hold) = (legacy().unpack(), Hold::at(COPY));
    let (config, log) = (dir.join("config.toml"), dir.join("node.log"));
    let set_share = |percent| {
        std::fs::write(
            &config,
            format!("log.file = {log:?}\nmigration.share_percent = {percent}"),
        )
        .unwrap()
    };
    set_share(10);
    let mut node = launch(&dir, &hold)
        .config(&config)
        .env("ASPEN_MIGRATION__MODE", "online")
        .start();
    node.ready();
    set_share(90);
    node.signal(Signal::SIGHUP);
    eventually("a reload", || {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("a share of 90 %")
    });
}
