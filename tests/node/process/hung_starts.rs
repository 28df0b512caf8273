//! A start that hangs aborts itself and names the step, whatever hangs: the disk, the event loop,
//! one thread, or the text log too. A start in which a thread panics also aborts.
//!
//! systemd's start timeout killed healthy migrations after `systemctl daemon-reload` had dropped
//! its extensions. So the unit sets no timeout: see `tests/systemd/unit.rs`.
#![cfg(debug_assertions)] // release builds wait for five minutes, whatever a test says

use std::fs::File;
use std::process::Command;

use common::client::eventually;
use common::disk::{Disk, is_root};
use common::fixture::scratch;
use common::node::{Ended, Launch, node_on, reserved_address};
use common::scenario::Scenario;
use nix::sys::ptrace;
use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;

const SLOW: &str = "ASPEN_TEST_SLOW_MS_PER_STEP";

/// Sets a hang limit that is much longer than any step takes on a busy machine.
fn with_hang_limit(launch: Launch) -> Launch {
    launch.env("ASPEN_TEST_START_LIMIT_MS", "8000")
}

/// Asserts that the last status for the service manager and the log both name the step.
#[track_caller]
fn assert_hung_at(step: &str, ended: &Ended) {
    let message = format!("no progress for 8 s and aborts at the step \"{step}\"");
    let last = ended.notifications.last().unwrap();
    assert!(
        last.starts_with("STATUS=Failed: ") && last.contains(&message),
        "{ended:?}"
    );
    assert!(ended.log.contains(&message), "{ended:?}");
}

#[test(slow)]
fn a_start_fails_if_reading_the_configuration_hangs() {
    let dir = scratch();
    let pipe = dir.join("config.toml");
    let made = Command::new("mkfifo").arg(&pipe).status();
    assert!(made.unwrap().success());
    let node = with_hang_limit(node_on(&dir.join("data")).config(&pipe)).start();
    // This open returns when the node opens the pipe. The node then blocks on reading it.
    let _config = File::options().write(true).open(&pipe).unwrap();
    assert_hung_at("configuration", &node.end().with(74));
}

#[test(slow)]
fn a_migration_that_hangs_ends_the_start_while_nobody_reads_the_log() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    let node = with_hang_limit(copy.launch().env(SLOW, "60000"));
    let node = node.env("RUST_LOG", "trace").with_unread_stderr().start();
    let ended = node.end_unread().with(74);
    let last = ended.notifications.last().unwrap();
    assert!(last.contains("at the step \"copy\""), "{ended:?}");
    // The next start begins again.
    assert_eq!(copy.complete(), scenario.copy().complete());
}

/// Waiting for a thread that has panicked would block forever, while `/livez` stays healthy.
#[test(slow)]
fn a_panic_on_any_thread_of_a_migration_fails_the_start_and_the_next_start_succeeds() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let expected = scenario.copy().complete();
    for operation in [
        // On a thread of its own.
        "copy state-machine.redb.backup.aspen-tmp",
        "create state-machine.db.aspen-tmp",
        "rename state-machine.db",
        "append migrations.jsonl",
    ] {
        let copy = scenario.copy();
        let node = copy.launch().env("ASPEN_TEST_PANIC_AT", operation);
        let ended = node.start().end();
        assert_eq!(ended.code(), Some(70), "{operation}: {ended:?}");
        let message = "please report this as a bug";
        assert!(ended.log.contains(message), "{operation}: {ended:?}");
        assert_eq!(copy.complete(), expected, "{operation}");
    }
}

#[test(slow)]
fn a_slow_migration_is_not_mistaken_for_a_hung_start() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    let address = reserved_address();
    // 61 steps: the whole migration takes longer than the hang limit.
    let launch = copy.launch_slowly(address, 200).probed(address);
    with_hang_limit(launch).start().ready_then_stop();
}

/// The main thread runs the event loop. If it hangs, the node answers nothing, and a timer on that
/// loop would hang too.
#[test(slow)]
fn a_start_fails_if_its_main_thread_hangs() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    let node = with_hang_limit(copy.launch().env(SLOW, "100")).start();
    copy.wait_until_rows_are_copied();
    // As SIGSTOP would, if it stopped one thread.
    ptrace::seize(node.pid(), ptrace::Options::empty()).unwrap();
    ptrace::interrupt(node.pid()).unwrap();
    waitpid(node.pid(), None).unwrap();
    assert_hung_at("publish", &node.end().with(74));
}

#[test(slow)]
fn a_disk_that_hangs_ends_the_start() {
    if !is_root("a start on a disk that hangs") {
        return;
    }
    let disk = Disk::ext4(64 << 20);
    let frozen = disk.freeze();
    let mut node = with_hang_limit(node_on(&disk.path().join("data"))).start();
    assert!(node.wait_for_notification("at the step \"lock\""));
    // The kernel keeps the process as long as it waits for the disk.
    drop(frozen);
    assert_hung_at("lock", &node.end().with(74));
}

/// Regression: the kernel gave the signal to the thread that waited for the disk.
#[test(slow)]
fn a_start_that_waits_for_a_hung_disk_obeys_a_signal_to_stop() {
    if !is_root("a start on a disk that hangs") {
        return;
    }
    let disk = Disk::ext4(64 << 20);
    let frozen = disk.freeze();
    let node = node_on(&disk.path().join("data")).start();
    let read = |thread: &std::path::Path, name| {
        std::fs::read_to_string(thread.join(name)).unwrap_or_default()
    };
    let process = std::path::PathBuf::from(format!("/proc/{}", node.pid()));
    let has_signal_thread = || {
        let mut threads = std::fs::read_dir(process.join("task")).unwrap().flatten();
        threads.any(|thread| read(&thread.path(), "comm") == "signals\n")
    };
    eventually("the start waits for the disk", || {
        has_signal_thread() && read(&process, "status").contains("D (disk sleep)")
    });
    node.signal(Signal::SIGTERM);
    // The kernel keeps the thread that waits for the disk; all others end.
    eventually("the process ends", || !has_signal_thread());
    drop(frozen);
    node.end().with(0);
}
