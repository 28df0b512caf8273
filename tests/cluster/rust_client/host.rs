//! Faults of the client's own machine, which `host.c` simulates for `aspenctl lock`.

use std::process::{Command, Output};

use common::client::value;
use common::cluster::Cluster;
use common::fixture::scratch;
use common::paths::{ctl_program, repository};

use super::client_of;

/// Runs `job` under a lock. The last of the `nodes` is known by a host name.
fn run_with_lock(cluster: &Cluster, nodes: &[u64], job: &str) -> Output {
    let dir = scratch();
    let library = dir.join("host.so");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(repository().join("tests/cluster/rust_client/host.c"))
        .status();
    assert!(compiled.unwrap().success());
    let (&last, others) = nodes.split_last().unwrap();
    let named = cluster.address(last);
    let url = |&id: &u64| format!("http://{}", cluster.address(id));
    let mut endpoints: Vec<_> = others.iter().map(url).collect();
    endpoints.push(format!("http://localhost:{}", named.port()));
    Command::new(ctl_program())
        .args(["lock", "--ttl=3600", "lock"])
        .args(["--", "sh", "-c", job])
        .env("ASPENCTL_ENDPOINTS", endpoints.join(","))
        .env("LD_PRELOAD", library)
        .env("NODE_HOST", named.ip().to_string())
        .current_dir(&*dir)
        .output()
        .unwrap()
}

#[test(slow)]
fn a_holder_still_reaches_its_node_while_dns_fails() {
    let cluster = Cluster::all(&["sqlite"]);
    // The job outlasts the second for which a lookup is used without another one.
    let output = run_with_lock(&cluster, &[1], "touch dns-fails; sleep 1.1");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(client_of(&cluster).get("lock").unwrap(), None);
}

#[test(slow)]
fn a_holder_reaches_a_spare_node_while_dns_fails() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    let leader = cluster.leader();
    let in_use = cluster.others(leader)[0];
    let job = format!("touch dns-fails; kill -KILL {}", cluster.pid(in_use));
    let output = run_with_lock(&cluster, &[in_use, leader], &job);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(value(cluster.address(leader), "lock"), None);
}

#[test(slow)]
fn a_lock_is_lost_if_its_machine_was_suspended_for_longer_than_the_ttl() {
    let cluster = Cluster::all(&["sqlite"]);
    let output = run_with_lock(&cluster, &[1], "touch was-suspended; sleep 60");
    assert_eq!(output.status.code(), Some(75), "{output:?}");
}
