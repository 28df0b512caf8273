//! A blocked log output never blocks the node. If the output is read later, even the last lines
//! arrive.
//!
//! Regression: lines were written synchronously. A node blocked on its next line if its standard
//! error was not read, or if its log file was on a hung disk. For the journal, see
//! `tests/systemd/unit.rs`.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use common::client::{healthy, put};
use common::disk::{Disk, is_root};
use common::fixture::scratch;
use common::node::{Node, bare_node, get, node_on, reserved_address, until_listening};
use nix::sys::signal::Signal;

/// Enough reloads to fill the buffer of any log output here.
const MANY: usize = 100;

/// Makes a node log many lines, and asserts that it keeps answering.
fn reload_many_times(node: &mut Node, address: SocketAddr) {
    for n in 0..MANY {
        node.signal(Signal::SIGHUP);
        assert!(node.wait_for_notification("RELOADING=1") && node.wait_for_notification("READY=1"));
        put(address, &format!("key-{n}"), "value");
    }
    healthy(address);
    for path in ["/livez", "/status", "/metrics"] {
        assert_eq!(get(address, path).status, 200, "{path}");
    }
}

#[test(slow)]
fn a_node_whose_log_nobody_reads_serves_reloads_and_stops() {
    let dir = scratch();
    let mut node = node_on(&dir).with_unread_stderr().start();
    let address = node.ready();
    reload_many_times(&mut node, address);
    node.signal(Signal::SIGTERM);
    let ended = node.end_unread().with(0);
    // The node dropped the lines that did not fit into the pipe.
    assert!(!ended.log.contains("Stopped in"), "{ended:?}");
}

#[test(slow)]
fn a_log_that_is_read_late_is_complete_to_the_last_line() {
    let dir = scratch();
    let mut node = node_on(&dir).with_unread_stderr().start();
    let address = node.ready();
    reload_many_times(&mut node, address);
    // From here on the log is read.
    let ended = node.stop().with(0);
    assert_eq!(ended.log.matches("Reloaded: ").count(), MANY, "{ended:?}");
    assert!(ended.log.contains("Stopped in"), "{ended:?}");
}

#[test]
fn a_failed_start_exits_and_notifies_the_service_manager_even_if_nobody_reads_its_log() {
    let dir = scratch();
    std::fs::write(dir.join("state-machine.db"), "nonsense".repeat(1000)).unwrap();
    // At trace level the pipe is full before the start fails.
    let launch = node_on(&dir).env("RUST_LOG", "trace").with_unread_stderr();
    let ended = launch.start().end_unread();
    assert_ne!(ended.code(), Some(0), "{ended:?}");
    let last = ended.notifications.last().unwrap();
    assert!(last.starts_with("STATUS=Failed: "), "{ended:?}");
}

#[test(slow)]
fn a_log_file_on_a_disk_that_hangs_keeps_no_node_waiting() {
    if !is_root("a log file on a disk that hangs") {
        return;
    }
    let (dir, disk) = (scratch(), Disk::ext4(32 << 20));
    let log = disk.path().join("node.log");
    let mut node = node_on(&dir).env("ASPEN_LOG__FILE", &log).start();
    let address = node.ready();
    let frozen = disk.freeze();
    // Each reload waits one second for the file.
    for _ in 0..3 {
        node.signal(Signal::SIGHUP);
        assert!(node.wait_for_notification("RELOADING=1"));
        put(address, "key", "value");
        assert_eq!(get(address, "/livez").status, 200);
        assert!(node.wait_for_notification("READY=1"));
    }
    drop(frozen);
    let ended = node.stop().with(0);
    assert!(ended.log.contains("its disk hangs"), "{ended:?}");
    let file = std::fs::read_to_string(&log).unwrap();
    assert!(
        file.contains("its disk hangs") && file.contains("Stopped in"),
        "{file}"
    );
}

#[test]
fn a_node_starts_serves_and_stops_while_the_notification_socket_is_full() {
    let dir = scratch();
    let socket = dir.join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    let filler = UnixDatagram::unbound().unwrap();
    filler.set_nonblocking(true).unwrap();
    while filler.send_to(b"STATUS=Another's", &socket).is_ok() {}
    let address = reserved_address();
    let launch = bare_node().env("ASPEN_DATA_DIR", dir.join("data"));
    let launch = launch
        .env("ASPEN_HTTP_ADDR", address.to_string())
        .without_notify();
    let launch = launch.env("NOTIFY_SOCKET", &socket);
    let node = launch.env("WATCHDOG_USEC", "100000").start();
    until_listening(address);
    healthy(address);
    put(address, "key", "value");
    // The service manager reads again, and must still get `READY=1`.
    manager
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let mut buffer = [0; 8192];
    let mut hear = || {
        let length = manager.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    };
    while !hear().starts_with("READY=1\n") {}
    node.stop().with(0);
}
