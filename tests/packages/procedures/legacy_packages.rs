//! A legacy package that has files of ours, and the system's tools around its node.

use super::legacy_node::{self, LegacyNode, PROGRAM};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const UNIT: &str = "[Service]\nUser=kv\nEnvironmentFile=/etc/default/kv\n\
                    ExecStart=/usr/bin/aspen-node --node-id 1 --data-dir /srv/kv\n\
                    [Install]\nWantedBy=multi-user.target\n";
/// What an installation that fails, or is removed again, must leave as it was.
const STATE: &str = "find /usr/bin/aspen* /usr/lib/systemd/system/aspen* /etc/systemd/system/aspen* /etc/default/kv \
                     /etc/aspen-* /var/lib/misc -type f -exec sha256sum {} + 2>/dev/null | sort; dpkg-divert --list aspen";

/// Builds and installs `/root/legacy`, and starts its node. Its scripts stop, disable and mask the unit, and
/// delete its user. Those of the .deb also delete its data.
fn legacy_package<'a>(host: &'a Host, kind: Kind, name: &str, unit: &str) -> LegacyNode<'a> {
    let node = LegacyNode::new(host, unit, "/srv/kv", "young", "kv");
    let unit_file = format!("/lib/systemd/system/{unit}.service");
    host.write("/root/tree/usr/bin/aspen-node", PROGRAM);
    host.write(&format!("/root/tree{unit_file}"), UNIT);
    host.write("/root/tree/etc/default/kv", "ASPEN_STORAGE_BACKEND=redb\n");
    host.ok("rm /usr/local/bin/aspen-node; chmod 755 /root/tree/usr/bin/aspen-node");
    let stop = format!("systemctl disable --now {unit}");
    let mask = format!("systemctl mask {unit} || :");
    match kind {
        Kind::Deb => {
            host.ok(&format!(
                r#"mkdir /root/tree/DEBIAN; cd /root/tree/DEBIAN
                printf 'Package: {name}\nVersion: 2025.12.06\nArchitecture: all\nMaintainer: T <t@localhost>\nDescription: t\n' >control
                echo /etc/default/kv >conffiles
                printf '#!/bin/sh\n{stop}\n' >prerm
                printf '#!/bin/sh\n{mask}; userdel -f kv; rm -rf /srv/kv; exit 0\n' >postrm
                chmod 755 prerm postrm; dpkg-deb -Zgzip --root-owner-group -b /root/tree /root/legacy"#
            ));
            host.dpkg("-i /root/legacy");
        }
        Kind::Rpm => {
            host.write(
                "/root/legacy.spec",
                format!(
                    "%global __os_install_post %{{nil}}\n\
                     Name: {name}\nVersion: 2025.12.06\nRelease: 1\nSummary: t\nLicense: t\nBuildArch: noarch\n%description\nt\n\
                     %install\ncp -a /root/tree/. %{{buildroot}}\n\
                     %files\n/usr/bin/aspen-node\n{unit_file}\n%config(noreplace) /etc/default/kv\n\
                     %preun\n{stop}\n\
                     %postun\nuserdel -f kv; if [ $1 = 0 ]; then {mask}; else systemctl try-restart {unit}; fi\n"
                ),
            );
            host.ok("rpmbuild --quiet -bb --define '_rpmdir /root' /root/legacy.spec; mv /root/noarch/* /root/legacy");
            host.rpm("-i /root/legacy");
        }
    }
    node.start();
    node
}

fn migrate(host: &Host, node: &mut LegacyNode<'_>) {
    assert!(node.health().contains("redb"));
    host.ok(&format!(
        "sed -i s/redb/sqlite/ /etc/default/kv; systemctl restart {}",
        node.unit
    ));
    node.write("later");
    node.assert_upgraded();
}

fn assert_boots_and_rolls_back(host: &Host, node: &LegacyNode<'_>) {
    node.assert_upgraded();
    host.reboot();
    node.wait_for("healthy");
    node.assert_upgraded();
    node.ctl("rollback");
    node.assert_rolled_back();
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn a_legacy_deb_of_another_name_may_be_reinstalled_and_purged() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_package(&host, Kind::Deb, "kv-store", "aspen-node");
    let before = host.ok(STATE);
    host.ok("head -c 3000000 /root/this >/root/cut; ! dpkg -i /root/cut");
    assert_eq!(host.ok(STATE), before);
    host.dpkg("-i /root/this");
    host.dpkg("-r aspen");
    assert_eq!(host.ok(STATE), before);

    host.dpkg("-i /root/this");
    let restarts = host.ok("needrestart -r a -m a 2>&1 </dev/null");
    assert!(!restarts.contains("aspen-node"), "{restarts}");
    migrate(&host, &mut node);
    for change in ["-i /root/legacy", "-r kv-store", "-P kv-store"] {
        host.dpkg(change);
        assert_eq!(host.ok("dpkg --verify aspen"), "", "{change}");
        node.assert_upgraded();
    }
    assert_boots_and_rolls_back(&host, &node);
}

#[test]
fn a_legacy_rpm_of_another_name_may_be_reinstalled_and_erased() {
    let Some(host) = legacy_node::machine(Kind::Rpm) else {
        return;
    };
    let mut node = legacy_package(&host, Kind::Rpm, "kv-store", "aspen-node");
    let before = host.ok(STATE);
    host.rpm("-i /root/this");
    host.rpm("-e aspen");
    assert_eq!(host.ok(STATE), before);

    host.rpm("-i /root/this");
    migrate(&host, &mut node);
    for change in ["--reinstall /root/legacy", "-e kv-store"] {
        host.rpm(change);
        host.ok("cd /usr/libexec/aspen; find usr -type f | while read -r file; do cmp $file /$file; done");
        node.assert_upgraded();
    }
    assert_boots_and_rolls_back(&host, &node);
}

#[test]
fn a_unit_outlasts_the_legacy_package_that_ours_replaces() {
    for kind in [Kind::Deb, Kind::Rpm] {
        let Some(host) = legacy_node::machine(kind) else {
            return;
        };
        let mut node = legacy_package(&host, kind, "aspen", "kv");
        match kind {
            Kind::Deb => host.dpkg("-i /root/this"),
            Kind::Rpm => host.rpm("-U /root/this"),
        };
        host.ok("systemctl is-enabled aspen-backup.timer");
        migrate(&host, &mut node);
        let printed = host.printed(match kind {
            Kind::Deb => "dpkg -i /root/legacy",
            Kind::Rpm => {
                "rpm --nodeps -U /root/legacy || rpm --nodeps -U --oldpackage /root/legacy"
            }
        });
        assert!(
            printed.contains("first run: aspenctl rollback"),
            "{printed}"
        );
        if let Some((_, forget)) = printed.split_once("legacy one, run:\n") {
            host.ok(forget.lines().next().unwrap());
        }
        assert_boots_and_rolls_back(&host, &node);
        // After that, a downgrade gets its own program.
        match kind {
            Kind::Deb => host.dpkg("-i /root/legacy"),
            Kind::Rpm => host.rpm("-U --oldpackage /root/legacy"),
        };
        host.ok("cmp /root/tree/usr/bin/aspen-node /usr/bin/aspen-node");
    }
}

#[test]
fn a_removal_does_not_put_the_legacy_program_back_on_migrated_data() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_package(&host, Kind::Deb, "kv-store", "aspen-node");
    host.dpkg("-i /root/this");
    migrate(&host, &mut node);
    host.dpkg("-P aspen");
    // Nothing of ours is left to hold these scripts back.
    host.ok("rm /var/lib/dpkg/info/kv-store.p*rm");
    host.dpkg("-i /root/legacy");
    host.ok("test ! -e /usr/bin/aspen-node");
    host.dpkg("-i /root/this");
    host.ok("systemctl start aspen-node");
    assert_boots_and_rolls_back(&host, &node);
}

#[test]
fn a_purge_after_a_rollback_keeps_the_conffiles_of_the_legacy_package() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_package(&host, Kind::Deb, "aspen", "aspen-node");
    host.dpkg("-i /root/this");
    migrate(&host, &mut node);
    node.ctl("rollback");
    host.dpkg("-P aspen");
    host.reboot();
    node.wait_for("legacy on");
    node.assert_rolled_back();
}
