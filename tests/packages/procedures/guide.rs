//! The legacy migration guide's verification and rollback, word for word, as root and against the package.

use common::manual::steps;

use super::legacy_node::{self, LegacyNode, refused};
use super::unit_settings::on_host;
use crate::packages::host::Host;

const GUIDE: &str = include_str!("../../fixtures/migration-guide-excerpt.md");

#[test]
fn the_guide_verifies_and_rolls_back_an_upgraded_node() {
    on_host(|host| {
        upgrade_verify_and_roll_back(host);
        assert!(has_crash_points(host));
    });
}

fn upgrade_verify_and_roll_back(host: &Host) {
    let mut node = legacy_node::usual(host, "aspen-node", "young");
    node.ctl("upgrade");
    // The operator fills in the time, and takes the first of two alternatives.
    let follow = |heading| {
        let commands = steps(GUIDE, heading)[0].replace("TIMESTAMP", "*");
        host.ok(&format!(
            "cd /var/lib/aspen; {}",
            commands.split("# Or").next().unwrap()
        ))
    };
    assert!(follow("6. Verify Node Health").contains(r#"{"status":"healthy","storage":"sqlite","#));
    node.rows.insert("test_key".into(), "test_value".into());
    follow("1. Stop the Node");
    follow("2. Restore from Backup");
    let setting = steps(GUIDE, "3. Update Configuration")[0]
        .lines()
        .last()
        .unwrap();
    host.configure("storage_backend = \"sqlite\"", setting);
    follow("4. Restart Node");
    assert!(follow("5. Verify Recovery").contains(r#""storage":"redb""#));
    node.assert_exports_rows("");
}

#[test]
fn the_offline_tool_names_the_command_that_keeps_the_legacy_program_from_starting_again() {
    on_host(migrate_offline);
}

fn migrate_offline(host: &Host) {
    let node = legacy_node::usual(host, "aspen-node", "young");
    let note = host.ok(&format!(
            "systemctl stop aspen-node; cd {}
             /usr/bin/aspen-migrate --source state-machine.redb --target state-machine.db --verify 2>&1 >/dev/null",
            node.dir
        ));
    node.ctl(note.rsplit_once("run: aspenctl ").unwrap().1);
    node.assert_upgraded();
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn the_release_package_migrates_and_rolls_back() {
    for procedure in [upgrade_verify_and_roll_back, migrate_offline] {
        let Some(host) = Host::with_release_package() else {
            return;
        };
        legacy_node::prepare(&host);
        procedure(&host);
        assert!(!has_crash_points(&host), "the package has a debug build");
    }
}

/// Only a debug build has them.
fn has_crash_points(host: &Host) -> bool {
    host.printed("grep -cF ASPEN_TEST_CRASH_AT /usr/bin/aspen-node")
        .trim()
        != "0"
}

/// The node's user can write the configuration, but not the unit.
#[test]
fn a_start_takes_another_users_directory_only_if_the_unit_names_it() {
    let Some(host) = Host::installed() else {
        return;
    };
    let node = LegacyNode::new(&host, "", "/srv/kv", "young", "daemon");
    host.ok("ln -s /srv/kv /var/lib/aspen/link");
    let before = host.snapshot("/srv");
    for dir in ["/var/lib/aspen/link", "/srv/kv"] {
        host.write(
            "/etc/aspen/config.toml",
            format!("[node]\ndata_dir = '{dir}'\n"),
        );
        refused(&host, "systemctl restart aspen-node", 1);
        assert_eq!(host.snapshot("/srv"), before);
    }
    host.write(
        "/etc/systemd/system/aspen-node.service.d/data.conf",
        "[Service]\nReadWritePaths=/srv/kv\n",
    );
    host.ok("touch /srv/kv/other; systemctl daemon-reload; systemctl restart aspen-node; test -O /srv/kv/other");
    node.assert_upgraded();
}
