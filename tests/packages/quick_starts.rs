//! Runs the manual's quick starts verbatim, as root, in a clone in which the packages were built.

use crate::packages::artifacts::{self, Kind};
use crate::packages::host::{HEALTH, Host, MIGRATED};
use crate::packages::upgrade;
use common::client::{ask, until};
use common::rig::cluster::{IDS, api};
use common::rig::{Machine, Network};
use std::net::Ipv4Addr;

const README: &str = include_str!("../../README.md");
const MIGRATING: &str = include_str!("../../docs/migrating.md");
const ROLLBACK: &str = include_str!("../../docs/rollback.md");
const CLUSTER: &str = include_str!("../../docs/cluster.md");

/// The first code block of `page` that contains `what`.
fn block(page: &'static str, what: &str) -> &'static str {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(what));
    // The first line names the language.
    block.expect(what).split_once('\n').unwrap().1
}

/// Puts the Debian package where it lies in the clone.
fn put_package(machine: &Machine) {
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

/// Runs the lines of a block that begin with `$`. Each must print the text below it.
fn assert_prints(machine: &Machine, block: &str) {
    for part in block.split("$ ").skip(1) {
        let (command, printed) = part.split_once('\n').unwrap();
        if command.contains("/health") {
            // `/health` also reports a disk that was slow for a moment, so wait until it is
            // healthy.
            machine.ok(HEALTH);
        }
        assert_eq!(
            run_in_clone(machine, command),
            printed.trim_end(),
            "{command}"
        );
    }
}

/// The package of the legacy node has left its configuration, which asks for redb: the second step
/// of the page changes that.
#[test]
fn a_legacy_node_is_replaced_migrated_and_rolled_back() {
    let Some(host) = upgrade::legacy() else {
        return;
    };
    put_package(&host);
    host.ok("mkdir /srv/old; mv /var/lib/aspen/*.redb /srv/old");
    run_in_clone(&host, block(MIGRATING, "cp /srv/old/"));
    assert_eq!(host.ok(HEALTH), MIGRATED.replace("sqlite", "redb"));
    assert_prints(&host, block(MIGRATING, "systemctl restart aspen-node "));
    host.ok("grep -q '^\\[cluster.migrated\\]$' /etc/aspen/config.toml");
    host.ok("aspenctl put later kept");
    for way_back in ["--full-verify", "runuser"] {
        let back = block(ROLLBACK, way_back).replace(
            "state-machine.redb.backup-TIME",
            "$(ls state-machine.redb.backup-* | head -1)",
        );
        host.ok("systemctl stop aspen-node");
        let forward = block(ROLLBACK, "s/redb/sqlite/");
        for (commands, engine) in [(&*back, "redb"), (forward, "sqlite")] {
            run_in_clone(&host, &format!("cd /var/lib/aspen\n{commands}"));
            assert!(host.ok(HEALTH).contains(engine), "{commands}");
            assert_eq!(host.ok("aspenctl get later"), "kept", "{commands}");
        }
    }
}

/// The legacy node was installed without a package. Its hand-written unit would hide the new one.
#[test]
fn a_legacy_node_that_was_installed_by_hand_is_replaced_and_migrated_at_once() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    put_package(&host);
    host.ok("mkdir /srv/old");
    host.put_legacy_data();
    host.ok("mv /var/lib/aspen/*.redb /srv/old");
    let unit = "/etc/systemd/system/aspen-node.service";
    host.write(
        unit,
        "[Service]\nExecStart=/usr/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n",
    );
    host.ok("systemctl enable -q --now aspen-node");
    let commands = block(MIGRATING, "cp /srv/old/");
    let output = host.printed(&format!("bash -c '{}' || echo stopped", commands.trim()));
    assert_eq!(output, format!("{unit}\nstopped\n"));
    host.ok(&format!("rm {unit}"));
    run_in_clone(&host, commands);
    assert_eq!(host.ok(HEALTH), MIGRATED);
    // Regression test: a second run of the commands stopped the new node and left it down.
    host.ok(&format!("bash -c '{}' || true", commands.trim()));
    assert_eq!(host.ok(HEALTH), MIGRATED);
    // A start from a shell must not create an empty node in place of this one.
    host.ok("cd /tmp; if aspen-node; then false; else test $? = 78; fi; test ! -e data");
    host.ok("grep -q '^\\[cluster.migrated\\]$' /etc/aspen/config.toml");
}

#[test]
fn a_new_node_is_installed_and_takes_keys() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    put_package(&host);
    let output = run_in_clone(&host, block(README, "aspenctl put greeting"));
    assert!(output.ends_with("\nhello"), "{output}");
}

/// Lets root on the first of these machines log in on all, as docs/cluster.md demands.
fn let_root_log_in(machines: &[Machine]) {
    let key = machines[0].ok("mkdir -p -m 700 /root/.ssh
         ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub");
    for (machine, id) in machines.iter().zip(IDS) {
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
            let may_restart = || ask(api(id), "GET", "/readyz?restart", None);
            until(may_restart, |answer| answer.status == 200);
        }
        let output = run_in_clone(&machines[0], block(CLUSTER, "aspenctl rolling-restart"));
        assert!(output.ends_with("All nodes are restarted"), "{output}");
        run_in_clone(&machines[0], block(CLUSTER, "members remove 3"));
        run_in_clone(&machines[2], block(CLUSTER, "id = 4"));
        run_in_clone(&machines[2], "aspen-node --check-config");
        run_in_clone(&machines[0], block(CLUSTER, "add 4 10.0.0.3"));
        until(
            || ask(api(3), "GET", "/readyz", None),
            |answer| answer.status == 200,
        );
        assert_eq!(ask(api(3), "GET", "/status", None).json()["node_id"], 4);
    });
}
