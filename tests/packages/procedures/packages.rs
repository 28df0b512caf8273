//! The packages never harm a legacy node, and never lead to an empty store.

use super::legacy_node::{self, LegacyNode, PROGRAM, UNITS, refused, usual_unit};
use super::unit_settings::{node_in, on_host};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

/// Runs `test` for the .deb and for the RPM.
fn with_each_package(test: impl Fn(&Host, Kind)) {
    for kind in [Kind::Deb, Kind::Rpm] {
        if let Some(host) = legacy_node::machine(kind) {
            test(&host, kind);
        }
    }
}

fn install(host: &Host, kind: Kind) -> String {
    match kind {
        Kind::Deb => host.dpkg("-i /root/this"),
        Kind::Rpm => host.rpm("-U /root/this"),
    }
}

fn purge(host: &Host, kind: Kind) -> String {
    match kind {
        Kind::Deb => host.dpkg("-P aspen"),
        Kind::Rpm => host.rpm("-e aspen"),
    }
}

#[test]
fn a_packaged_node_that_was_started_is_replaced_if_it_is_empty_and_named_otherwise() {
    on_host(|host| {
        let flags = "--data-dir /srv/kv --http-addr 127.0.0.1:8181";
        let mut node = node_in(host, "/srv/kv", "", flags);
        node.port = 8181;
        node.start();
        host.dpkg("-i /root/this");
        refused(host, "systemctl enable -q --now aspen-node", 1);
        host.ok("touch /var/lib/aspen/start-empty; systemctl start aspen-node; aspenctl put own 1");
        assert!(
            host.ok("aspenctl upgrade --dry-run")
                .contains("so not this node")
        );
        host.ok("aspenctl delete own");
        assert!(node.ctl("upgrade").contains("takes its place"));
        node.assert_exports_rows("");
    });
}

#[test]
fn a_legacy_unit_that_is_put_back_does_not_start_and_an_upgrade_mends_it() {
    on_host(|host| {
        let mut node = legacy_node::usual(host, "aspen-node", "young");
        node.ctl("upgrade");
        node.write("later");
        host.write(&format!("{UNITS}/aspen-node.service"), usual_unit());
        host.write("/usr/local/bin/aspen-node", PROGRAM);
        host.write("/etc/aspen/config.toml", "node_id = 1\n");
        host.ok("chmod +x /usr/local/bin/aspen-node; systemctl daemon-reload");
        refused(host, "systemctl restart aspen-node", 1);
        host.wait_until(
            "journalctl -u aspen-node | grep 'is the legacy unit. Run aspenctl upgrade'",
        );
        node.ctl("upgrade");
        node.assert_upgraded();
        assert!(node.ctl("upgrade").contains("nothing to do"));
        node.ctl("rollback");
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), 1);
    });
}

#[test]
fn a_legacy_node_at_the_packaged_paths_outlasts_an_installation_and_a_purge() {
    with_each_package(|host, kind| {
        let node = LegacyNode::new(host, "aspen-node", "/var/lib/aspen", "sqlite", "kv");
        host.write(
            "/etc/aspen/config.toml",
            "node_id = 1\ndata_dir = \"/var/lib/aspen\"\n",
        );
        host.write("/etc/default/aspen-node", "ASPEN_STORAGE_BACKEND=sqlite\n");
        host.write(
            &format!("{UNITS}/aspen-node.service"),
            "[Service]\nUser=kv\nEnvironmentFile=/etc/default/aspen-node\n\
             ExecStart=/usr/local/bin/aspen-node --config /etc/aspen/config.toml\n[Install]\nWantedBy=multi-user.target\n",
        );
        host.ok("chown root:kv /etc/aspen/config.toml; chmod 640 /etc/aspen/config.toml");
        node.start();
        let assert_boots = || {
            host.reboot();
            node.wait_for("legacy on");
            node.assert_rolled_back();
        };
        install(host, kind);
        assert_boots();
        for is_upgraded_first in [false, true] {
            if is_upgraded_first {
                install(host, kind);
                node.ctl("upgrade");
                node.ctl("rollback");
                host.ok("systemctl stop aspen-node");
            }
            let printed = purge(host, kind);
            assert!(!printed.contains("rm -r"), "{printed}");
            assert_boots();
        }
    });
}

#[test]
fn an_upgraded_node_serves_its_data_or_does_not_start() {
    with_each_package(|host, kind| {
        let mut node = node_in(host, "/srv/kv", "", "--data-dir /srv/kv");
        node.start();
        install(host, kind);
        node.ctl("upgrade");
        node.write("later");
        let printed = purge(host, kind);
        assert!(
            matches!(kind, Kind::Rpm) || printed.contains("/srv/kv"),
            "{printed}"
        );
        install(host, kind);
        host.ok("systemctl start aspen-node");
        node.assert_upgraded();

        // As the purge of a legacy package does, whose conffile it was.
        host.ok("rm /etc/aspen/config.toml");
        refused(host, "systemctl restart aspen-node", 1);
        purge(host, kind);
        install(host, kind);
        refused(host, "systemctl start aspen-node", 1);
        node.ctl("upgrade");
        node.assert_upgraded();
    });
}

#[test]
fn an_upgrade_mends_a_configuration_that_is_put_back_or_says_what_is_wrong() {
    on_host(|host| {
        const FILE: &str = "/etc/aspen/config.toml";
        let former = "node_id = 1\ndata_dir = \"/srv/kv\"\n";
        host.write(FILE, former);
        let mut node = node_in(host, "/srv/kv", "", &format!("--config {FILE}"));
        node.start();
        host.dpkg("-i /root/this");
        node.ctl("upgrade");
        node.write("later");
        for change in [
            format!("chown root:kv {FILE}; ! systemctl restart aspen-node"),
            format!("echo 'storage_backend = \"redb\"' >>{FILE}"),
            format!("sed -i /data_dir/d {FILE}; systemctl stop aspen-node"),
        ] {
            host.ok(&format!("echo '{former}' >{FILE}; {change}"));
            assert!(node.ctl("upgrade").contains("as it was at the upgrade"));
            node.assert_upgraded();
        }
        host.configure("\"sqlite\"", "\"redb\"");
        assert!(refused(host, "aspenctl upgrade --yes", 78).contains("they choose redb"));
        host.ok(&format!("echo '{former}' >{FILE}"));
        assert!(node.ctl("upgrade").contains("nothing to do"));
        assert_eq!(node.starts_on_redb(), 1);
    });
}

#[test]
fn a_kept_unit_starts_only_the_packaged_program_and_a_removal_names_it() {
    with_each_package(|host, kind| {
        let node = node_in(host, "/srv/kv", "ExecStartPost=true", "--data-dir /srv/kv");
        node.start();
        install(host, kind);
        node.ctl("upgrade --keep-unit");
        host.ok("install /usr/local/bin/aspen-node /usr/bin/aspen-node");
        refused(host, "systemctl restart kv", 1);
        let printed = refused(host, "aspenctl upgrade --keep-unit --yes", 78);
        assert!(printed.contains("is the legacy program"), "{printed}");
        assert_eq!(host.ok("cat /var/log/legacy/node-1"), "redb");
        assert!(purge(host, kind).contains("kv.service needs this package"));

        install(host, kind);
        host.ok(printed
            .split_once("run: ")
            .unwrap()
            .1
            .lines()
            .next()
            .unwrap());
        node.assert_upgraded();
    });
}
