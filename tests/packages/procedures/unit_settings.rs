//! Legacy units and machines that differ from the usual ones. Each is upgraded and rolled back, or
//! refused before anything stops.

use super::legacy_node::{
    self, LegacyNode, UNITS, USUAL_DIR, refused, refused_beforehand, usual_unit, usual_with,
};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

/// Runs `test` on a machine that has the legacy program.
pub(super) fn on_host(test: impl FnOnce(&Host)) {
    if let Some(host) = legacy_node::machine(Kind::Deb) {
        test(&host);
    }
}

/// Starts `kv.service` as the user `kv`, on data in `dir`, with these further lines and flags.
pub(super) fn node_in<'a>(host: &'a Host, dir: &str, lines: &str, flags: &str) -> LegacyNode<'a> {
    let node = LegacyNode::new(host, "kv", dir, "young", "kv");
    host.write(
        &format!("{UNITS}/kv.service"),
        format!(
            "[Install]\nWantedBy=multi-user.target\n[Service]\nUser=kv\nEnvironment=ASPEN_STORAGE_BACKEND=redb\n\
             ExecStart=/usr/local/bin/aspen-node --node-id 1 {flags}\n{lines}\n"
        ),
    );
    node
}

fn there_and_back(node: &mut LegacyNode<'_>) -> String {
    let printed = node.ctl("upgrade");
    node.assert_upgraded();
    node.assert_backed_up();
    node.write("later");
    node.ctl("rollback");
    node.assert_rolled_back();
    printed
}

#[test]
fn a_privileged_port_is_kept() {
    on_host(|host| {
        let flags = "--data-dir /srv/kv --http-addr 127.0.0.1:80";
        let mut node = node_in(
            host,
            "/srv/kv",
            "AmbientCapabilities=CAP_NET_BIND_SERVICE",
            flags,
        );
        node.port = 80;
        node.start();
        host.dpkg("-i /root/this");
        there_and_back(&mut node);
    });
}

#[test]
fn data_in_a_home_on_another_disk_is_found_by_the_sandbox() {
    on_host(|host| {
        host.ok("mkdir /disk; mv /home /disk; ln -s /disk/home /home");
        let mut node = node_in(host, "/home/kv/data", "", "--data-dir /home/kv/data");
        node.start();
        host.dpkg("-i /root/this");
        there_and_back(&mut node);
    });
}

#[test]
fn a_service_that_could_not_start_is_found_by_a_trial() {
    on_host(|host| {
        let node = usual_with(host, "");
        for (line, part) in [
            ("InaccessiblePaths=/var/lib/aspen/data", "sandbox"),
            ("SupplementaryGroups=gone", "group"),
            ("ExecStart=/usr/bin/aspen-node", "bad setting"),
            (
                "Environment=ASPEN_HTTP__MAX_CONNECTIONS=none",
                "MAX_CONNECTIONS",
            ),
            (
                "Environment=ASPEN_NODE__DATA_DIR=/tmp",
                "lead to the data directory /tmp",
            ),
            (
                "RestrictAddressFamilies=\nRestrictAddressFamilies=AF_UNIX",
                "could not listen",
            ),
        ] {
            let drop_in = format!("{UNITS}/aspen-node.service.d/own.conf");
            host.write(&drop_in, format!("[Service]\n{line}\n"));
            host.ok("systemctl daemon-reload");
            assert!(
                refused_beforehand(host, "upgrade", 78).contains(part),
                "{line}"
            );
        }
        assert_eq!(node.health(), "legacy on redb");
        assert_eq!(
            host.ok(
                "systemctl list-units --all --no-legend 'aspenctl-*'; ls /run | grep aspenctl- || :"
            ),
            ""
        );
    });
}

#[test]
fn a_rollback_to_a_unit_that_could_not_start_is_refused() {
    for unit in common::seed::choose(1, ["kv", "aspen-node"]) {
        on_host(|host| {
            let mut node = node_in(
                host,
                "/srv/kv",
                "EnvironmentFile=/etc/kv.env",
                "--data-dir /srv/kv",
            );
            host.ok(&format!(
                "touch /etc/kv.env; mv -n {UNITS}/kv.service {UNITS}/{unit}.service || :"
            ));
            node.unit = unit.to_owned();
            node.start();
            host.dpkg("-i /root/this");
            node.ctl("upgrade");
            let file = format!("{UNITS}/{unit}.service");
            let mask = format!("mv {file} /root/unit || :; systemctl mask {unit}");
            let unmask = format!(
                "systemctl unmask {unit}; mv /root/unit {file} || :; systemctl daemon-reload"
            );
            for (harm, remedy, part) in [
                (mask.as_str(), unmask.as_str(), "is masked"),
                (
                    "rm /etc/kv.env",
                    "touch /etc/kv.env",
                    "EnvironmentFile=/etc/kv.env",
                ),
                ("usermod -l gone kv", "usermod -l kv gone", "User=kv"),
            ] {
                host.ok(harm);
                assert!(
                    refused_beforehand(host, "rollback", 78).contains(part),
                    "{harm}"
                );
                host.ok(remedy);
            }
            node.ctl("rollback");
            node.assert_rolled_back();
        });
    }
}

#[test]
fn a_node_with_its_own_view_of_the_data_is_refused_running_and_stopped() {
    on_host(|host| {
        // The directory under the mount point has an old copy.
        LegacyNode::new(host, "kv", "/srv/real", "snapshotted", "kv");
        let mut node = node_in(
            host,
            "/srv/kv",
            "BindPaths=/srv/real:/srv/kv",
            "--data-dir /srv/kv",
        );
        node.start();
        host.dpkg("-i /root/this");
        assert!(refused_beforehand(host, "upgrade", 78).contains("mount --bind"));
        host.ok("systemctl stop kv");
        assert!(refused_beforehand(host, "upgrade", 78).contains("BindPaths=/srv/real:/srv/kv"));
        host.ok(&format!(
            "systemctl start kv; mount --bind /srv/real /srv/kv; sed -i /BindPaths/d {UNITS}/kv.service; systemctl daemon-reload"
        ));
        node.wait_for("legacy on");
        node.rows = common::recorded::Installation::unpack("snapshotted").expected();
        there_and_back(&mut node);
    });
}

#[test]
fn systemd_expands_the_settings_of_a_stopped_unit() {
    on_host(|host| {
        let dir = format!("/srv/{}", host.ok("uname -n"));
        let flags = "--data-dir /srv/%H $MORE";
        let mut node = node_in(host, &dir, "EnvironmentFile=/etc/kv.d/*.env", flags);
        host.write("/etc/kv.d/a.env", "MORE=overridden\n");
        host.write(
            "/etc/kv.d/b.env",
            "MORE=\"--cookie x\n--http-addr 127.0.0.1:8181\"\n",
        );
        node.port = 8181;
        host.dpkg("-i /root/this");
        there_and_back(&mut node);
        assert_eq!(node.starts_on_redb(), 0);
    });
}

#[test]
fn the_running_process_counts_if_its_file_has_changed_or_is_gone() {
    for (change, part) in [
        (
            "sed -i s/8181/8282/ /etc/kv.toml",
            "say 127.0.0.1:8282 by now",
        ),
        ("rm /etc/kv.toml", "/etc/kv.toml is gone"),
    ] {
        on_host(|host| {
            let config = "node_id = 1\ndata_dir = \"/srv/kv\"\nhttp_addr = \"127.0.0.1:8181\"\n";
            host.write("/etc/kv.toml", config);
            let mut node = node_in(host, "/srv/kv", "", "--config /etc/kv.toml");
            node.port = 8181;
            node.start();
            host.dpkg("-i /root/this");
            host.ok(change);
            assert!(node.ctl("upgrade").contains(part));
            node.assert_upgraded();
            host.write("/etc/kv.toml", config.replace("/srv/kv", "/srv/other"));
            assert!(refused_beforehand(host, "rollback", 78).contains("/srv/other"));
            host.write("/etc/kv.toml", config.replace("8181", "8282"));
            assert!(node.ctl("rollback").contains("serves on 127.0.0.1:8282"));
        });
    }
}

#[test]
fn filters_and_limits_are_carried_over_and_other_settings_are_named() {
    on_host(|host| {
        let lines = "IPAddressDeny=any\nIPAddressAllow=10.1.0.0/16 127.0.0.1\nMemoryHigh=1G\nOfLaterSystemd=1\n\
                     ExecStopPost=/bin/true\nSetCredential=a:hidden\nEnvironment=RUST_LOG=hidden\nPrivateTmp=yes\n\
                     [Unit]\nAfter=dbus.service";
        let node = usual_with(host, lines);
        let printed = node.ctl("upgrade");
        for part in [
            "IPAddressDeny=any",
            "OfLaterSystemd=1",
            "ExecStopPost=",
            "SetCredential=",
            "RUST_LOG",
        ] {
            assert!(printed.contains(part), "{part}");
        }
        assert!(!printed.contains("hidden") && !printed.contains("PrivateTmp"));
        assert!(
            host.property("aspen-node", "IPAddressDeny")
                .contains("0.0.0.0/0")
        );
        assert!(
            host.property("aspen-node", "IPAddressAllow")
                .contains("10.1.0.0/16")
        );
        assert!(
            host.property("aspen-node", "After")
                .contains("dbus.service")
        );
        assert_eq!(host.property("aspen-node", "MemoryHigh"), "1073741824");
        node.assert_upgraded();
    });
}

#[test]
fn a_unit_that_is_bound_to_the_node_runs_again() {
    for unit in common::seed::choose(1, ["aspen-node", "kv"]) {
        on_host(|host| {
            let node = legacy_node::usual(host, unit, "young");
            for (name, needs) in [
                ("shop", format!("BindsTo={unit}.service")),
                ("front", "Requires=shop.service".into()),
            ] {
                let text = format!(
                    "[Unit]\n{needs}\nAfter={unit}.service\n[Service]\nExecStart=sleep infinity\n"
                );
                host.write(&format!("{UNITS}/{name}.service"), text);
            }
            host.ok("systemctl start front");
            if unit == "kv" {
                assert!(refused_beforehand(host, "upgrade", 78).contains("shop.service"));
                return;
            }
            let await_both =
                || host.wait_until("systemctl is-active shop && systemctl is-active front");
            let killed =
                "{ ASPEN_TEST_CRASH_AT='chown node-1' aspenctl upgrade --yes || exit $?; }";
            refused(host, killed, 137);
            node.ctl("upgrade");
            await_both();
            host.ok("aspenctl backup /root/backup.db");
            for command in ["restore --from /root/backup.db --replace", "rollback"] {
                node.ctl(command);
                await_both();
            }
        });
    }
}

#[test]
fn a_legacy_node_that_ignores_the_stop_is_killed() {
    on_host(|host| {
        let program = legacy_node::PROGRAM.replace("$SIG{PIPE}", "$SIG{TERM} = $SIG{PIPE}");
        host.write("/usr/local/bin/aspen-node", program);
        let node = usual_with(host, "SendSIGKILL=no\nTimeoutStopSec=1");
        node.ctl("upgrade");
        node.assert_upgraded();
    });
}

#[test]
fn a_home_is_not_given_away_and_a_mask_is_named() {
    on_host(|host| {
        let node = node_in(host, "/home/kv", "", "--data-dir /home/kv");
        node.start();
        host.dpkg("-i /root/this");
        assert!(refused_beforehand(host, "upgrade", 78).contains("home directory of kv"));
        host.ok(&format!(
            "mv {UNITS}/kv.service /lib/systemd/system; systemctl mask kv"
        ));
        assert!(refused_beforehand(host, "upgrade", 78).contains("systemctl unmask kv.service"));
    });
}

#[test]
fn a_unit_without_an_install_section_starts_at_boot_again() {
    for unit in common::seed::choose(1, ["kv", "aspen-node"]) {
        on_host(|host| {
            let mut node = LegacyNode::new(host, unit, USUAL_DIR, "young", "aspen");
            let text = usual_unit();
            host.write(
                &format!("{UNITS}/{unit}.service"),
                text.split("[Install]").next().unwrap(),
            );
            host.ok(&format!(
                "systemctl add-wants multi-user.target {unit}; systemctl start {unit}"
            ));
            node.wait_for("legacy on");
            host.dpkg("-i /root/this");
            there_and_back(&mut node);
            host.reboot();
            node.wait_for("legacy on sqlite");
        });
    }
}

#[test]
fn no_rollback_is_promised_to_a_unit_that_needs_its_redb_file() {
    on_host(|host| {
        let node = usual_with(
            host,
            &format!("[Unit]\nConditionPathExists={USUAL_DIR}/state-machine.redb"),
        );
        let printed = node.ctl("upgrade");
        assert!(
            printed.contains("rollback will not work") && !printed.contains("no write is lost")
        );
        assert!(refused_beforehand(host, "rollback", 78).contains("Remove that line"));
        host.ok(&format!("sed -i /^Condition/d {UNITS}/kv.service"));
        node.ctl("rollback");
        node.assert_rolled_back();
    });
}

#[test]
fn a_shared_directory_keeps_its_group_and_a_start_takes_only_what_an_upgrade_would() {
    on_host(|host| {
        let mut node = node_in(host, "/data", "", "--data-dir /data");
        host.ok("groupadd web; chgrp -R web /data; chmod 2770 /data");
        node.start();
        host.dpkg("-i /root/this");
        node.ctl("upgrade");
        let access = || host.ok("stat -c '%U:%G %a' /data");
        assert_eq!(access(), "aspen:web 2770");
        host.ok("chown -R kv /data; systemctl restart aspen-node");
        assert_eq!(access(), "aspen:web 2770");
        node.write("later");
        node.assert_upgraded();
        host.ok(
            "aspenctl backup /root/backup.db; useradd --home-dir /data guest; chown guest /data",
        );
        refused(host, "systemctl restart aspen-node", 1);
        assert_eq!(access(), "guest:web 2770");
    });
}
