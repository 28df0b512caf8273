//! Tests of `sd_notify` messages, against a socket that stands for the service manager.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use super::*;
use std::process::Command;

/// The service manager's end.
struct Manager {
    dir: tempfile::TempDir,
    socket: UnixDatagram,
}

impl Manager {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self { dir, socket }
    }

    fn address(&self) -> std::path::PathBuf {
        self.dir.path().join("notify")
    }

    fn notify(&self) -> Notify {
        Notify::for_address(self.address().as_os_str(), None)
    }

    /// The messages that have arrived.
    fn received(&self) -> Vec<String> {
        let mut buffer = [0; 8192];
        std::iter::from_fn(|| {
            self.socket
                .recv(&mut buffer)
                .ok()
                .map(|n| buffer[..n].to_vec())
        })
        .map(|bytes| String::from_utf8(bytes).unwrap())
        .collect()
    }
}

#[test]
fn a_start_and_a_stop_are_sent_as_sd_notify_messages() {
    let manager = Manager::new();
    let notify = manager.notify();
    notify.status("Migrating: 42 %");
    notify.extend_timeout(Duration::from_secs(30));
    notify.ready("Serving");
    notify.stopping("Stopping");
    assert_eq!(
        manager.received(),
        [
            "STATUS=Migrating: 42 %\n",
            "EXTEND_TIMEOUT_USEC=30000000\n",
            "READY=1\nSTATUS=Serving\n",
            "STOPPING=1\nSTATUS=Stopping\n",
        ]
    );
}

#[test]
fn a_reload_is_announced_with_its_time_and_ends_with_ready() {
    let manager = Manager::new();
    let notify = manager.notify();
    notify.ready("Serving");
    notify.reloading("Reloading");
    notify.reloaded("Serving");
    let received = manager.received();
    let now = received[1]
        .strip_prefix("RELOADING=1\nMONOTONIC_USEC=")
        .and_then(|rest| rest.strip_suffix("\nSTATUS=Reloading\n"))
        .expect("both words and a status");
    assert!(now.parse::<u64>().is_ok(), "{now}");
    assert_eq!(received[2], "READY=1\nSTATUS=Serving\n");
}

#[test]
fn a_reload_during_the_start_does_not_declare_the_node_ready() {
    let manager = Manager::new();
    let notify = manager.notify();
    notify.reloading("Reloading");
    notify.reloaded("Serving");
    assert!(manager.received().is_empty());
}

#[test]
fn after_stopping_nothing_is_ready_and_no_timeout_is_extended() {
    let manager = Manager::new();
    let notify = manager.notify();
    notify.stopping("Stopping");
    notify.clone().extend_timeout(Duration::from_secs(30));
    notify.reloading("Reloading");
    notify.reloaded("Serving");
    notify.ready("Serving");
    notify.status("Checkpoint");
    assert_eq!(
        manager.received(),
        ["STOPPING=1\nSTATUS=Stopping\n", "STATUS=Checkpoint\n"]
    );
}

#[test]
fn the_reason_of_a_failure_stays_the_last_status() {
    let manager = Manager::new();
    let notify = manager.notify();
    let worker = notify.clone();
    notify.failed("The disk is full");
    std::thread::spawn(move || worker.status("Migrating: 43 %"))
        .join()
        .unwrap();
    notify.ready("Serving");
    notify.stopping("Stopping");
    assert_eq!(manager.received(), ["STATUS=The disk is full\n"]);
}

#[test]
fn a_status_cannot_inject_another_assignment() {
    let manager = Manager::new();
    manager.notify().status("a\nREADY=1\r\u{1b}[2J\u{85}\0b");
    assert_eq!(manager.received(), ["STATUS=a READY=1  [2J  b\n"]);
}

#[test]
fn a_status_of_any_length_arrives_cut_between_characters() {
    let manager = Manager::new();
    manager.notify().ready(&format!("a{}", "é".repeat(100_000)));
    let received = manager.received();
    let status = received[0].strip_prefix("READY=1\nSTATUS=").unwrap();
    assert_eq!(status, format!("a{}\n", "é".repeat((MAX_STATUS - 1) / 2)));
}

#[test]
fn an_extension_beyond_what_a_message_can_hold_is_the_longest_that_it_can() {
    let manager = Manager::new();
    manager.notify().extend_timeout(Duration::from_secs(86_400));
    assert_eq!(manager.received(), ["EXTEND_TIMEOUT_USEC=4294967295\n"]);
}

#[test]
fn an_abstract_socket_is_reached() {
    let name = format!("aspen-notify-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let socket = UnixDatagram::bind_addr(&address).unwrap();
    socket.set_nonblocking(true).unwrap();
    Notify::for_address(OsStr::new(&format!("@{name}")), None).ready("Serving");
    let mut buffer = [0; 64];
    let length = socket.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"READY=1\nSTATUS=Serving\n");
}

#[test]
fn the_watchdog_is_pinged_only_where_it_is_expected() {
    let manager = Manager::new();
    let interval = Duration::from_secs(60);
    let expected = Notify::for_address(manager.address().as_os_str(), Some(interval));
    assert_eq!(expected.watchdog(), Some(interval));
    expected.ping_watchdog();
    for none in [None, Some(Duration::ZERO)] {
        let unexpected = Notify::for_address(manager.address().as_os_str(), none);
        assert_eq!(unexpected.watchdog(), None);
        unexpected.ping_watchdog();
    }
    assert_eq!(manager.received(), ["WATCHDOG=1\n"]);
}

#[test]
fn addresses_that_cannot_be_used_are_the_same_as_none() {
    for address in [
        "",
        "notify",
        "vsock:2:1234",
        &format!("/{}", "x".repeat(200)),
    ] {
        assert!(
            Notify::for_address(OsStr::new(address), None).0.is_none(),
            "{address}"
        );
    }
}

#[test]
fn a_service_manager_that_went_away_is_no_error_and_can_come_back() {
    let manager = Manager::new();
    let notify = manager.notify();
    let path = manager.address();
    std::fs::remove_file(&path).unwrap();
    notify.status("Nobody hears");
    let socket = UnixDatagram::bind(&path).unwrap();
    let manager = Manager { socket, ..manager };
    manager.socket.set_nonblocking(true).unwrap();
    notify.status("Somebody hears");
    assert_eq!(manager.received(), ["STATUS=Somebody hears\n"]);
}

/// Regression: a service manager that did not read blocked every sender, even the event loop.
#[test]
fn a_service_manager_that_does_not_read_blocks_nobody_and_gets_the_last_message() {
    let manager = Manager::new();
    let notify = manager.notify();
    notify.ready("Serving");
    // More messages than the socket's queue holds on any system.
    for n in 0..20_000 {
        notify.status(&format!("At {n}"));
    }
    notify.reloading("Reloading");
    notify.reloaded("Reloaded");
    notify.stopping("Stopping");
    notify.status("The last");
    let mut received = manager.received();
    assert!(
        !received
            .iter()
            .any(|message| message.contains("STOPPING=1"))
    );
    notify.finish();
    received.extend(manager.received());
    assert_eq!(received[0], "READY=1\nSTATUS=Serving\n");
    let end = &received[received.len() - 4..];
    assert!(end[0].starts_with("RELOADING=1\n"), "{end:?}");
    assert_eq!(
        end[1..],
        [
            "READY=1\nSTATUS=Reloaded\n",
            "STOPPING=1\nSTATUS=Stopping\n",
            "STATUS=The last\n"
        ]
    );
}

/// Runs the test below as a service, in a child process, because all tests of a process share its environment.
fn service(manager: &Manager) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "os::systemd_notify::tests::the_environment_says_where_the_service_manager_is_and_what_it_expects"])
        .env("ASPEN_TEST_SERVICE", "1")
        .env("NOTIFY_SOCKET", manager.address())
        .env("WATCHDOG_USEC", "60000000")
        .env_remove("WATCHDOG_PID");
    command
}

#[test]
fn the_environment_says_where_the_service_manager_is_and_what_it_expects() {
    if std::env::var_os("ASPEN_TEST_SERVICE").is_some() {
        let notify = Notify::from_env();
        notify.ready(&format!("{:?}", notify.watchdog()));
        return;
    }
    let manager = Manager::new();
    let run = |command: &mut Command| assert!(command.output().unwrap().status.success());
    run(&mut service(&manager));
    run(service(&manager).env("WATCHDOG_PID", "1"));
    run(service(&manager).env_remove("WATCHDOG_USEC"));
    run(service(&manager).env("NOTIFY_SOCKET", ""));
    run(service(&manager).env_remove("NOTIFY_SOCKET"));
    assert_eq!(
        manager.received(),
        [
            "READY=1\nSTATUS=Some(60s)\n",
            "READY=1\nSTATUS=None\n",
            "READY=1\nSTATUS=None\n",
        ]
    );
}
