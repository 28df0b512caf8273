//! `aspenctl health` is about the local node alone.

use std::net::SocketAddr;

use common::client::eventually;
use common::cluster::Cluster;
use common::{ctl_command, finished};

/// The exit code for the node at `local`, while the variable for other commands names `other`.
fn health(local: SocketAddr, other: SocketAddr) -> i32 {
    let mut command = ctl_command(&["health"]);
    // The command reads the node's settings, and the variables of a test run are none.
    command.env_clear();
    command.env("ASPEN_HTTP_ADDR", local.to_string());
    command.env("ASPENCTL_ENDPOINTS", other.to_string());
    finished(&command.output().unwrap()).code
}

#[test(slow)]
fn the_exit_code_says_whether_the_local_node_is_ready() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let [first, third] = [1, 3].map(|id| cluster.address(id));
    cluster.stop(3);
    eventually("a node is ready beside a stopped member", || {
        health(first, third) == 0
    });
    assert_eq!(health(common::node::reserved_address(), first), 1);
    cluster.stop(2);
    eventually("a node without a quorum is not ready", || {
        health(first, third) == 1
    });
}

#[test]
fn a_wrong_configuration_means_not_ready() {
    let mut command = ctl_command(&["health", "--json"]);
    let ran = finished(
        &command
            .env("ASPEN_HTTP_ADDR", "no address")
            .output()
            .unwrap(),
    );
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.out.contains(r#""ready":false"#), "{ran:?}");
}
