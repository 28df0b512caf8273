//! The commands carry on from what those of earlier releases have left on a machine, and the other way
//! round. `fixtures/README.md` says what was recorded.

use std::io::Read as _;

use common::fixture::{RELEASES_WITH_KEPT_UNITS, RELEASES_WITH_MACHINES};
use common::paths::repository;
use common::previous_release::previous_release;
use common::rig::Machine;
use common::seed;

use super::clusters::{VIA, members, on_machines, run, voters};
use super::legacy_node::{self, LegacyNode, USUAL_DIR, refused};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const CLUSTER_FILE: &str = "/etc/credstore/aspen-node.cluster.toml";

/// Gives the machine the recorded files, in place of the node's. The next boot acts on them.
fn put_recorded_files(machine: &Machine, release: &str, name: &str) {
    let path = format!("tests/fixtures/{release}/machines/{name}.tar.zst");
    let file = std::fs::File::open(repository().join(path)).unwrap();
    let mut archive = Vec::new();
    let mut decoder = ruzstd::decoding::StreamingDecoder::new(file).unwrap();
    decoder.read_to_end(&mut archive).unwrap();
    machine.write("/root/recorded.tar", archive);
    // The user has this number in the notes.
    machine.ok(
        "groupmod -g 901 aspen; usermod -u 901 -g 901 aspen; chown -R aspen: /var/log/aspen
         rm -rf /var/lib/aspen/* /usr/local/bin/* /etc/aspen/*; tar -xf /root/recorded.tar -C /",
    );
}

/// The recorded certificate expires, so the recorded CA signs another one, which is not due for renewal.
fn renew_certificate(machine: &Machine, id: u16) {
    machine.ok(&format!(
        "cd /etc/aspen-api; sed -n 's/^ca_key = \"\\(.*\\)\"/\\1/p' {CLUSTER_FILE} | base64 -d >/root/ca.key
         openssl req -x509 -key node.key -CA ca.crt -CAkey /root/ca.key -subj '/CN=Aspen member' -out node.crt \\
           -days 700 -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:10.0.0.{id},IP:127.0.0.1,IP:::1,DNS:localhost
         cat ca.crt >>node.crt"
    ));
}

fn expect_later_write(node: &mut LegacyNode<'_>, state: &str) {
    if state != "upgrade-interrupted" {
        node.rows.insert("later".to_owned(), "kept".to_owned());
    }
}

/// For both names of the legacy unit, runs either command first, and then the other.
fn single_node_carries_on(state: &str) {
    let mut cases = Vec::new();
    for release in RELEASES_WITH_MACHINES {
        for unit in ["aspen-node", "kv"] {
            cases.push((release, unit, ["upgrade", "rollback"]));
            cases.push((release, unit, ["rollback", "upgrade"]));
        }
    }
    for (release, unit, commands) in seed::choose(2, cases) {
        let Some(host) = Host::installed() else {
            return;
        };
        legacy_node::prepare(&host);
        let mut node = LegacyNode::new(&host, unit, USUAL_DIR, "young", "aspen");
        expect_later_write(&mut node, state);
        put_recorded_files(&host, release, &format!("{unit}-{state}"));
        host.reboot();
        if !state.ends_with("interrupted") {
            host.wait_until("curl -sf localhost:8080/health");
        }
        for command in commands {
            node.ctl(command);
            if command == "upgrade" {
                node.assert_upgraded();
            } else {
                node.assert_rolled_back();
            }
        }
        assert_eq!(node.starts_on_redb(), 0);
    }
}

#[test]
fn a_node_that_was_upgraded() {
    single_node_carries_on("upgraded");
}

#[test]
fn a_node_whose_upgrade_was_interrupted() {
    single_node_carries_on("upgrade-interrupted");
}

#[test]
fn a_node_whose_rollback_was_interrupted() {
    single_node_carries_on("rollback-interrupted");
}

#[test]
fn a_node_that_was_rolled_back() {
    single_node_carries_on("rolled-back");
}

#[test]
fn a_node_that_was_upgraded_in_its_own_unit() {
    let kept = seed::choose(1, RELEASES_WITH_KEPT_UNITS).into_iter();
    let mut cases = Vec::from_iter(kept.map(|release| (*release, "kept-upgraded")));
    cases.push(("release-1.1.0", "restarted-upgraded"));
    for (release, name) in cases {
        for command in ["upgrade --keep-unit", "upgrade"] {
            let Some(host) = Host::installed() else {
                return;
            };
            legacy_node::prepare(&host);
            let mut node = LegacyNode::new(&host, "kv", USUAL_DIR, "young", "aspen");
            expect_later_write(&mut node, "upgraded");
            put_recorded_files(&host, release, name);
            host.reboot();
            host.wait_until("curl -sf localhost:8080/health");
            host.dpkg("-i /root/next");
            host.ok("umask 077; mkdir -p /etc/credstore; openssl rand -hex 24 >/etc/credstore/aspen-node.http.token
                     systemctl restart kv; ! curl -sf localhost:8080/api/kv/later");
            assert_eq!(host.property("kv", "DropInPaths").split(' ').count(), 1);
            node.ctl(command);
            node.assert_exports_rows("");
            let is_kept = host.property("kv", "ActiveState") == "active";
            assert_eq!(is_kept, command.ends_with("--keep-unit"));
            node.ctl("rollback");
            node.assert_rolled_back();
            assert_eq!(node.starts_on_redb(), 0);
        }
    }
}

/// Runs `commands` on all members. Each must leave them serving every row.
fn cluster_carries_on(state: &str, commands: &[&str]) {
    for release in seed::choose(1, RELEASES_WITH_MACHINES) {
        cluster_of_release_carries_on(release, state, commands);
    }
}

fn cluster_of_release_carries_on(release: &str, state: &str, commands: &[&str]) {
    on_machines(3, |machines| {
        let mut nodes = Vec::new();
        for (machine, id) in machines.iter().zip(1..) {
            legacy_node::prepare(machine);
            let dir = format!("/var/lib/aspen/data/node-{id}");
            let recording = ("cluster", u64::from(id));
            let mut node = LegacyNode::member(machine, "aspen-node", &dir, recording, "aspen");
            node.port = 22000 + id;
            expect_later_write(&mut node, state);
            nodes.push(node);
            put_recorded_files(machine, release, &format!("cluster-{state}-{id}"));
            renew_certificate(machine, id);
            machine.reboot();
        }
        let first = &machines[0];
        for command in commands {
            let arguments = match *command {
                "upgrade" => format!("upgrade --cluster {CLUSTER_FILE}"),
                "join" => format!("join {CLUSTER_FILE}"),
                other => other.to_owned(),
            };
            run(first, &format!("aspenctl {arguments} {VIA}"));
            if *command == "join" {
                run(
                    first,
                    "systemctl is-active aspen-renew.timer; rm /etc/aspen-api/node.key; aspenctl renew | grep renewed",
                );
            }
            if *command == "rollback" {
                nodes.iter().for_each(LegacyNode::assert_rolled_back);
            } else {
                assert_eq!(members(first), voters([1, 2, 3]));
                nodes.iter().for_each(|node| node.assert_exports_rows(""));
            }
        }
        assert!(nodes.iter().all(|node| node.starts_on_redb() == 0));
    });
}

#[test]
fn a_cluster_that_was_upgraded() {
    cluster_carries_on("upgraded", &["rotate secret", "join", "rollback"]);
}

#[test]
fn a_cluster_whose_upgrade_was_interrupted() {
    cluster_carries_on("upgrade-interrupted", &["upgrade"]);
    cluster_carries_on("upgrade-interrupted", &["rollback"]);
}

#[test]
fn a_cluster_whose_rollback_was_interrupted() {
    cluster_carries_on("rollback-interrupted", &["rollback"]);
}

#[test]
fn a_cluster_that_was_rolled_back() {
    cluster_carries_on("rolled-back", &["upgrade"]);
}

#[test]
fn the_previous_release_carries_on_from_what_this_one_leaves() {
    let Some(previous) = previous_release() else {
        return;
    };
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let program = std::fs::read(previous.with_file_name("aspenctl")).unwrap();
    host.write("/root/previous", program);
    host.ok("chmod +x /root/previous");
    let mut node = legacy_node::usual(&host, "aspen-node", "young");
    node.ctl("upgrade");
    node.write("later");
    run(&host, "./previous rollback --yes");
    node.assert_rolled_back();

    node.ctl("upgrade");
    let killed = "ASPEN_TEST_CRASH_AT='rename raft-log.db' aspenctl rollback --yes || exit $?";
    refused(&host, &format!("{{ {killed}; }}"), 137);
    run(&host, "./previous upgrade --yes");
    node.assert_upgraded();
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn a_note_that_cannot_be_read_stops_only_upgrade_and_rollback() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    node.ctl("upgrade");
    host.ok("aspenctl backup /root/backup.db; truncate -s 99 /etc/aspen-upgrade/kv.service.json");
    for command in ["upgrade", "rollback"] {
        let printed = refused(&host, &format!("aspenctl {command} --yes"), 65);
        assert!(printed.contains("kv.service.json"), "{printed}");
    }
    host.ok("aspenctl cluster-file /root/cluster.toml --insecure 1=127.0.0.1");
    for command in [
        "repair",
        "restore --from /root/backup.db --replace",
        "join /root/cluster.toml",
    ] {
        host.ok("systemctl stop aspen-node");
        let printed = node.ctl(command);
        assert!(printed.contains("cannot be read"), "{printed}");
        node.assert_exports_rows("");
    }
}
