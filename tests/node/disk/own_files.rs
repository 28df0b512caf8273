//! A node that fills its volume by itself, and the size of its Raft log.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use common::client::{Client, put, send_request, until, value};
use common::disk::{Disk, is_root};
use common::fixture::scratch;
use common::node::{Node, get, node_on};
use common::seed::one_of;

const MIB: u64 = 1 << 20;

fn start(disk: &Disk, backend: &str) -> (Node, SocketAddr) {
    let launch = node_on(&disk.path().join("data"));
    let mut node = launch.env("ASPEN_STORAGE_BACKEND", backend).start();
    let address = node.ready();
    (node, address)
}

/// Keys in no order, so that a batch changes many pages.
fn key(n: u64) -> String {
    format!("{:08x}-{n}", n * 2_654_435_761 % (1 << 32))
}

/// Four clients write batches of `pairs` values of `bytes` until each is refused. Returns the
/// number of keys that were tried.
fn write_until_refused(address: SocketAddr, pairs: u64, bytes: usize) -> u64 {
    let (next, value) = (AtomicU64::new(0), "v".repeat(bytes));
    let write = || {
        let mut client = Client::new(address);
        loop {
            let first = next.fetch_add(pairs, Ordering::Relaxed);
            let set = (first..first + pairs).map(|n| json!({ "key": key(n), "value": value }));
            let batch = json!({ "set": set.collect::<Vec<_>>() });
            let response = client.request("POST", "/api/kv", Some(&batch)).unwrap();
            if response.status != 200 {
                return assert_eq!(response.error_code(), "disk_full", "{response:?}");
            }
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(write))));
    next.into_inner()
}

/// Regression: the Raft log and the write-ahead log used up the reserve. Stop and start ended with
/// 74, and a delete got 507 like a put.
fn a_full_node_reads_stops_starts_deletes_and_compacts(
    backend: &str,
    size: u64,
    (pairs, bytes): (u64, usize),
) {
    let disk = Disk::ext4(size);
    let capacity = disk.free();
    let (node, address) = start(&disk, backend);
    put(address, "first", "value");
    let keys = write_until_refused(address, pairs, bytes);
    let stored = keys * bytes as u64;
    assert!(stored > capacity / 8, "full after {stored} of {capacity}");
    assert!(disk.free() >= MIB, "{} bytes are free", disk.free());
    node.stop().with(0);

    let (node, address) = start(&disk, backend);
    assert_eq!(value(address, "first").as_deref(), Some("value"));
    let deleted: Vec<_> = (0..keys).filter(|n| n % 20 != 0).map(key).collect();
    for delete in deleted.chunks(1000) {
        let response = send_request(
            address,
            "POST",
            "/api/kv",
            Some(&json!({ "delete": delete })),
        );
        assert_eq!(response.status, 200, "{response:?}");
    }
    let before = disk.free();
    let compacted = send_request(address, "POST", "/admin/compact", None);
    assert_eq!(compacted.status, 200, "{compacted:?}");
    assert!(disk.free() > before + stored / 2, "{compacted:?}");
    until(|| get(address, "/health"), |health| health.status == 200);
    put(address, "last", "value");
    assert_eq!(value(address, &key(0)).map(|v| v.len()), Some(bytes));
    node.stop().with(0);
}

#[test(slow)]
fn deleting_and_compacting_is_a_way_out_of_a_volume_full_of_small_values() {
    if is_root("a volume that a node fills") {
        a_full_node_reads_stops_starts_deletes_and_compacts("sqlite", 64 * MIB, (50, 1000));
        a_full_node_reads_stops_starts_deletes_and_compacts("sqlite", 130 * MIB, (50, 1000));
        a_full_node_reads_stops_starts_deletes_and_compacts("redb", 64 * MIB, (50, 1000));
    }
}

#[test(slow)]
fn deleting_and_compacting_is_a_way_out_of_a_volume_full_of_large_values() {
    if is_root("a volume that a node fills") {
        for backend in one_of(["sqlite", "redb"]) {
            a_full_node_reads_stops_starts_deletes_and_compacts(backend, 96 * MIB, (1, 1_100_000));
        }
    }
}

/// A compaction needs room for all live data, which a large volume may never have again.
#[test(slow)]
fn without_room_to_compact_the_node_says_what_is_missing_and_reuses_the_deleted_space() {
    if !is_root("a volume that a node fills") {
        return;
    }
    let disk = Disk::ext4(128 * MIB);
    let (node, address) = start(&disk, "sqlite");
    let keys = write_until_refused(address, 10, 30_000);
    node.stop().with(0);
    // At the start, redb may cut free pages off the log's file, and the disk would have room again.
    std::fs::remove_file(disk.path().join("data/raft-log.redb")).unwrap();
    // Less than the reserve, and more than the reserve of a database that need not grow.
    disk.leave_free(10 * MIB);
    let (node, address) = start(&disk, "sqlite");
    for (method, path) in [("POST", "/admin/compact"), ("GET", "/admin/backup")] {
        let refused = send_request(address, method, path, None);
        assert_eq!(refused.error_code(), "disk_full", "{refused:?}");
        assert!(refused.body.contains("no room in"), "{refused:?}");
    }
    let body = json!({ "value": "v" });
    let write = || send_request(address, "PUT", "/api/kv/again", Some(&body));
    assert_eq!(write().status, 507, "{} bytes are free", disk.free());
    for n in 0..keys / 4 {
        let response = send_request(address, "DELETE", &format!("/api/kv/{}", key(n)), None);
        assert_eq!(response.status, 200, "{response:?}");
    }
    until(write, |response| response.status == 200);
    node.stop().with(0);
}

/// Regression: the log took 4 to 10 times its limit. It was measured only every two seconds, and
/// without the rounding of redb's pages to powers of two.
#[test(slow)]
fn the_raft_log_stays_near_its_limit_with_large_values() {
    for bytes in one_of([70_000, 1_100_000]) {
        let dir = scratch();
        let mut node = node_on(&dir).env("ASPEN_RAFT__LOG_KEEP", "16MiB").start();
        let address = node.ready();
        let value = "v".repeat(bytes);
        for _ in 0..64 * MIB / bytes as u64 {
            let index = put(address, "key", &value);
            // How far a purge lags behind the writes depends on the machine, so wait for it.
            let most = 24 * MIB / bytes.next_power_of_two() as u64;
            until(
                || get(address, "/status"),
                |status| index - status.json()["last_purged"].as_u64().unwrap_or(0) <= most,
            );
        }
        let taken = dir.join("raft-log.redb").metadata().unwrap().blocks() * 512;
        assert!(taken <= 2 * 16 * MIB, "{taken} bytes, values of {bytes}");
        node.stop().with(0);
    }
}
