//! A restart of a single node refuses no connection, and nothing else keeps its port open.

use common::rig::cluster::Cluster;
use common::rig::node::{HEALTH, Node, SERVES};
use common::rig::{Machine, Network};

/// Succeeds if the port refuses connections.
const REFUSES: &str = "curl -sm 1 -w '%{exitcode}' http://127.0.0.1:8080/livez | grep -qx 7";
/// Prints the addresses that listen on 8080 and the next ports, in hexadecimal.
const LISTENING: &str = r#"awk '$4 == "0A" && $2 ~ /:1F9/ {print $2}' /proc/net/tcp"#;
/// Makes a start wait for as long as /run/hold exists.
const HOLD: &str = "ExecStartPre=+/usr/bin/sh -c 'while test -e /run/hold; do sleep 0.1; done'";

fn running() -> Option<Node> {
    let node = Node::legacy()?;
    node.ok("systemctl start aspen-node");
    Some(node)
}

/// Whether the port listens while there is no process, in the middle of a restart.
fn listens_in_a_restart(machine: &Machine, settings: &str) -> bool {
    let drop_in = "/run/systemd/system/aspen-node.service.d/hold.conf";
    machine.write(drop_in, format!("[Service]\n{HOLD}\n{settings}"));
    machine.ok("systemctl daemon-reload; touch /run/hold; systemctl restart --no-block aspen-node");
    machine.wait_until("test $(systemctl show -P SubState aspen-node) = start-pre");
    let listening = machine.ok(LISTENING);
    machine.ok("rm /run/hold; systemctl start aspen-node");
    !listening.is_empty()
}

#[test]
fn no_connection_is_refused_in_a_row_of_restarts_of_which_the_first_migrates() {
    let Some(node) = running() else { return };
    node.configure_sqlite();
    let restarts = std::env::var_os("ASPEN_TEST_EXHAUSTIVE").map_or(5, |_| 100);
    node.assert_no_refusal_during(&format!(
        "for _ in $(seq {restarts}); do
           systemctl reset-failed aspen-node; systemctl restart aspen-node; served
         done"
    ));
    assert!(node.ok(HEALTH).contains("sqlite"));
}

#[test]
fn a_start_that_takes_long_answers_those_who_wait_with_its_progress() {
    let Some(node) = running() else { return };
    node.configure_sqlite();
    node.drop_in("Environment=ASPEN_TEST_SLOW_MS_PER_STEP=5000");
    node.ok("systemctl restart --no-block aspen-node");
    node.wait_until("curl -sm 60 http://127.0.0.1:8080/health | grep -q migrating");
    assert_eq!(node.property("SubState"), "start");
}

#[test]
fn a_node_that_is_stopped_or_fails_to_start_refuses_connections() {
    let Some(node) = running() else { return };
    node.ok("systemctl restart aspen-node; systemctl stop aspen-node");
    node.wait_until(REFUSES);
    node.ok("systemctl start aspen-node");
    // systemd goes on trying after this failure, and would keep its store meanwhile.
    node.drop_in("RestartPreventExitStatus=\nRestartSec=1h\nEnvironment=ASPEN_NODE_ID=none");
    assert!(!node.run("systemctl restart aspen-node").status.success());
    node.wait_until(REFUSES);
}

#[test]
fn a_restart_takes_a_changed_address() {
    let Some(node) = running() else { return };
    for (address, listed) in [
        ("0.0.0.0:8080", "00000000:1F90"),
        ("127.0.0.1:8080", "0100007F:1F90"),
        ("127.0.0.1:8081", "0100007F:1F91"),
    ] {
        node.drop_in(&format!(
            "Environment=ASPEN_HTTP__INSECURE=true ASPEN_HTTP_ADDR={address}"
        ));
        node.ok("systemctl restart aspen-node");
        assert_eq!(node.ok(LISTENING), listed);
    }
    node.ok(&HEALTH.replace("8080", "8081"));
}

/// The old socket would keep the old filter.
#[test]
fn a_restart_after_a_change_of_the_ip_filter_makes_a_new_socket() {
    let Some(node) = running() else { return };
    let filter = "IPAddressDeny=any\nIPAddressAllow=localhost 10.1.0.0/16 10.7.0.0/16";
    assert!(!listens_in_a_restart(&node, filter));
    assert!(listens_in_a_restart(&node, filter));
    node.ok(SERVES);
}

#[test]
fn a_check_before_the_start_takes_the_stored_socket_for_its_own() {
    let Some(node) = running() else { return };
    let checks = "ExecStartPre=aspen-node --check-config\nExecStartPre=aspen-node --dry-run";
    assert!(listens_in_a_restart(&node, checks));
    node.ok(SERVES);
}

/// As in a downgrade: the earlier release binds the port itself.
#[test]
fn a_unit_that_has_lost_its_store_finds_the_port_free() {
    let Some(node) = running() else { return };
    assert!(listens_in_a_restart(&node, ""));
    assert!(!listens_in_a_restart(&node, "FileDescriptorStoreMax=0"));
    node.ok(SERVES);
}

#[test]
fn a_member_of_a_cluster_refuses_connections_so_that_clients_go_to_another() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        cluster.systemctl("start", 1);
        assert!(!listens_in_a_restart(&cluster[1], ""));
    });
}
