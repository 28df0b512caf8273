//! Faults of the client's own machine, which `host.c` simulates for `aspenctl lock`.

use std::process::{Command, Output};

use common::cluster::Cluster;
use common::fixture::scratch;
use common::paths::{ctl_program, repository};

use super::client_of;

/// Runs `job` under a lock, on a node that is known by a host name.
fn run_with_lock(cluster: &Cluster, job: &str) -> Output {
    let dir = scratch();
    let library = dir.join("host.so");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(repository().join("tests/cluster/rust_client/host.c"))
        .status();
    assert!(compiled.unwrap().success());
    let endpoint = format!("http://localhost:{}", cluster.address(1).port());
    Command::new(ctl_program())
        .args(["--endpoint", &endpoint, "lock", "--ttl=3600", "lock"])
        .args(["--", "sh", "-c", job])
        .env("LD_PRELOAD", library)
        .env("NODE_HOST", cluster.address(1).ip().to_string())
        .current_dir(&*dir)
        .output()
        .unwrap()
}

#[test(slow)]
fn a_holder_still_reaches_its_node_while_dns_fails() {
    let cluster = Cluster::all(&["sqlite"]);
    // The job outlasts the second for which a lookup is used without another one.
    let output = run_with_lock(&cluster, "touch dns-fails; sleep 1.1");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(client_of(&cluster).get("lock").unwrap(), None);
}

#[test(slow)]
fn a_lock_is_lost_if_its_machine_was_suspended_for_longer_than_the_ttl() {
    let cluster = Cluster::all(&["sqlite"]);
    let output = run_with_lock(&cluster, "touch was-suspended; sleep 60");
    assert_eq!(output.status.code(), Some(75), "{output:?}");
}
