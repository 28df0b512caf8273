//! A disk that fails reads, or changes what the kernel has cached.

use std::os::unix::fs::FileExt as _;

use common::client::{
    eventually, flush, healthy, put, send_request, until, value, wait_until_ready,
};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill};
use common::disk::{FaultyDisk, inject_fault, is_root};
use common::node::{get, node_on};
use common::seed::one_of;
use common::{ctl_at, has};
use serde_json::json;

use super::{integrity, scrub, state_machine};

/// The block size of a small ext4.
const BLOCK: usize = 1024;

/// A single node that has to read its file for the next write.
fn with_cold_cache(backend: &'static str) -> Cluster {
    let mut cluster = Cluster::all(&[backend]);
    fill(cluster.address(1));
    (0..70).for_each(|_| _ = put(cluster.address(1), "zz", ""));
    cluster.stop(1);
    wait_until_ready(cluster.start(1));
    if backend == "sqlite" {
        flush(cluster.address(1));
    }
    cluster
}

fn fail_reads(cluster: &Cluster, threads: &[&str], how: &str) -> FaultyDisk {
    let file = state_machine(cluster, 1);
    inject_fault(cluster.pid(1), threads, "pread64", how, Some(&file))
}

#[test(slow)]
fn a_write_outlasts_a_read_that_fails_once() {
    if !is_root("a failing disk") || !has(&["strace"]) {
        return;
    }
    for backend in one_of(["sqlite", "redb"]) {
        let cluster = with_cold_cache(backend);
        let address = cluster.address(1);
        // The first read of SQLite's file is the node's own look at its header.
        let (thread, nth) = if backend == "sqlite" {
            ("flush", 2)
        } else {
            ("apply", 1)
        };
        let _faulty = fail_reads(&cluster, &[thread], &format!("error=EIO:when={nth}"));
        let written = send_request(
            address,
            "PUT",
            "/api/kv/a100",
            Some(&json!({"value": "new"})),
        );
        assert_eq!(written.status, 200, "{backend}: {written:?}");
        eventually(backend, || {
            integrity(address)["history"]["disk_errors"] == 1
        });
        healthy(address);
    }
}

#[test(slow)]
fn a_node_goes_on_by_itself_once_its_disk_reads_again() {
    if !is_root("a failing disk") || !has(&["strace"]) {
        return;
    }
    for backend in one_of(["sqlite", "redb"]) {
        let cluster = with_cold_cache(backend);
        let address = cluster.address(1);
        let faulty = fail_reads(&cluster, &[], "error=EIO");
        let written = send_request(
            address,
            "PUT",
            "/api/kv/a100",
            Some(&json!({"value": "new"})),
        );
        // SQLite is read only in the flush.
        let wanted = if backend == "sqlite" { 200 } else { 504 };
        assert_eq!(written.status, wanted, "{backend}: {written:?}");
        until(
            || get(address, "/health"),
            |health| health.body.contains("aspenctl repair"),
        );
        drop(faulty);
        healthy(address);
        put(address, "later", "served");
        assert_eq!(value(address, "a100").as_deref(), Some("new"));
        assert_eq!(integrity(address)["history"]["repairs"], 1);
    }
}

#[test(slow)]
fn a_scrub_finds_a_change_below_the_page_cache() {
    if !is_root("a disk of its own") {
        return;
    }
    let disk = common::disk::Disk::ext4(256 << 20);
    let device = disk.image.as_ref().unwrap();
    for backend in one_of(["sqlite", "redb"]) {
        let data = disk.path().join(backend);
        let mut node = node_on(&data).env("ASPEN_STORAGE_BACKEND", backend).start();
        let address = node.ready();
        fill(address);
        ctl_at(address, &["checkpoint"]);
        assert!(scrub(address).is_null());

        let file = if backend == "redb" {
            "state-machine.redb"
        } else {
            "state-machine.db"
        };
        let cached = std::fs::read(data.join(file)).unwrap();
        let has_value = |page: &&[u8]| page.windows(RIGHT.len()).any(|it| it == RIGHT.as_bytes());
        let pages: Vec<_> = cached.chunks(BLOCK).filter(has_value).collect();
        nix::unistd::syncfs(std::fs::File::open(&data).unwrap()).unwrap();
        let mut block = [0; BLOCK];
        for at in (0..256 << 20).step_by(block.len()) {
            device.read_exact_at(&mut block, at).unwrap();
            if pages.contains(&&block[..]) {
                let place = block
                    .windows(RIGHT.len())
                    .position(|it| it == RIGHT.as_bytes());
                device
                    .write_all_at(b"X", at + place.unwrap() as u64)
                    .unwrap();
            }
        }
        assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
        assert!(scrub(address).is_string(), "{backend}");
    }
}
