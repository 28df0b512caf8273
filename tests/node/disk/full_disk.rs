//! A node on a disk that becomes full while it serves: writes are refused
//! before they enter the log, reads go on, health says so, nothing that was
//! acknowledged is lost, and when there is space again the same process goes on.
//!
//! Needs root, to mount file systems that may be filled.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use common::client::{put, send_request, until, value};
use common::disk::{Disk, is_root};
use common::has;
use common::load::{Writer, under_load, writers};
use common::node::{Node, Response, get, node_on};
use common::seed::one_of;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
/// Enough for a node and some seconds of writes.
const DISK: u64 = 160 * MIB;
/// Less than the reserve of such a disk, and enough for deletes.
const NEARLY_FULL: u64 = 6 * MIB;
const BACKENDS: [&str; 3] = ["sqlite", "redb", "memory"];

fn data(disk: &Disk) -> PathBuf {
    disk.path().join("data")
}

fn start(disk: &Disk, backend: &str) -> (Node, SocketAddr) {
    let mut node = launch(disk, backend);
    let address = node.ready();
    node.probe(address);
    (node, address)
}

fn launch(disk: &Disk, backend: &str) -> Node {
    node_on(&data(disk))
        .env("ASPEN_STORAGE_BACKEND", backend)
        .start()
}

/// Every way to set `key`.
fn every_write(key: &str) -> [(&'static str, String, Option<Value>); 4] {
    let path = format!("/api/kv/{key}");
    let batch = json!({ "set": [{ "key": key, "value": "batch" }], "delete": [] });
    [
        ("PUT", path.clone(), Some(json!({ "value": "put" }))),
        ("POST", path.clone(), Some(json!({ "value": "post" }))),
        (
            "POST",
            path.clone(),
            Some(json!({ "value": "cas", "expect": null })),
        ),
        ("POST", "/api/kv".into(), Some(batch)),
    ]
}

fn last_log_index(address: SocketAddr) -> Value {
    get(address, "/status").json()["last_log_index"].clone()
}

fn is_healthy(response: &Response) -> bool {
    response.status == 200
}

/// Asserts that the health response reports a full disk.
fn assert_degraded(health: &Response, backend: &str) {
    assert_eq!(health.status, 503, "{health:?}");
    let report = health.json();
    assert_eq!(report["status"], "degraded", "{report}");
    assert_eq!(report["storage"], backend);
    assert_eq!(report["checks"]["disk"]["status"], "degraded", "{report}");
    let message = report["checks"]["disk"]["message"].as_str().unwrap();
    assert!(message.contains("df -h"), "{message}");
}

#[test(slow)]
fn on_a_nearly_full_disk_a_node_serves_reads_and_refuses_writes_until_there_is_space() {
    if !is_root("serving on a nearly full disk") {
        return;
    }
    for disk in [Disk::ext4(DISK), Disk::tmpfs(DISK)] {
        for backend in one_of(BACKENDS) {
            serves_while_nearly_full(&disk, backend);
            std::fs::remove_dir_all(data(&disk)).unwrap();
        }
    }
}

fn serves_while_nearly_full(disk: &Disk, backend: &str) {
    let (node, address) = start(disk, backend);
    put(address, "before", "a value");
    put(address, "unneeded", "a value");
    disk.leave_free(NEARLY_FULL);
    let write = || send_request(address, "PUT", "/api/kv/k", Some(&json!({ "value": "v" })));
    // The result of the last disk check is cached briefly.
    until(write, |response| response.status == 507);
    let (last, old_value) = (last_log_index(address), value(address, "k"));
    for (method, target, body) in every_write("k") {
        let refused = send_request(address, method, &target, body.as_ref());
        assert_eq!(refused.status, 507, "{method} {target}: {refused:?}");
        assert_eq!(refused.error_code(), "disk_full");
        assert!(refused.body.contains("df -h"), "{refused:?}");
    }
    // A refused write never entered the log.
    assert_eq!(last_log_index(address), last);
    assert_eq!(value(address, "k"), old_value);
    for target in [
        "/api/kv/before",
        "/api/kv/before?consistency=stale",
        "/api/kv?prefix=before",
    ] {
        let read = get(address, target);
        assert_eq!(read.status, 200, "{read:?}");
        assert!(read.body.contains("a value"), "{read:?}");
    }
    assert_degraded(&get(address, "/health"), backend);
    assert!(get(address, "/status").json()["disk_full"].is_string());
    assert_eq!(get(address, "/livez").status, 200);
    assert_eq!(
        send_request(address, "DELETE", "/api/kv/unneeded", None).status,
        200
    );

    disk.free_up();
    until(|| get(address, "/health"), is_healthy);
    let index = put(address, "after", "a value");
    assert_eq!(Some(index), last.as_u64().map(|last| last + 2));
    node.stop().with(0);
    let (node, address) = start(disk, backend);
    assert_eq!(value(address, "k"), old_value);
    for key in ["before", "after"] {
        assert_eq!(value(address, key).as_deref(), Some("a value"));
    }
    node.stop().with(0);
}

/// Fills the disk to the last byte under load, and returns when the node has noticed.
fn fill_up(disk: &Disk, address: SocketAddr) {
    // Wait until there is data to read and the files are growing.
    std::thread::sleep(Duration::from_millis(300));
    disk.fill();
    until(|| get(address, "/health"), |health| health.status == 503);
    // Also fill the space that was freed meanwhile.
    disk.fill();
}

fn check(writers: &mut [Writer], address: SocketAddr) {
    for writer in writers {
        writer.check(address);
    }
}

#[test(slow)]
fn a_node_whose_disk_suddenly_fills_up_loses_nothing_and_recovers_without_a_restart() {
    if !is_root("a disk that fills up under load") {
        return;
    }
    for disk in [Disk::ext4(DISK), Disk::tmpfs(DISK)] {
        for backend in one_of(BACKENDS) {
            let (node, address) = start(&disk, backend);
            put(address, "before", "a value");
            let mut writers = writers(6, 20_000);
            under_load(&mut writers, address, || {
                fill_up(&disk, address);
                let body = json!({ "value": "v" });
                let write = || send_request(address, "PUT", "/api/kv/k", Some(&body));
                let refused = until(write, |response| response.status != 200);
                assert_eq!((refused.status, &*refused.error_code()), (507, "disk_full"));
                for _ in 0..20 {
                    let read = get(address, "/api/kv/before?consistency=stale");
                    assert_eq!(read.status, 200, "{read:?}");
                    std::thread::sleep(Duration::from_millis(20));
                }
                disk.free_up();
                until(|| get(address, "/health"), is_healthy);
                // Writes are accepted again, from all writers.
                put(address, "after", "a value");
                std::thread::sleep(Duration::from_millis(200));
            });
            for writer in &mut writers {
                writer.write_once_more(address);
            }
            check(&mut writers, address);
            node.stop().with(0);
            let (node, address) = start(&disk, backend);
            check(&mut writers, address);
            assert_eq!(value(address, "before").as_deref(), Some("a value"));
            node.stop().with(0);
            std::fs::remove_dir_all(data(&disk)).unwrap();
        }
    }
}

/// A start does not wait for space.
fn assert_serves_or_fails(disk: &Disk, backend: &str) {
    let mut node = launch(disk, backend);
    if node.wait_for_notification("READY=1") {
        node.stop();
        return;
    }
    let ended = node.end().with(74);
    let last = ended.notifications.last().unwrap();
    assert!(last.starts_with("STATUS=Failed: "), "{last}");
}

/// Regression: the start hung if SQLite could extend its mapped file, but not fill it. A small ext4
/// has four blocks in a page, and SQLite allocates only the last one.
#[test(slow)]
fn a_start_that_has_only_a_few_blocks_does_not_wait_for_more() {
    if !is_root("a start with a few blocks") {
        return;
    }
    let disk = Disk::ext4(DISK);
    let (node, address) = start(&disk, "sqlite");
    put(address, "before", "a value");
    node.stop().with(0);
    for kib in (4..=48).step_by(4) {
        disk.leave_free(kib << 10);
        assert_serves_or_fails(&disk, "sqlite");
    }
    disk.free_up();
    let (node, address) = start(&disk, "sqlite");
    assert_eq!(value(address, "before").as_deref(), Some("a value"));
    node.stop().with(0);
}

/// How a node on a full disk ends.
enum End {
    Killed,
    Stopped,
}

/// Ends a node on a full disk under load, tries a start there, and makes room.
fn ends_while_full(disk: &Disk, backend: &str, end: &End) {
    let (node, address) = start(disk, backend);
    let mut writers = writers(6, 20_000);
    under_load(&mut writers, address, || {
        fill_up(disk, address);
        match end {
            End::Killed => {
                node.signal(Signal::SIGKILL);
                node.end().killed();
            }
            End::Stopped => {
                let ended = node.stop();
                // If the node still had data to write, it exits with an I/O error.
                assert!([Some(0), Some(74)].contains(&ended.code()), "{ended:?}");
                assert!(!ended.log.contains("panicked at"), "{ended:?}");
            }
        }
    });
    assert_serves_or_fails(disk, backend);
    disk.free_up();
    let (node, address) = start(disk, backend);
    check(&mut writers, address);
    writers
        .iter_mut()
        .for_each(|writer| writer.write_once_more(address));
    check(&mut writers, address);
    node.stop().with(0);
    std::fs::remove_dir_all(data(disk)).unwrap();
}

#[test(slow)]
fn a_node_that_is_killed_on_a_full_disk_loses_no_acknowledged_write() {
    if !is_root("kills on a full disk") {
        return;
    }
    for disk in [Disk::ext4(DISK), Disk::tmpfs(DISK)] {
        for backend in one_of(BACKENDS) {
            ends_while_full(&disk, backend, &End::Killed);
        }
    }
}

#[test(slow)]
fn a_node_that_is_stopped_on_a_full_disk_loses_no_acknowledged_write() {
    if !is_root("stops on a full disk") {
        return;
    }
    for disk in [Disk::ext4(DISK), Disk::tmpfs(DISK)] {
        for backend in one_of(BACKENDS) {
            ends_while_full(&disk, backend, &End::Stopped);
        }
    }
}

/// Writes large values until a write is refused with 507. Returns the error message.
fn write_until_refused(address: SocketAddr) -> String {
    let body = json!({ "value": "v".repeat(200_000) });
    let writes = std::cell::Cell::new(0);
    let write = || {
        writes.set(writes.get() + 1);
        let key = format!("/api/kv/large-{}", writes.get());
        send_request(address, "PUT", &key, Some(&body))
    };
    let refused = until(write, |response| response.status == 507);
    assert_eq!(refused.error_code(), "disk_full");
    let message = &refused.json()["error"]["message"];
    message.as_str().unwrap().to_owned()
}

/// Regression: SQLite reports an exceeded quota as an I/O error, and on btrfs any access to its
/// shared-memory index may need space. The node exited, or was killed by SIGBUS.
#[test(slow)]
fn an_exhausted_quota_is_treated_as_a_full_disk_and_the_node_recovers_without_a_restart() {
    if !is_root("a quota that is used up") || !has(&["mkfs.btrfs"]) {
        return;
    }
    let disk = Disk::btrfs(6 * DISK);
    let (node, address) = start(&disk, "sqlite");
    put(address, "before", "a value");
    disk.quota().set("48M");
    let message = write_until_refused(address);
    assert!(message.contains("quota"), "{message}");
    assert_degraded_by(&get(address, "/health"), "quota");
    for _ in 0..20 {
        let read = get(address, "/api/kv/before?consistency=stale");
        assert_eq!(read.status, 200, "{read:?}");
    }
    disk.quota().set("none");
    until(|| get(address, "/health"), is_healthy);
    put(address, "after", "a value");
    assert_eq!(value(address, "large-1").map(|v| v.len()), Some(200_000));
    node.stop().with(0);
}

/// Regression: SIGXFSZ killed the node.
#[test(slow)]
fn a_file_size_limit_is_treated_as_a_full_disk_and_the_error_names_the_limit() {
    let dir = common::fixture::scratch();
    let limited = ["bash", "-c", "ulimit -f 4096; exec \"$0\" \"$@\""];
    let mut node = node_on(&dir.join("data")).wrapped_in(&limited).start();
    let address = node.ready();
    put(address, "before", "a value");
    let message = write_until_refused(address);
    assert!(message.contains("LimitFSIZE="), "{message}");
    assert_degraded_by(&get(address, "/health"), "LimitFSIZE=");
    let read = get(address, "/api/kv/before?consistency=stale");
    assert_eq!(read.status, 200, "{read:?}");
}

fn assert_degraded_by(health: &Response, part: &str) {
    let report = health.json();
    assert_eq!(report["status"], "degraded", "{report}");
    let message = report["checks"]["disk"]["message"].as_str().unwrap();
    assert!(message.contains(part), "{message}");
}

/// Some FUSE file systems report zero blocks, but accept writes.
#[test]
fn a_file_system_that_does_not_know_its_size_is_not_full() {
    if !is_root("a file system without a size") {
        return;
    }
    let disk = Disk::tmpfs(0);
    assert_eq!(disk.free(), 0);
    let (node, address) = start(&disk, "sqlite");
    put(address, "key", "a value");
    until(|| get(address, "/health"), is_healthy);
    node.stop().with(0);
}
