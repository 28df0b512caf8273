//! Concurrent processes: a second node, the tool, a running legacy node, another program on the
//! port.

use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use common::client::healthy;
use common::fixture::{self, scratch};
use common::load::OnDrop;
use common::node::{Ended, Node, bare_node, get};
use common::paths::migrate_program;
use common::scenario::{Scenario, ScenarioCopy};
use common::{contents, convert, each, listing, read};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

#[cfg(debug_assertions)]
const SLOW: &str = "ASPEN_TEST_SLOW_MS_PER_STEP";

fn plain() -> Scenario {
    Scenario::new("legacy", "plain", "sqlite")
}

/// A start that ends before it is ready, with `code`.
fn refused(copy: &ScenarioCopy<'_>, code: i32) -> Ended {
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    node.end().with(code)
}

fn owner(node: &Node, program: &str) -> String {
    format!("in use by another process (pid {} {program})", node.pid())
}

#[test(slow)]
fn the_second_node_on_a_directory_ends_and_names_the_first() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut first = copy.launch().start();
    let address = first.ready();
    let second = refused(&copy, 75);
    assert!(
        second.log.contains(&owner(&first, "aspen-node")),
        "{second:?}"
    );
    assert!(
        second
            .notifications
            .last()
            .unwrap()
            .starts_with("STATUS=Failed: "),
        "{second:?}"
    );
    healthy(address);
    first.stop().with(0);
    assert_eq!(copy.outcome(), scenario.copy().complete());
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_second_node_is_refused_and_does_not_disturb_a_running_migration() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut first = copy.launch().env(SLOW, "50").start();
    copy.wait_until_rows_are_copied();
    let second = refused(&copy, 75);
    assert!(
        second.log.contains(&owner(&first, "aspen-node")),
        "{second:?}"
    );
    first.ready();
    first.stop().with(0);
    assert_eq!(copy.outcome(), scenario.copy().complete());
}

#[test(slow)]
fn if_many_nodes_start_on_one_directory_one_migrates_and_the_others_exit() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut nodes: Vec<_> = (0..6).map(|_| copy.launch().start()).collect();
    let ready: Vec<_> = nodes
        .iter_mut()
        .map(|node| node.wait_for_notification("READY=1"))
        .collect();
    assert_eq!(ready.iter().filter(|&&ready| ready).count(), 1, "{ready:?}");
    for (node, ready) in nodes.into_iter().zip(ready) {
        if ready {
            node.stop().with(0);
        } else {
            node.end().with(75);
        }
    }
    assert_eq!(copy.outcome(), scenario.copy().complete());
}

/// Runs the tool to its end. During `act`, it is paused with its copy made but not published.
#[cfg_attr(not(debug_assertions), allow(dead_code))] // its tests need slow copies
fn while_tool_runs(source: &Path, target: &Path, act: impl FnOnce(Pid)) {
    let mut tool = Command::new(migrate_program());
    tool.arg("--source").arg(source).arg("--target").arg(target);
    let sync = format!("fsync {}.aspen-tmp", target.file_name().unwrap().display());
    let tool = tool.env("ASPEN_TEST_PAUSE_AT", sync).stdout(Stdio::null());
    let mut tool = tool.spawn().unwrap();
    let pid = Pid::from_raw(tool.id().cast_signed());
    let paused = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
    assert_eq!(paused, Ok(WaitStatus::Stopped(pid, Signal::SIGSTOP)));
    let go_on = OnDrop(|| kill(pid, Signal::SIGCONT).unwrap());
    act(pid);
    drop(go_on);
    assert!(tool.wait().unwrap().success());
}

#[test(slow)]
fn the_tool_ends_while_a_node_runs_and_names_it() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut node = copy.launch().start();
    node.ready();
    // The node itself writes to its Raft log, even when idle.
    let other_files = || {
        let mut files = contents(&copy.data());
        files.remove("raft-log.redb").unwrap();
        files
    };
    let before = other_files();
    let (source, target) = (
        copy.data().join("state-machine.db"),
        copy.data().join("new.redb"),
    );
    let run = convert(&source, &target, &[]);
    assert_eq!(run.code, 75, "{run:?}");
    assert!(run.err.contains(&owner(&node, "aspen-node")), "{run:?}");
    assert_eq!(other_files(), before);
    node.stop().with(0);
    let run = convert(&source, &target, &[]);
    assert_eq!(run.code, 0, "{run:?}");
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_node_ends_while_the_tool_runs_and_names_it() {
    let scenario = plain();
    let copy = scenario.copy();
    let dir = copy.data();
    let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
    while_tool_runs(&source, &target, |pid| {
        let ended = refused(&copy, 75);
        let owner = format!("in use by another process (pid {pid} aspen-migrate)");
        assert!(ended.log.contains(&owner), "{ended:?}");
    });
    // The node finishes what the tool began.
    let outcome = copy.complete();
    assert_eq!(
        outcome.rows_sha256.as_ref(),
        Some(&scenario.state.rows_sha256)
    );
}

#[test]
#[cfg(debug_assertions)] // release builds have no slow copies
fn of_two_tools_with_one_target_one_succeeds_and_the_other_touches_nothing() {
    let legacy = fixture::one("legacy", "plain");
    let unpacked = legacy.unpack();
    // Outside a data directory, so that no directory lock applies.
    let dir = scratch();
    let (source, target) = (dir.join("legacy.redb"), dir.join("new.db"));
    std::fs::copy(unpacked.join(legacy.file()), &source).unwrap();
    while_tool_runs(&source, &target, |_| {
        for _ in 0..3 {
            let second = convert(&source, &target, &[]);
            assert_eq!(second.code, 75, "{second:?}");
            let expected_text = "in use by another process";
            assert!(second.err.contains(expected_text), "{second:?}");
        }
    });
    assert_eq!(listing(&dir), ["legacy.redb", "new.db"]);
    let rows = read::sqlite_table(&target, "state_machine_kv");
    assert_eq!(read::rows_sha256(&rows), legacy.state().rows_sha256);
}

#[test(slow)]
fn if_two_tools_start_at_the_same_time_exactly_one_creates_the_target() {
    let legacy = fixture::one("golden", "ordinary-sqlite-clean");
    let unpacked = legacy.unpack();
    let dir = scratch();
    let (source, target) = (dir.join("legacy.db"), dir.join("new.redb"));
    std::fs::copy(unpacked.join(legacy.file()), &source).unwrap();
    for _ in 0..10 {
        let codes = Mutex::new(Vec::new());
        each(
            &[(); 2],
            |()| "one of two".to_owned(),
            |()| {
                let run = convert(&source, &target, &["--full-verify"]);
                codes.lock().unwrap().push(run.code);
            },
        );
        let mut codes = codes.into_inner().unwrap();
        codes.sort_unstable();
        // Locked, or a little later: the target exists. Never two, never none.
        assert!(codes == [0, 73] || codes == [0, 75], "{codes:?}");
        let rows = read::redb_tables(&target).0;
        assert_eq!(read::rows_sha256(&rows), legacy.state().rows_sha256);
        assert_eq!(listing(&dir), ["legacy.db", "new.redb"]);
        std::fs::remove_file(&target).unwrap();
    }
}

/// Checks that a start fails and changes nothing while another process has the source open.
fn assert_source_in_use(copy: &ScenarioCopy<'_>) {
    let before = copy.file_hashes();
    let ended = refused(copy, 75);
    let path = copy.data().join("state-machine.redb");
    let message = format!("{} is in use by another process", path.display());
    assert!(ended.log.contains(&message), "{ended:?}");
    assert_eq!(copy.file_hashes(), before);
}

#[test(slow)]
fn a_start_is_refused_while_a_legacy_node_has_the_source_open() {
    for (name, backend) in [
        ("plain", "sqlite"),
        ("unclean", "sqlite"),
        ("plain", "redb"),
    ] {
        let scenario = Scenario::new("legacy", name, backend);
        let copy = scenario.copy();
        // Opens the file as a legacy node does, with the same redb release.
        let legacy = redb2::Database::open(copy.data().join("state-machine.redb")).unwrap();
        assert_source_in_use(&copy);
        let write = legacy.begin_write().unwrap();
        let table = redb2::TableDefinition::<&str, &str>::new("sm_kv");
        write
            .open_table(table)
            .unwrap()
            .insert("late", "but applied")
            .unwrap();
        write.commit().unwrap();
        drop(legacy);
        let mut node = copy.launch().start();
        let response = get(node.ready(), "/api/kv/late?consistency=stale");
        assert_eq!(response.json()["value"], "but applied");
        node.stop().with(0);
    }
}

#[test(slow)]
fn the_legacy_program_cannot_open_the_files_of_a_running_node() {
    let scenario = Scenario::new("legacy", "plain", "redb");
    let copy = scenario.copy();
    let mut node = copy.launch().start();
    node.ready();
    for name in ["state-machine.redb", "raft-log.redb"] {
        let legacy = redb2::Database::open(copy.data().join(name));
        assert!(
            matches!(legacy, Err(redb2::DatabaseError::DatabaseAlreadyOpen)),
            "{name}: {legacy:?}"
        );
    }
    node.stop().with(0);
}

#[test(slow)]
fn a_locked_source_is_not_retired_after_a_manual_migration() {
    let scenario = plain().after(|dir| {
        let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
        assert_eq!(convert(&source, &target, &[]).code, 0);
    });
    let copy = scenario.copy();
    let file = File::open(copy.data().join("state-machine.redb")).unwrap();
    fs2::FileExt::lock_exclusive(&file).unwrap();
    assert_source_in_use(&copy);
    drop(file);
    assert_eq!(copy.complete(), scenario.copy().complete());
}

/// If the address is not configured on this machine, the advice to free the port would be wrong.
#[test]
fn an_address_of_another_machine_is_reported_as_such() {
    let scenario = plain();
    let copy = scenario.copy();
    // This network is reserved for documentation (RFC 5737).
    let launch = bare_node().arguments(["--http-addr", "203.0.113.5:8080"]);
    let launch = launch
        .config(&copy.config())
        .env("ASPEN_DATA_DIR", copy.data())
        .env("ASPEN_HTTP__INSECURE", "true");
    let ended = launch.start().end().with(74);
    let expected_text = "cannot listen on 203.0.113.5:8080; give an address that this machine has";
    assert!(ended.log.contains(expected_text), "{ended:?}");
}

#[test]
fn a_node_whose_port_is_taken_names_it_and_changes_nothing() {
    let scenario = plain();
    let copy = scenario.copy();
    let before = copy.file_hashes();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let launch = bare_node().arguments(["--http-addr", &address]);
    let launch = launch
        .config(&copy.config())
        .env("ASPEN_DATA_DIR", copy.data());
    let ended = launch.start().end().with(74);
    let expected_text = format!(
        "cannot listen on {address}; stop the program that listens there, or take another port"
    );
    assert!(ended.log.contains(&expected_text), "{ended:?}");
    assert_eq!(copy.file_hashes(), before);
}
