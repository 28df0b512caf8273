//! Runs the manual's quick starts verbatim, as root, in a clone in which the packages were built.

use crate::packages::artifacts::{self, Kind};
use crate::packages::host::Host;
use common::client::{send_request, until};
use common::manual::block;
use common::rig::cluster::{IDS, api};
use common::rig::{Machine, Network};
use std::net::Ipv4Addr;

const README: &str = include_str!("../../README.md");
const CLUSTER: &str = include_str!("../../docs/get-started/cluster.md");
const MEMBERS: &str = include_str!("../../docs/operate/members.md");

/// Puts the Debian package where it lies in the clone.
pub(super) fn put_package(machine: &Machine) {
    let package = artifacts::package(Kind::Deb).unwrap();
    let name = package.file_name().unwrap().to_str().unwrap();
    let content = std::fs::read(&package).unwrap();
    machine.write(&format!("/root/aspen/target/packages/{name}"), content);
}

/// Runs commands in the clone and returns their output. The last one must succeed.
fn run_in_clone(machine: &Machine, commands: &str) -> String {
    machine.write("/root/typed", commands);
    machine.ok("cd /root/aspen; bash /root/typed")
}

#[test]
fn a_new_node_is_installed_and_takes_keys() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    put_package(&host);
    let output = run_in_clone(&host, block(README, "aspenctl put greeting"));
    // The node's own first entries may come before or after the put.
    let (_index, shown) = block(README, "written at index")
        .trim()
        .split_once('\n')
        .unwrap();
    assert!(output.ends_with(shown), "{output}");
    host.ok("if runuser -u nobody -- cat /etc/aspen/config.toml; then false; fi");
    host.ok("runuser -u nobody -- aspenctl get greeting");
    // A start from a shell must not create an empty node in place of this one.
    host.ok("cd /tmp; if aspen-node; then false; else test $? = 78; fi; test ! -e data");
}

/// Lets root on the first of these machines log in on all, as the manual demands.
pub(super) fn let_root_log_in(machines: &[Machine]) {
    let key = machines[0].ok("mkdir -p -m 700 /root/.ssh
         ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub");
    for (machine, id) in machines.iter().zip(1..) {
        machine.write("/root/.ssh/authorized_keys", &key);
        let host =
            machine.ok("chmod 700 /root/.ssh; cut -d' ' -f1,2 /etc/ssh/ssh_host_ed25519_key.pub");
        machines[0].ok(&format!(
            "echo '{} {host}' >>/root/.ssh/known_hosts",
            api(id).ip()
        ));
    }
}

#[test]
fn three_machines_become_a_cluster_are_restarted_and_one_is_replaced() {
    if artifacts::package(Kind::Deb).is_none() {
        return;
    }
    Network::run(|network| {
        let machines = [1, 2, 3].map(|id| {
            let machine = network.boot(&format!("node-{id}"), Ipv4Addr::new(10, 0, 0, id), &[]);
            put_package(&machine);
            machine
        });
        let_root_log_in(&machines);
        let (install, _) = block(README, "aspenctl put greeting")
            .split_once('\n')
            .unwrap();
        for machine in &machines {
            run_in_clone(machine, install);
        }
        run_in_clone(&machines[0], block(CLUSTER, "openssl rand"));
        run_in_clone(&machines[0], block(CLUSTER, "scp -p"));
        for (machine, id) in machines.iter().zip(IDS) {
            // The id and the listeners differ between the machines.
            let config = block(CLUSTER, "[cluster.initial_members]")
                .replace("id = 1 ", &format!("id = {id} "))
                .replace("listen = \"10.0.0.1:", &format!("listen = \"10.0.0.{id}:"));
            machine.write("/etc/aspen/config.toml", config);
        }
        let start = block(CLUSTER, "systemctl enable");
        for at in [2, 0, 1] {
            run_in_clone(&machines[at], start);
        }
        for id in IDS {
            let may_restart = || send_request(api(id), "GET", "/readyz?restart", None);
            until(may_restart, |response| response.status == 200);
        }
        let output = run_in_clone(&machines[0], block(MEMBERS, "aspenctl rolling-restart"));
        assert!(output.ends_with("All nodes are restarted"), "{output}");
        let order =
            "aspenctl rolling-restart --dry-run --restart 'reboot {host}' | grep -o 'reboot .*'";
        let order = machines[1].ok(order);
        assert!(order.ends_with("reboot 10.0.0.2"), "{order}");
        // The file of a cluster that was set up by hand serves, too.
        run_in_clone(
            &machines[0],
            "aspenctl cluster-file /root/made.toml; scp /root/made.toml 10.0.0.3:",
        );
        run_in_clone(
            &machines[2],
            "systemctl stop aspen-node; aspenctl join /root/made.toml --replace --yes",
        );
        until(
            || send_request(api(3), "GET", "/readyz", None),
            |response| response.status == 200,
        );
        assert_eq!(
            send_request(api(3), "GET", "/status", None).json()["node_id"],
            4
        );
    });
}

#[test]
fn the_example_runs_three_nodes_without_root_and_the_drill_leaves_the_service_alone() {
    let Some(host) = Host::running() else {
        return;
    };
    host.write(
        "/tmp/three-nodes",
        include_str!("../../examples/three-nodes"),
    );
    let printed = host.ok("runuser -u nobody -- env PROGRAMS=/usr/bin sh /tmp/three-nodes");
    assert!(printed.contains("127.0.0.1:7003"), "{printed}");

    host.ok("aspenctl put a 1; aspenctl backup /root/backup.db; aspenctl put b 2");
    let drill = block(
        include_str!("../../docs/operate/backup.md"),
        "--data-dir drill",
    );
    let printed = host.ok(&format!(
        "cd /root; {}",
        drill.replace("BACKUP", "backup.db")
    ));
    assert!(printed.ends_with("\n1"), "{printed}");
    assert_eq!(host.starts("aspen-node"), 1);

    host.ok("aspenctl restore --from /root/backup.db --replace --yes; ls /var/lib/aspen/set-aside-*/state-machine.db");
    assert_eq!(host.ok("aspenctl list --keys-only"), "a");
}
