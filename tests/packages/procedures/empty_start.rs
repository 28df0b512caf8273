//! A node does not start empty where its machine shows that it had data.

use aspen::internal::events;
use common::manual;
use common::operator::confirmed;

use super::clusters::{VIA, members, on_machines, run};
use super::legacy_node::{self, UNITS, refused};
use super::unit_settings::{node_in, on_host};
use crate::packages::host::Host;

const INSTALL: &str = include_str!("../../../docs/get-started/install.md");
const DROP_INS: &str = "/etc/systemd/system/aspen-node.service.d";

/// Runs the command with which `advice` ends.
fn follow(host: &Host, advice: &str) {
    host.ok(&confirmed(advice.rsplit_once(": ").unwrap().1));
}

/// The message with which a restart of `unit` is refused.
fn refusal(host: &Host, unit: &str) -> String {
    refused(host, &format!("systemctl restart {unit}"), 1);
    assert_eq!(host.property(unit, "ExecMainStatus"), "65");
    let entries = host.journal(&format!("MESSAGE_ID={}", events::START_REFUSED));
    let message = entries.last().unwrap()["MESSAGE"].as_str().unwrap();
    println!("{message}");
    message.to_owned()
}

#[test]
fn a_configuration_that_is_put_back_after_an_upgrade_is_refused_with_the_place_of_the_data() {
    on_host(|host| {
        let mut node = node_in(host, "/srv/kv", "", "--data-dir /srv/kv");
        node.start();
        host.dpkg("-i /root/this");
        node.ctl("upgrade");
        node.write("later");
        host.ok("systemctl stop aspen-node; mv /srv/kv /root/disk");
        refused(host, "systemctl start aspen-node", 1);
        host.wait_until("aspenctl status 2>&1 | grep -q 'disk is mounted.*aspenctl restore'");
        host.ok("systemctl stop aspen-node; mv /root/disk /srv/kv");

        host.write("/etc/aspen/config.toml", "node_id = 1\n");
        assert!(refusal(host, "aspen-node").contains("data is in /srv/kv"));
        assert!(refused(host, "aspen-node --dry-run", 65).contains("data is in /srv/kv"));
        host.ok("aspenctl rollback --dry-run");

        host.ok("touch /var/lib/aspen/start-empty; systemctl restart aspen-node");
        let printed = refused(host, "aspenctl rollback --yes", 78);
        assert!(
            printed.contains("set node.data_dir to /srv/kv"),
            "{printed}"
        );
        host.ok("echo 'node.data_dir = \"/srv/kv\"' >>/etc/aspen/config.toml; systemctl restart aspen-node");
        node.assert_upgraded();

        node.ctl("rollback");
        node.ctl("upgrade --keep-unit");
        host.ok("systemctl stop kv; rm -r /srv/kv/*");
        assert!(refusal(host, "kv").contains("is mounted"));
    });
}

#[test]
fn only_its_own_nightly_backups_stop_an_empty_node_and_the_printed_command_restores_them() {
    let Some(host) = Host::running() else { return };
    host.ok("aspenctl put key aspen-node; systemctl start aspen-backup");
    host.write("/etc/aspen/b.toml", "http.listen = '127.0.0.1:8081'\n");
    host.ok("systemctl start aspen-node@b; aspenctl --endpoint 127.0.0.1:8081 put key aspen-node@b
             systemctl start aspen-backup@b; aspen-node --dry-run --data-dir /root/drill --http-addr 127.0.0.1:0");
    for (unit, dir, port) in [
        ("aspen-node", "aspen", 8080),
        ("aspen-node@b", "aspen-b", 8081),
    ] {
        host.ok(&format!("systemctl stop {unit}; rm -r /var/lib/{dir}/*"));
        if port == 8081 {
            // Release 1.0.0 has not recorded its cluster.
            host.ok("rm /etc/aspen/cluster-id-*");
        }
        let message = refusal(&host, unit);
        assert!(message.contains("mounted"), "{message}");
        follow(&host, &message);
        assert_eq!(
            host.ok(&format!("aspenctl --endpoint 127.0.0.1:{port} get key")),
            unit
        );
    }

    host.write(
        "/etc/aspen/config.toml",
        "node.data_dir = '/mnt/disk/aspen'\n",
    );
    refused(&host, "systemctl restart aspen-node", 1);
    host.wait_until("journalctl -u aspen-node | grep -q '/mnt/disk/aspen belongs on another disk'");
    println!("{}", host.ok("journalctl -u aspen-node -o cat -n 9"));
}

#[test]
fn any_unit_refuses_to_start_without_its_disk_before_its_first_backup() {
    let Some(host) = Host::installed() else {
        return;
    };
    let own = "[Service]\nType=notify\nExecStart=/usr/bin/aspen-node --data-dir /srv/%N\n";
    host.write(&format!("{UNITS}/root.service"), own);
    host.write(
        &format!("{UNITS}/homeless.service"),
        format!("{own}User=nobody\n"),
    );
    host.write("/etc/aspen/b.toml", "");
    host.write(
        &format!("{UNITS}/aspen-node@b.service.d/read-only.conf"),
        "[Service]\nReadWritePaths=\nConfigurationDirectory=\n",
    );
    host.ok("rm /etc/aspen/config.toml; systemctl daemon-reload");
    for (unit, dir) in [
        ("aspen-node", "/var/lib/aspen"),
        ("aspen-node@b", "/var/lib/aspen-b"),
        ("root", "/srv/root"),
        ("homeless", "/srv/homeless"),
    ] {
        host.ok(&format!(
            "install -d -o nobody /srv/homeless; systemctl start {unit}; aspenctl put key {unit}
             systemctl stop {unit}; mkdir -p /root/disk; mv {dir}/* /root/disk"
        ));
        assert!(refusal(&host, unit).contains("/cluster-id-"));
        let served = host.ok(&format!(
            "mv /root/disk/* {dir}; systemctl start {unit}; aspenctl get key; systemctl stop {unit}"
        ));
        assert_eq!(served, unit);
    }
}

#[test]
fn a_private_tmp_is_no_place_for_the_record() {
    let Some(host) = Host::installed() else {
        return;
    };
    let unit = "[Service]\nType=notify\nUser=nobody\nPrivateTmp=yes\n\
                ExecStart=/usr/bin/aspen-node --config /dev/null --data-dir /srv/kv\n";
    host.write(&format!("{UNITS}/kv.service"), unit);
    host.ok("install -d -o nobody /srv/kv; systemctl start kv; aspenctl put key value");
    host.wait_until("journalctl -u kv | grep -q 'Give its unit a LogsDirectory='");
    assert_eq!(host.ok("find /var/tmp -name 'cluster-id-*'"), "");
    host.ok(&format!(
        "echo LogsDirectory=kv >>{UNITS}/kv.service; systemctl daemon-reload; systemctl restart kv
         systemctl stop kv; rm -r /srv/kv/*"
    ));
    assert!(refusal(&host, "kv").contains("/var/log/kv/cluster-id-"));
}

#[test]
fn join_founds_no_cluster_on_a_machine_with_backups_until_the_operator_says_so() {
    let Some(host) = Host::running() else { return };
    host.ok(
        "aspenctl put key value; systemctl start aspen-backup; systemctl stop aspen-node
             rm -r /var/lib/aspen/*; aspenctl cluster-file /root/cluster.toml 1=127.0.0.1",
    );
    let join = "aspenctl join /root/cluster.toml --yes";
    assert!(refused(&host, join, 65).contains("/var/lib/aspen/start-empty"));
    host.ok(&format!(
        "touch /var/lib/aspen/start-empty; {join}; aspenctl put key new"
    ));
}

#[test]
fn a_node_that_has_migrated_in_the_operators_own_unit_is_stopped_by_its_backups() {
    on_host(|host| {
        let mut node = node_in(host, "/srv/kv", "", "--config /etc/kv/node.toml");
        host.write("/etc/kv/node.toml", "node_id = 1\ndata_dir = '/srv/kv'\n");
        host.dpkg("-i /root/this");
        host.ok(&format!(
            "sed -i 's|/usr/local/bin|/usr/bin|; s|=redb|=sqlite|' {UNITS}/kv.service
             systemctl daemon-reload; systemctl start kv"
        ));
        node.wait_for("healthy");
        node.assert_upgraded();
        node.write("later");
        host.ok("systemctl start aspen-backup; systemctl stop kv; rm -r /srv/kv/*");

        // The backups are not those of the packaged node, although they are in its directory.
        host.ok("rm -r /etc/aspen-legacy
                 systemctl start aspen-node; systemctl stop aspen-node; systemctl start kv");
        host.wait_until("systemctl is-failed kv");
        assert_eq!(host.property("kv", "ExecMainStatus"), "65");
        let message = host.ok("aspenctl status 2>&1 | grep 'signs of data'");
        assert!(!message.contains("--unit"), "{message}");
        follow(host, &message);
        let status = refused(host, "aspenctl status", 69);
        assert!(!status.contains("aspenctl restore"), "{status}");
        follow(host, &status);
        node.wait_for("healthy");
        node.assert_upgraded();
    });
}

#[test]
fn a_restore_beside_the_operators_own_unit_names_the_command_for_that_unit() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.write(
        &format!("{UNITS}/kv.service"),
        "[Service]\nType=notify\nExecStart=/usr/bin/aspen-node --node-id 7 --data-dir /srv/kv\n",
    );
    host.ok("mkdir /srv/kv; systemctl start kv; aspenctl put key old
             aspenctl backup /root/backup.db; aspenctl put key new");
    let restore = "aspenctl restore --from /root/backup.db --replace";
    let refusal = refused(&host, &format!("{restore} --yes"), 74);
    assert_eq!(
        host.ok("ls /var/lib/aspen | grep -c state-machine || true"),
        "0"
    );

    // Beside a stopped unit, the command may be a move to the packaged service.
    host.ok("systemctl stop kv");
    let plan = format!("{restore} --dry-run 2>&1 | grep 'second node'");
    let warning = host.ok(&plan);
    assert!(
        refusal.contains(warning.rsplit_once(": ").unwrap().1),
        "{refusal}"
    );
    assert_eq!(host.ok(&format!("rm -r /srv/kv/*; {plan}")), warning);
    follow(&host, &warning);
    assert_eq!(host.ok("systemctl start kv; aspenctl get key"), "old");
}

/// Regression: on a busy machine, the message was missing, because it had no invocation ID.
#[test]
fn the_message_of_a_failed_start_is_shown_even_if_journald_reads_it_late() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.write(
        &format!("{UNITS}/kv.service"),
        "[Service]\nType=oneshot\nExecStart=/usr/bin/aspen-node --data-dir /srv/kv\n",
    );
    host.ok("mkdir /srv/kv; touch /srv/kv/aspen.lock /srv/kv/aspen.db.gz
             systemctl kill --signal=STOP systemd-journald
             systemctl start kv || true
             systemctl kill --signal=CONT systemd-journald");
    let status = refused(&host, "aspenctl status", 69);
    assert!(status.contains("aspen.db.gz"), "{status}");
}

#[test]
fn data_in_a_home_gets_advice_that_keeps_it() {
    let Some(host) = Host::installed() else {
        return;
    };
    let drop_in = manual::block(INSTALL, "RequiresMountsFor");
    let move_to = |dir: &str| {
        let text = drop_in.replace("/srv/disk/aspen", dir);
        host.write(&format!("{DROP_INS}/override.conf"), text);
        host.ok("systemctl daemon-reload");
    };
    move_to("/srv/disk/aspen");
    host.ok(
        "install -d -o aspen /srv/disk/aspen; systemctl start aspen-node; aspenctl put key old
             systemctl start aspen-backup; aspenctl put key new; systemctl stop aspen-node",
    );

    // A shell does not see the drop-in, with or without the origin of a backup.
    let printed = refused(&host, "aspen-node --dry-run", 65);
    assert!(printed.contains("data is in /srv/disk/aspen"), "{printed}");
    let unrecorded = "rm /var/backups/aspen-origins/*; aspen-node --dry-run";
    for printed in [printed, refused(&host, unrecorded, 65)] {
        assert!(printed.contains("--data-dir"), "{printed}");
        assert!(!printed.contains("restore"), "{printed}");
    }

    host.ok("mv /srv/disk /home/data");
    move_to("/home/data/aspen");
    refused(&host, "systemctl start aspen-node", 1);
    let journal = host.ok("journalctl --sync; journalctl -u aspen-node -o cat");
    let status = refused(&host, "aspenctl status", 69);
    println!("{journal}\n{status}");
    for printed in [&journal, &status] {
        assert!(printed.contains("ProtectHome="), "{printed}");
        assert!(!printed.contains("aspenctl restore"), "{printed}");
    }
    let printed = Vec::from_iter(status.lines().filter(|line| line.starts_with("      ")));
    for lines in [
        printed.join("\n").as_str(),
        manual::block(INSTALL, "ProtectHome"),
    ] {
        host.write(&format!("{DROP_INS}/home.conf"), lines);
        host.ok("systemctl daemon-reload; systemctl restart aspen-node");
        assert_eq!(host.ok("aspenctl get key"), "new");
    }
}

#[test]
fn status_names_the_missing_directory_if_systemd_fails_the_start() {
    on_host(|host| {
        let node = legacy_node::usual(host, "aspen-node", "young");
        node.ctl("upgrade");
        host.ok(
            "systemctl start aspen-backup; systemctl stop aspen-node; rm -r /var/lib/aspen/data",
        );
        refused(host, "systemctl start aspen-node", 1);
        // Between two attempts, systemd may just be starting the unit.
        host.wait_until("aspenctl status >/run/said 2>&1 || grep -q 'does not exist' /run/said");
        let status = host.ok("cat /run/said");
        println!("{status}");
        for words in ["10-aspenctl-upgrade.conf", "mounted"] {
            assert!(status.contains(words), "{status}");
        }
        follow(host, &status);
        node.assert_upgraded();
    });
}

#[test]
fn a_cluster_is_restored_by_the_commands_of_release_0_7_and_emptied_only_on_purpose() {
    on_machines(2, |machines| {
        let first = &machines[0];
        let join = format!("aspenctl join all.toml {VIA}");
        run(
            first,
            "aspenctl cluster-file all.toml 1=10.0.0.1 2=10.0.0.2",
        );
        run(first, &join);
        for machine in machines {
            for event in [events::PEER_REFUSED, events::REQUEST_DENIED] {
                let warnings = machine.journal(&format!("MESSAGE_ID={event}"));
                assert!(warnings.is_empty(), "{warnings:?}");
            }
            machine.ok("aspenctl put key old; systemctl start aspen-backup");
        }

        run(
            first,
            "aspenctl put key lost; aspenctl restore --from /var/backups/aspen --replace --yes",
        );
        let copy = "/etc/credstore/aspen-node.cluster.toml";
        let printed = run(first, &format!("aspenctl join {copy} --replace {VIA}"));
        assert!(!printed.contains("not replaced"), "{printed}");
        assert_eq!(members(first).len(), 2);
        assert_eq!(machines[1].ok("aspenctl get key"), "old");

        for machine in machines {
            machine.ok("systemctl stop aspen-node; rm -r /var/lib/aspen/*
                        sed -i '/^join *=/d' /etc/aspen/config.toml");
        }
        for machine in machines {
            machine.ok("systemctl start aspen-node");
        }
        let printed = refused(first, &format!("cd /root; {join}"), 65);
        assert!(printed.contains("/var/lib/aspen/start-empty"), "{printed}");
        for machine in machines {
            machine.ok("touch /var/lib/aspen/start-empty");
        }
        run(first, &join);
        assert_eq!(members(first).len(), 2);
    });
}
