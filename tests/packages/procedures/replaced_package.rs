//! The package replaces the legacy program, and a restart or a boot does the rest.

use common::rig::Machine;

use super::failures::fail_at;
use super::interruptions::steps_of;
use super::legacy_node::{self, LegacyNode, UNITS, refused};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const VARIABLES: &str = "/etc/default/aspen-node";
const TO_SQLITE: &str = "sed -i s/=redb/=sqlite/ /etc/default/aspen-node";
/// The legacy program ignored the state directory, and kept its data below the working directory.
const UNIT: &str = "[Service]\nUser=kv\nStateDirectory=kv\nWorkingDirectory=/srv/kv\n\
                    EnvironmentFile=/etc/default/aspen-node\nExecStart=/usr/bin/aspen-node --node-id 1\n\
                    RestrictAddressFamilies=AF_INET AF_INET6\nRestart=always\n\
                    [Install]\nWantedBy=multi-user.target\n";
const SPEC: &str = "Name: aspen\nVersion: 0.0.9\nRelease: 1\nSummary: t\nLicense: t\nBuildArch: noarch\n\
                    AutoReq: no\n%description\nt\n%install\ncp -a /root/old/. %{buildroot}\n%files\n\
                    /usr/bin/aspen-node\n/usr/lib/systemd/system/aspen-node.service\n\
                    %config(noreplace) /etc/default/aspen-node\n";

/// A machine with a legacy package that has the program, the unit and its environment file.
pub(super) fn with_legacy_package(kind: Kind) -> Option<Host> {
    let host = legacy_node::machine(kind)?;
    install_legacy_package(&host, kind, UNIT);
    Some(host)
}

pub(super) fn install_legacy_package(host: &Machine, kind: Kind, unit: &str) {
    host.write("/root/old/usr/lib/systemd/system/aspen-node.service", unit);
    host.write(
        &format!("/root/old{VARIABLES}"),
        "ASPEN_STORAGE_BACKEND=redb\nASPEN_TEAM=storage\n",
    );
    host.ok("mkdir /root/old/usr/bin; mv /usr/local/bin/aspen-node /root/old/usr/bin");
    match kind {
        Kind::Deb => {
            host.write(
                "/root/old/DEBIAN/control",
                "Package: aspen\nVersion: 0.0.9\nArchitecture: all\nMaintainer: T <t@localhost>\nDescription: t\n",
            );
            host.write("/root/old/DEBIAN/conffiles", format!("{VARIABLES}\n"));
            host.ok("dpkg-deb -Zgzip --root-owner-group -b /root/old /root/legacy.deb");
            host.ok("dpkg -i /root/legacy.deb");
        }
        Kind::Rpm => {
            host.write("/root/legacy.spec", SPEC);
            host.ok("rpmbuild --quiet -bb --define '_rpmdir /root' /root/legacy.spec");
            host.ok("rpm --nodeps -i /root/noarch/*.rpm");
        }
    }
}

pub(super) fn packaged_node(host: &Host) -> LegacyNode<'_> {
    let node = LegacyNode::new(host, "aspen-node", "/srv/kv/data/node-1", "young", "kv");
    node.start();
    node
}

/// A legacy node in a unit of the operator's, which runs the packaged program.
pub(super) fn node_with<'a>(
    host: &'a Host,
    unit: &str,
    (recording, id): (&str, u64),
    port: u16,
    lines: &str,
) -> LegacyNode<'a> {
    let dir = format!("/srv/{port}");
    let mut node = LegacyNode::member(host, unit, &dir, (recording, id), "kv");
    node.port = port;
    let template = unit.split_inclusive('@').next().unwrap();
    host.write(
        &format!("{UNITS}/{template}.service"),
        format!(
            "[Install]\nWantedBy=multi-user.target\n[Service]\nUser=kv\nRestart=always\n\
             Environment=ASPEN_NODE_ID={id} ASPEN_DATA_DIR={dir} ASPEN_HTTP_ADDR=127.0.0.1:{port}\n\
             ExecStart=/usr/bin/aspen-node\n{lines}\n"
        ),
    );
    node.start();
    node
}

pub(super) fn journal_of(host: &Machine, unit: &str) -> String {
    host.ok(&format!("journalctl --sync; journalctl -o cat -u {unit}"))
}

#[test]
fn a_legacy_package_is_upgraded_restarted_written_to_rebooted_and_rolled_back() {
    for kind in [Kind::Deb, Kind::Rpm] {
        let Some(host) = with_legacy_package(kind) else {
            return;
        };
        let mut node = packaged_node(&host);
        let printed = match kind {
            Kind::Deb => host.dpkg("-i /root/this"),
            Kind::Rpm => host.rpm("-U /root/this"),
        };
        println!("{printed}");
        assert!(printed.contains("systemctl restart aspen-node"));
        assert!(!printed.contains("Do not restart"));
        assert_eq!(node.health(), "legacy on redb");
        assert!(node.ctl("rollback").contains("nothing to do"));

        if matches!(kind, Kind::Rpm) {
            host.reboot();
            node.wait_for("redb");
            node.write("on redb");
            let journal = journal_of(&host, "aspen-node");
            assert!(
                journal.contains("ASPEN_STORAGE_BACKEND=sqlite"),
                "{journal}"
            );
        }
        assert_eq!(host.property("aspen-node", "Type"), "notify");
        host.ok(&format!("{TO_SQLITE}; systemctl restart aspen-node"));
        node.assert_upgraded();
        node.write("later");
        host.reboot();
        node.wait_for("healthy");
        node.assert_upgraded();
        host.ok("aspenctl status");
        node.assert_backed_up();
        assert!(node.ctl("upgrade --keep-unit").contains("nothing to do"));

        node.ctl("rollback");
        node.assert_rolled_back();
        host.reboot();
        node.wait_for("legacy on");
        node.assert_rolled_back();
        host.ok("systemctl stop aspen-node");
        node.ctl("upgrade");
        node.assert_upgraded();
        assert_eq!(node.starts_on_redb(), 1);
    }
}

#[test]
fn a_node_that_the_legacy_package_stops_is_started_again_and_one_that_was_stopped_before_is_not() {
    let Some(host) = with_legacy_package(Kind::Deb) else {
        return;
    };
    let node = packaged_node(&host);
    let variables = "EnvironmentFile=/etc/default/aspen-node";
    node_with(&host, "resting", ("young", 1), 8081, variables);
    let prerm = "/var/lib/dpkg/info/aspen.prerm";
    host.write(prerm, "#!/bin/sh\nsystemctl stop aspen-node\n");
    host.ok(&format!("systemctl stop resting; chmod +x {prerm}"));

    let printed = host.dpkg("-i /root/this");
    assert!(node.health().contains(r#""storage":"redb""#), "{printed}");
    assert_eq!(host.property("resting", "ActiveState"), "inactive");
}

#[test]
fn a_node_that_needs_more_than_a_restart_fails_before_any_file_changes() {
    let Some(host) = with_legacy_package(Kind::Deb) else {
        return;
    };
    let sqlite = "EnvironmentFile=/etc/default/aspen-node";
    let open = node_with(&host, "open", ("young", 1), 8081, sqlite);
    node_with(&host, "member", ("cluster", 2), 8082, sqlite);
    node_with(&host, "volatile", ("young", 1), 8083, "");
    node_with(&host, "moved", ("young", 1), 8084, sqlite);
    node_with(&host, "unseen@a", ("young", 1), 8085, sqlite);
    host.ok("systemctl disable -q --now unseen@a");
    let printed = host.dpkg("-i /root/this");
    assert!(printed.contains("volatile.service keeps its keys in memory"));
    // Other machines had no access to the node on 8081.
    host.ok(&format!(
        "{TO_SQLITE}; mv /srv/8084 /srv/elsewhere
         sed -i s/127.0.0.1/0.0.0.0/ {UNITS}/open.service; systemctl daemon-reload"
    ));

    let files = || host.snapshot("/srv /etc/aspen /etc/systemd") + &host.ok("find /srv");
    let before = files();
    for (unit, reason) in [
        ("open", "other machines can reach"),
        ("member", "3 members of a legacy cluster"),
        ("volatile", "in memory"),
        ("moved", "/srv/8084"),
    ] {
        refused(&host, &format!("systemctl restart {unit}"), 1);
        assert_eq!(host.property(unit, "ActiveState"), "failed");
        let journal = journal_of(&host, unit);
        println!("{journal}");
        assert!(journal.contains(reason) && journal.contains("No file was changed"));
    }
    host.ok("systemctl start unseen@a");
    host.wait_until("journalctl -u unseen@a | grep 'did not find this unit'");
    host.ok("systemctl stop unseen@a");
    assert_eq!(files(), before);

    host.ok(&format!(
        "sed -i s/0.0.0.0/127.0.0.1/ {UNITS}/open.service; systemctl daemon-reload"
    ));
    open.ctl("upgrade --unit open --keep-unit");
    open.assert_upgraded();
    open.ctl("rollback --unit open");
    open.assert_rolled_back();
    let printed = refused(&host, "aspenctl upgrade --unit member --yes", 78);
    assert!(printed.contains("--cluster"), "{printed}");
}

#[test]
fn units_of_any_shape_go_on_after_a_boot_during_the_installation_and_can_go_back() {
    let Some(host) = with_legacy_package(Kind::Deb) else {
        return;
    };
    let redb = "Environment=ASPEN_STORAGE_BACKEND=redb";
    host.write(
        "/opt/run",
        "export ASPEN_STORAGE_BACKEND=sqlite\naspen-node\n",
    );
    let wrapper =
        "Environment=ASPEN_STORAGE_BACKEND=sqlite\nExecStart=\nExecStart=/bin/sh /opt/run";
    let mut nodes = [
        node_with(&host, "kv@a", ("young", 1), 8081, redb),
        node_with(&host, "wrapped", ("sqlite", 1), 8082, wrapper),
        node_with(&host, "guarded", ("young", 1), 8083, redb),
    ];
    // As release 1.0.0 has left a legacy unit.
    let guard = format!("{UNITS}/guarded.service.d/zz-aspenctl-guard.conf");
    host.write(
        &guard,
        format!("[Unit]\nRefuseManualStart=yes\nConditionPathExists=!{guard}\n"),
    );
    host.ok("dpkg --unpack /root/this");
    host.reboot();
    host.wait_until("systemctl is-failed kv@a && systemctl is-failed wrapped");
    host.dpkg("--configure aspen");
    host.ok("systemctl start guarded");
    for node in &mut nodes {
        node.wait_for("healthy");
        node.write("later");
    }
    let [instance, wrapped, guarded] = &nodes;
    host.ok("systemctl restart wrapped");
    wrapped.assert_upgraded();
    assert!(
        guarded
            .ctl("upgrade --unit guarded --keep-unit")
            .contains("aspenctl rollback")
    );

    // The undo of a rollback that fails at the start of the legacy node.
    let rollback = "rollback --unit guarded";
    let step = steps_of(&host, rollback).len() - 2;
    assert!(fail_at(&host, rollback, step).contains("was undone"));
    guarded.assert_upgraded();

    assert!(instance.health().contains("redb"));
    instance.ctl("rollback --unit kv@a");
    instance.assert_rolled_back();
    for node in [wrapped, guarded] {
        node.ctl(&format!("rollback --unit {}", node.unit));
        node.assert_rolled_back();
    }
}

#[test]
fn no_summary_offers_a_rollback_without_the_legacy_program() {
    let Some(host) = with_legacy_package(Kind::Deb) else {
        return;
    };
    let node = packaged_node(&host);
    host.dpkg("-i /root/this");
    assert!(
        host.ok("aspenctl upgrade --dry-run")
            .contains("which is running")
    );
    host.ok("systemctl stop aspen-node; rm /usr/bin/aspen-node.legacy");
    let printed = node.ctl("upgrade");
    let (plan, summary) = printed.split_once("Done.").unwrap();
    assert!(plan.contains("rollback will not work") && !summary.contains("rollback"));
    node.assert_upgraded();
}
