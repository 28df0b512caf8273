//! Seeded faults end well if the operator does what the node prints: every confirmed write is there,
//! the members agree, and all start again. Meanwhile no read returns what a confirmed write replaced.

use std::net::SocketAddr;
use std::path::Path;

use common::client::{healthy, put, request_with_retry, value};
use common::cluster::Cluster;
use common::ctl_at;
use common::load::times;
use common::node::{Node, get};
use common::seed::rng;
use common::seed::sample;
use rand::RngExt as _;
use serde_json::json;

use super::{follow, outgrow_log, scrub, state_machine, with_short_logs};

const PAGE: usize = 4096;
const KEYS: usize = 300;
const FAULTS: [&str; 4] = ["bit", "sector", "page", "end"];

fn key(n: usize) -> String {
    format!("key{n:03}")
}

/// Writes every key, with a value that names the `round`.
fn write_all(address: SocketAddr, round: &str) {
    for part in 0..3 {
        let pair = |n| json!({"key": key(n), "value": format!("{round:.<100}")});
        let body = json!({"set": Vec::from_iter((part..KEYS).step_by(3).map(pair))});
        assert_eq!(
            request_with_retry(address, "POST", "/api/kv", Some(&body)).status,
            200
        );
    }
}

fn inject(file: &Path, fault: &str) {
    let mut bytes = std::fs::read(file).unwrap();
    let mut used: Vec<_> = (0..bytes.len()).step_by(PAGE).collect();
    used.retain(|at| bytes[*at..][..PAGE].iter().any(|byte| *byte != 0));
    let page = used[rng().random_range(0..used.len())];
    let mut at = page + rng().random_range(0..PAGE);
    if fault == "bit" && rng().random_bool(0.5) {
        // Few bytes, but each start reads them: the header, the schema and the metadata.
        let first = Vec::from_iter((0..5 * PAGE).filter(|at| bytes[*at] != 0));
        at = first[rng().random_range(0..first.len())];
    }
    println!("{fault} at {at} of {}", file.display());
    match fault {
        "bit" => bytes[at] ^= 1 << rng().random_range(0..8),
        "sector" => bytes[at / 512 * 512..][..512].fill(0),
        "page" => bytes[page..][..PAGE].fill(0),
        _ => bytes.truncate(at),
    }
    std::fs::write(file, bytes).unwrap();
}

/// On redb, a corrupt row may have any value, but no row has its former one.
fn assert_no_outdated_read(address: SocketAddr) {
    for n in (0..KEYS).step_by(7) {
        let response = get(address, &format!("/api/kv/{}", key(n)));
        assert!(!response.body.contains("former"), "{response:?}");
    }
}

/// Starts node 1, and does what it says until it is intact.
fn recover(cluster: &Cluster, is_alone: bool) -> Node {
    let launch = || cluster.launch(1, &cluster.members()).start();
    let address = cluster
        .peer_address(1)
        .replace(":7000", ":8080")
        .parse()
        .unwrap();
    let mut node = launch();
    if !node.wait_for_notification("READY=1") {
        follow(&node.end().with(65).log);
        node = launch();
        node.ready();
    }
    assert_no_outdated_read(address);
    if scrub(address).is_string() && is_alone {
        let advice = get(address, "/health").body;
        node.stop().with(0);
        follow(&advice);
        node = launch();
        node.ready();
    }
    healthy(address);
    node
}

fn ends_well(backend: &'static str, members: usize) {
    let mut cluster = with_short_logs(&vec![backend; members]).started();
    let address = cluster.address(1);
    let rounds = FAULTS.iter().cycle().take(4 * times(2, 40) as usize);
    let mut has_whole_log = true;
    for (round, fault) in sample(2, rounds.enumerate()) {
        // The first rounds have a whole log, and the others a backup that meets it.
        if round >= 4 && has_whole_log {
            outgrow_log(address);
            has_whole_log = false;
        }
        let present = format!("round {round}");
        write_all(address, "former");
        if !has_whole_log {
            let to = cluster.data(1).display().to_string();
            assert_eq!(ctl_at(address, &["backup", &to, "--keep", "1"]).code, 0);
        }
        ctl_at(address, &["checkpoint"]);
        write_all(address, &present);
        let last = put(address, "last", &present);
        assert_eq!(value(address, "last").as_ref(), Some(&present));
        let file = state_machine(&cluster, 1);
        if rng().random_bool(0.5) {
            cluster.stop(1);
        } else {
            // A power cut takes the commits of SQLite that no checkpoint has synced.
            cluster.kill(1);
            let _ = std::fs::remove_file(file.with_extension("db-wal"));
        }
        inject(&file, fault);

        let node = recover(&cluster, members == 1);
        node.stop().with(0);
        cluster
            .ids()
            .into_iter()
            .for_each(|id| drop(cluster.stop(id)));
        (1..=members as u64).for_each(|id| _ = cluster.start(id));
        assert!(put(address, "last", "") > last);
        let listed = request_with_retry(address, "GET", "/api/kv?prefix=key&limit=1000", None);
        assert_eq!(listed.body.matches(&format!("{present}.")).count(), KEYS);
        assert_eq!(ctl_at(address, &["digest"]).code, 0);
        assert!(scrub(address).is_null());
    }
}

#[test(slow)]
fn on_a_single_node_with_sqlite() {
    ends_well("sqlite", 1);
}

#[test(slow)]
fn on_a_single_node_with_redb() {
    ends_well("redb", 1);
}

#[test(slow)]
fn on_a_member_with_sqlite() {
    ends_well("sqlite", 3);
}

#[test(slow)]
fn on_a_member_with_redb() {
    ends_well("redb", 3);
}
