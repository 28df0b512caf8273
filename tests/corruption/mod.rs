//! Corruption of a state machine is found, and ends well.

mod accepted_rows;
mod at_the_start;
mod disk_errors;
#[cfg(debug_assertions)] // release builds cannot be held
mod during_the_check;
mod lost_wal;
mod members;
mod other_writers;
mod page_checksums;
mod repair_command;
mod repair_source;
mod salvage_command;
mod seeded;
mod single_node;
mod wrong_responses;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use common::client::{eventually, put, send_request};
use common::cluster::Cluster;
use common::node::get;
use common::{Run, ctl};
use serde_json::Value;

fn state_machine(cluster: &Cluster, id: u64) -> PathBuf {
    let [sqlite, redb] =
        ["state-machine.db", "state-machine.redb"].map(|it| cluster.data(id).join(it));
    if redb.exists() { redb } else { sqlite }
}

/// What a scrub finds; null for nothing.
fn scrub(address: SocketAddr) -> Value {
    send_request(address, "POST", "/admin/scrub", None).json()["damage"].clone()
}

fn integrity(address: SocketAddr) -> Value {
    get(address, "/status").json()["integrity"].clone()
}

/// A cluster whose nodes keep little of their logs. None of them runs yet.
fn with_short_logs(backends: &[&'static str]) -> Cluster {
    let mut cluster = Cluster::new(backends);
    let keep = ("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned());
    cluster.environment.push(keep);
    cluster
}

/// Writes until the node has purged its log beyond the present entry.
fn outgrow_log(address: SocketAddr) {
    let present = put(address, "large", "");
    eventually("a purge", || {
        put(address, "large", &"v".repeat(200_000));
        get(address, "/status").json()["last_purged"].as_u64() > Some(present)
    });
    put(address, "large", "");
}

fn repair(dir: &Path, options: &[&str]) -> Run {
    let command = ["repair", "--yes", "--data-dir", dir.to_str().unwrap()];
    ctl(&[&command, options].concat())
}

/// Runs the repair that `message` names.
fn follow(message: &str) {
    let (_, rest) = message
        .split_once("aspenctl repair --data-dir ")
        .expect(message);
    let dir = rest.split(['`', ' ']).next().unwrap();
    let repaired = ctl(&["repair", "--data-dir", dir, "--yes"]);
    assert_eq!(repaired.code, 0, "{repaired:?}");
}
