//! The life cycle of a node's process: its messages to the service manager and to its log, signals,
//! and defaults.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use common::client::healthy;
use common::fixture::scratch;
use common::node::{bare_node, get, node_on, until_listening};
use common::paths::node_program;
use common::scenario::Scenario;
use common::{finished, listing};
use nix::sys::signal::Signal;

#[cfg(debug_assertions)]
const SLOW: &str = "ASPEN_TEST_SLOW_MS_PER_STEP";

fn plain() -> Scenario {
    Scenario::new("legacy", "plain", "sqlite")
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_start_that_migrates_reports_its_progress_in_order() {
    let scenario = plain();
    let copy = scenario.copy();
    // The migration takes several progress intervals.
    let mut node = copy.launch().env(SLOW, "80").start();
    node.ready();
    let notifications = node.stop().with(0).notifications;
    assert_eq!(notifications[0], "STATUS=Starting\n");
    let ready = notifications
        .iter()
        .position(|message| message.contains("READY=1"))
        .unwrap();
    let (before, after) = notifications.split_at(ready);
    assert!(
        after[0].starts_with("READY=1\nSTATUS=Ready: sqlite on http://127.0.0.1:"),
        "{notifications:#?}"
    );
    // The data names three voters. Whether the node says so before the signal comes is a race.
    let is_waiting = |message: &&String| message.starts_with("STATUS=Waiting for ");
    let later = Vec::from_iter(after[1..].iter().skip_while(is_waiting));
    assert_eq!(later, ["STOPPING=1\nSTATUS=Stopping\n"]);

    let is_extension = |message: &&String| message.starts_with("EXTEND_TIMEOUT_USEC=");
    for (n, message) in before.iter().enumerate().skip(1) {
        if is_extension(&message) {
            assert!(
                before[n - 1].starts_with("STATUS=Migrating"),
                "no progress: {notifications:#?}"
            );
        } else {
            assert!(
                message.starts_with("STATUS=Migrating"),
                "{notifications:#?}"
            );
        }
    }
    assert!(
        before.iter().filter(is_extension).count() >= 3,
        "{notifications:#?}"
    );
    let copying = before
        .iter()
        .filter(|message| message.contains(" %: copy, "));
    let rates = copying.filter(|message| message.contains(" of 1234 keys, "));
    assert!(rates.count() >= 2, "{notifications:#?}");
    let percents = before.iter().filter_map(|message| {
        let text = message.strip_prefix("STATUS=Migrating ")?;
        text.split_once(" %")?.0.parse::<u8>().ok()
    });
    let percents: Vec<_> = percents.collect();
    assert!(
        percents.is_sorted() && percents.last() > Some(&80),
        "{percents:?}"
    );
}

#[test(slow)]
fn a_start_with_nothing_to_migrate_asks_for_no_more_time() {
    let scenario = plain();
    let copy = scenario.copy();
    copy.complete();
    let notifications = copy.launch().start().ready_then_stop().notifications;
    assert_eq!(notifications[0], "STATUS=Starting\n");
    assert!(
        !notifications.concat().contains("EXTEND_TIMEOUT"),
        "{notifications:?}"
    );
}

#[test]
fn a_failed_start_leaves_its_reason_as_the_last_status() {
    let scenario = plain();
    let copy = scenario.copy();
    std::fs::write(copy.data().join("state-machine.redb"), "nonsense").unwrap();
    let ended = copy.launch().start().end().with(65);
    let last = ended.notifications.last().unwrap();
    for text in [&ended.log, last] {
        assert!(
            text.contains("neither a redb nor a SQLite database"),
            "{ended:?}"
        );
    }
    assert!(
        last.starts_with("STATUS=Failed: ") && last.contains("state-machine.redb"),
        "{last}"
    );
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_migration_that_hangs_does_not_ask_for_more_time() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut node = copy.launch().env(SLOW, "60000").start();
    copy.wait_until_rows_are_copied();
    // Drain the messages that were already sent.
    while node
        .next_notification_within(Duration::from_secs(3))
        .is_some()
    {}
    // Three progress intervals.
    assert_eq!(node.next_notification_within(Duration::from_secs(3)), None);
}

#[test]
fn notifications_also_reach_an_abstract_socket() {
    let scenario = plain();
    let copy = scenario.copy();
    let name = format!("aspen-test-{}", std::process::id());
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let launch = copy.launch().without_notify();
    let node = launch.env("NOTIFY_SOCKET", format!("@{name}")).start();
    let timeout = Some(Duration::from_secs(60));
    socket.set_read_timeout(timeout).unwrap();
    let mut buffer = [0; 8192];
    while !buffer.starts_with(b"READY=1\n") {
        socket.recv(&mut buffer).unwrap();
    }
    node.stop().with(0);
}

#[test]
fn a_node_notifies_the_watchdog_only_after_it_is_ready_and_only_if_configured() {
    let dir = scratch();
    let mut node = node_on(&dir).env("WATCHDOG_USEC", "200000").start();
    node.ready();
    for _ in 0..3 {
        assert_eq!(node.next_notification().unwrap(), "WATCHDOG=1\n");
    }
    let notifications = node.stop().with(0).notifications;
    let ready = notifications
        .iter()
        .position(|message| message.contains("READY=1"))
        .unwrap();
    assert!(
        !notifications[..ready]
            .iter()
            .any(|message| message == "WATCHDOG=1\n"),
        "{notifications:?}"
    );

    let mut node = node_on(&dir).start();
    node.ready();
    assert_eq!(
        node.next_notification_within(Duration::from_millis(500)),
        None
    );
}

#[test(slow)]
fn sigterm_and_sigint_stop_a_node_cleanly_despite_open_connections() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let scenario = plain();
        let copy = scenario.copy();
        let mut node = copy.launch().start();
        let address = node.ready();
        // Three connections: idle after a response, in the middle of a request, and silent.
        let mut kept = TcpStream::connect(address).unwrap();
        kept.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        assert_ne!(kept.read(&mut [0; 4096]).unwrap(), 0);
        let mut stalled = TcpStream::connect(address).unwrap();
        if signal == Signal::SIGTERM {
            // The node waits for such a request, but only briefly.
            stalled
                .write_all(b"GET /health HTTP/1.1\r\nHost: loc")
                .unwrap();
        }
        let _silent = TcpStream::connect(address).unwrap();
        assert_eq!(get(address, "/livez").status, 200);
        node.signal(signal);
        let ended = node.end().with(0);
        assert!(
            ended.log.contains(&format!("Stopping on {signal}")),
            "{ended:?}"
        );
        assert!(ended.log.contains("Stopped in "), "{ended:?}");
        assert_eq!(copy.outcome(), scenario.copy().complete());
    }
}

/// Regression: the node kept accepting writes into its deleted files, and lost them when it
/// stopped.
#[test]
fn a_node_whose_data_directory_is_removed_says_so_and_stops() {
    let dir = scratch();
    let data = dir.join("data");
    let mut node = node_on(&data).start();
    node.ready();
    std::fs::remove_dir_all(&data).unwrap();
    let ended = node.end().with(66);
    assert!(ended.log.contains("is gone"), "{ended:?}");
    assert_eq!(listing(&dir), [] as [&str; 0]);
}

/// Writes and syncs on such a file still succeed, but the data is lost when the process ends.
#[test(slow)]
fn a_node_whose_data_file_is_moved_away_or_replaced_says_so_and_stops() {
    let removals: [fn(&Path); 2] = [
        |file| std::fs::rename(file, file.with_extension("old")).unwrap(),
        |file| {
            let copy = file.with_extension("copy");
            std::fs::copy(file, &copy).unwrap();
            std::fs::rename(copy, file).unwrap();
        },
    ];
    for (backend, name) in [
        ("sqlite", "state-machine.db"),
        ("sqlite", "state-machine.db-wal"),
        ("sqlite", "raft-log.redb"),
        ("redb", "state-machine.redb"),
    ] {
        for remove in removals {
            let dir = scratch();
            let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend);
            let mut node = launch.start();
            node.ready();
            remove(&dir.join(name));
            let ended = node.end().with(66);
            let expected = format!("{name} is gone, or another file is in its place");
            assert!(ended.log.contains(&expected), "{ended:?}");
        }
    }
}

#[test]
fn a_node_runs_and_stops_without_a_service_manager() {
    let dir = scratch();
    let address = common::node::reserved_address();
    let launch = bare_node().arguments(["--data-dir".as_ref(), dir.as_os_str()]);
    let launch = launch.env("ASPEN_HTTP_ADDR", address.to_string());
    let node = launch.without_notify().start();
    until_listening(address);
    assert_eq!(get(address, "/livez").status, 200);
    let ended = node.stop().with(0);
    assert_eq!(ended.notifications, [] as [&str; 0]);
}

/// Waits until the file contains `words`. The log is written asynchronously.
fn until_logged(log: &Path, words: &str) {
    let text = || std::fs::read_to_string(log).unwrap_or_default();
    let since = std::time::Instant::now();
    while !text().contains(words) {
        let is_late = since.elapsed() > Duration::from_secs(60);
        assert!(!is_late, "no {words:?} in {}", text());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A configuration with a log file in `dir`, and further lines.
fn config(dir: &Path, level: &str, rest: &str) -> std::path::PathBuf {
    let file = dir.join("config.toml");
    let log = dir.join("node.log");
    let text = format!("[log]\nfilter = \"{level}\"\nfile = {log:?}\n\n{rest}");
    std::fs::write(&file, text).unwrap();
    file
}

#[test]
fn sighup_reloads_the_filter_and_the_log_file_and_names_what_needs_a_restart() {
    let dir = scratch();
    let (file, log) = (config(&dir, "info", ""), dir.join("node.log"));
    let mut node = node_on(&dir.join("data")).config(&file).start();
    let address = node.ready();
    std::fs::rename(&log, dir.join("node.log.1")).unwrap();
    config(&dir, "debug", "[cluster.sqlite]\npool_size = 3\n");
    node.signal(Signal::SIGHUP);
    assert!(
        node.next_notification()
            .unwrap()
            .starts_with("RELOADING=1\nMONOTONIC_USEC=")
    );
    let ready = format!("READY=1\nSTATUS=Ready: sqlite on http://{address}\n");
    assert_eq!(node.next_notification().unwrap(), ready);
    until_logged(&log, "log filter \"debug\", log file, secrets");
    until_logged(&log, "a restart is needed for [cluster]");
    let mut names = listing(&dir);
    names.retain(|name| !name.starts_with("cluster-id-"));
    assert_eq!(names, ["config.toml", "data", "node.log", "node.log.1"]);

    // An invalid configuration changes nothing, and the status shows the error until it is fixed.
    std::fs::write(&file, "[log]\nfilter = 7\n").unwrap();
    node.signal(Signal::SIGHUP);
    assert!(node.wait_for_notification("RELOADING=1"));
    let status = node.next_notification().unwrap();
    assert!(
        status.starts_with(&format!("{}; not reloaded: ", ready.trim())),
        "{status}"
    );
    assert!(status.contains("config.toml line 2"), "{status}");
    config(&dir, "info", "");
    node.signal(Signal::SIGHUP);
    assert!(node.wait_for_notification("RELOADING=1"));
    assert_eq!(node.next_notification().unwrap(), ready);
    until_logged(&log, "Not reloaded, the running configuration stays");
    healthy(address);
    node.stop().with(0);
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("Stopping on SIGTERM"), "{text}");
}

/// Regression: a log rotation during a migration did not signal the node. The node kept writing to
/// the rotated file, until that file was compressed.
#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn a_log_file_that_was_rotated_during_a_migration_is_reopened_when_the_node_is_ready() {
    let scenario = plain();
    let copy = scenario.copy();
    let log = copy.root.join("node.log");
    let launch = copy.launch().env("ASPEN_LOG__FILE", &log).env(SLOW, "50");
    let mut node = launch.start();
    copy.while_rows_are_copied(&node, || {
        std::fs::rename(&log, copy.root.join("node.log.1")).unwrap();
    });
    node.ready();
    node.stop().with(0);
    let text = std::fs::read_to_string(&log).unwrap();
    assert!(text.contains("Stopping on SIGTERM"), "{text}");
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn sighup_during_a_migration_neither_ends_it_nor_declares_the_node_ready() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut node = copy.launch().env(SLOW, "50").start();
    copy.while_rows_are_copied(&node, || node.signal(Signal::SIGHUP));
    node.ready();
    let ended = node.stop().with(0);
    assert!(ended.log.contains("Reloaded: "), "{ended:?}");
    assert!(!ended.log.contains(", log file"), "none is set: {ended:?}");
    assert!(
        !ended
            .notifications
            .iter()
            .any(|message| message.contains("RELOADING")),
        "{ended:?}"
    );
    assert_eq!(copy.outcome(), scenario.copy().complete());
}

#[test]
fn the_guides_lines_are_in_the_log_file_as_written() {
    let scenario = plain();
    let copy = scenario.copy();
    let log = copy.root.join("node.log");
    copy.launch()
        .env("ASPEN_LOG__FILE", &log)
        .start()
        .ready_then_stop();
    let text = std::fs::read_to_string(&log).unwrap();
    for line in [
        "INFO aspen::raft: Storage backend initialized: sqlite",
        "INFO aspen::raft: State machine loaded: last_applied=1235",
    ] {
        assert!(
            text.lines().any(|written| written.ends_with(line)),
            "{text}"
        );
    }
}

#[test]
fn rust_log_and_the_configuration_say_how_much_is_logged() {
    let dir = scratch();
    let log = |name: &str, value: &str| {
        let launch = node_on(&dir).env(name, value);
        launch.start().ready_then_stop().log
    };
    assert_eq!(log("RUST_LOG", "error"), "");
    assert_eq!(log("ASPEN_LOG__FILTER", "error"), "");
    let text = log("RUST_LOG", "error,aspen::raft=info");
    assert!(
        text.lines().all(|line| line.contains(" INFO aspen::raft"))
            && text.contains("Storage backend initialized"),
        "{text}"
    );
}

#[test]
fn a_node_without_configuration_keeps_its_data_in_the_working_directory() {
    let dir = scratch();
    let check = Command::new(node_program())
        .arg("--check-config")
        .env_clear()
        .current_dir(&*dir)
        .output();
    let check = finished(&check.unwrap());
    assert_eq!(check.code, 0, "{check:?}");
    assert!(
        check.out.contains("\"127.0.0.1:8080\" # default"),
        "{check:?}"
    );
    assert_eq!(listing(&dir), [] as [&str; 0]);

    // Only the port is set, because the default port may be in use.
    let launch = bare_node()
        .arguments(["--http-addr", "127.0.0.1:0"])
        .cwd(&dir);
    let mut node = launch.start();
    let response = healthy(node.ready());
    assert_eq!(
        response.body,
        r#"{"status":"healthy","storage":"sqlite","last_applied":2}"#
    );
    node.stop().with(0);
    assert_eq!(listing(&dir), ["data"]);
    assert_eq!(
        listing(&dir.join("data/node-1")),
        ["aspen.lock", "raft-log.redb", "state-machine.db"]
    );
}

#[test]
fn under_systemd_the_data_is_in_the_state_directory() {
    let dir = scratch();
    let state = dir.join("aspen");
    std::fs::create_dir(&state).unwrap();
    let launch = bare_node()
        .arguments(["--http-addr", "127.0.0.1:0"])
        .cwd(&dir);
    launch
        .env("STATE_DIRECTORY", &state)
        .start()
        .ready_then_stop();
    assert_eq!(
        listing(&state),
        ["aspen.lock", "raft-log.redb", "state-machine.db"]
    );
    assert_eq!(listing(&dir), ["aspen"]);
}

#[test]
fn a_bad_configuration_is_reported_on_standard_error_and_to_the_service_manager() {
    let dir = scratch();
    let file = dir.join("config.toml");
    std::fs::write(&file, "# mine\n[cluster]\nstorage_backend = \"sqllite\"\n").unwrap();
    let ended = node_on(&dir.join("data"))
        .config(&file)
        .start()
        .end()
        .with(78);
    let expected = format!("{} line 3", file.display());
    let status = ended.notifications.last().unwrap();
    for text in [&ended.log, status] {
        assert!(text.contains(&expected), "{ended:?}");
        assert!(
            text.contains("cluster.storage_backend") && text.contains("did you mean \"sqlite\"?"),
            "{ended:?}"
        );
    }
    assert!(status.starts_with("STATUS=Failed: "), "{ended:?}");
    assert!(!dir.join("data").exists());

    let mut check = Command::new(node_program());
    check
        .arg("--check-config")
        .arg("--config")
        .arg(&file)
        .env_clear();
    let check = finished(&check.output().unwrap());
    assert_eq!(check.code, 78, "{check:?}");
    assert!(check.err.contains(&expected), "{check:?}");
    let usage = Command::new(node_program())
        .arg("--no-such-flag")
        .output()
        .unwrap();
    assert_eq!(finished(&usage).code, 64);
}

/// A feature of the allocator does this, and no code of the node.
#[test]
fn a_node_uses_no_transparent_huge_pages() {
    let scenario = plain();
    let copy = scenario.copy();
    let mut node = copy.launch().start();
    node.ready();
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
