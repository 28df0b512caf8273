//! The states in which a failure leaves an upgrade, and the ways out of them.

use serde_json::json;

use super::legacy_node::{self, UNITS, refused};
use crate::packages::artifacts::Kind;

/// A drop-in for the service.
const SABOTAGE: &str = "/etc/systemd/system/aspen-node.service.d/test.conf";

/// The recording has writes that are only in its Raft log.
#[test]
fn after_a_start_that_is_refused_either_command_ends_with_every_row() {
    for command in ["upgrade", "rollback"] {
        let Some(host) = legacy_node::machine(Kind::Deb) else {
            return;
        };
        let node = legacy_node::usual(&host, "kv", "kill-tore-state-machine");
        host.write(
            "/opt/run",
            "#!/bin/sh\nASPEN_HTTP__MAX_CONNECTIONS=none exec /usr/bin/aspen-node\n",
        );
        host.write(
            SABOTAGE,
            "[Service]\nExecStart=\nExecStart=/bin/sh /opt/run\n",
        );
        let printed = refused(&host, "aspenctl upgrade --yes", 78);
        assert!(
            printed.contains("MAX_CONNECTIONS") && printed.contains("was undone"),
            "{printed}"
        );
        node.assert_rolled_back();
        host.reboot();
        node.wait_for("legacy on");
        if command == "upgrade" {
            host.ok(&format!("rm {SABOTAGE}"));
            node.ctl(command);
            node.assert_upgraded();
        } else {
            node.ctl(command);
            node.assert_rolled_back();
        }
        assert_eq!(node.starts_on_redb(), 1);
    }
}

/// Runs `command` up to the step with the text `step`, fills the disk there, and lets it go on.
fn fill_disk_before(host: &common::rig::Machine, command: &str, step: &str) {
    let number = super::interruptions::steps_of(host, command)
        .iter()
        .position(|it| it.contains(step))
        .unwrap()
        + 1;
    let script = format!(
        "ASPEN_TEST_PAUSE_AT='step {number}' aspenctl {command} --yes &
         until grep -q 'State:.T' /proc/$!/status; do sleep 0.05; done
         fallocate -l $(($(df -B1 --output=avail /var/lib/aspen | tail -1) - 2000000)) /var/lib/aspen/filler
         kill -CONT $!; wait $!"
    );
    let printed = refused(host, &format!("{{ {script}; }}"), 74);
    assert!(printed.contains("o write is lost"), "{printed}");
    host.ok("rm /var/lib/aspen/filler");
}

#[test]
fn after_a_full_disk_either_command_ends_with_every_row() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, "aspen-node", "snapshotted");
    // Root may use the reserve of the file system, so only the node itself runs out of space.
    fill_disk_before(&host, "upgrade", "Start aspen-node");
    node.ctl("upgrade");
    node.assert_upgraded();
    node.write("later");
    fill_disk_before(&host, "rollback", "Copy all keys");
    node.ctl("upgrade");
    node.assert_upgraded();
    fill_disk_before(&host, "rollback", "Copy all keys");
    node.ctl("rollback");
    node.assert_rolled_back();
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn a_rollback_during_a_live_migration_keeps_its_writes_and_names_the_limits() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, "kv", "snapshotted");
    host.write(
        SABOTAGE,
        "[Service]\nEnvironment=ASPEN_TEST_HOLD_FILE=/var/lib/aspen/hold\n",
    );
    host.write("/var/lib/aspen/hold", "rename state-machine.db");
    host.ok("systemd-run -q --unit upgrading aspenctl upgrade --live --yes");
    host.wait_until(
        "journalctl -u upgrading | grep -e 'serves while it migrates. If' -e aspenctl:",
    );
    host.ok("systemctl is-active upgrading");
    host.wait_until("test -e '/var/lib/aspen/rename state-machine.db'");
    host.ok("systemctl stop upgrading");

    let pairs: Vec<_> = (0..101)
        .map(|n| (format!("pair {n}"), "kept".to_owned()))
        .collect();
    node.post(
        "/write",
        &json!({"command": {"SetMulti": {"pairs": pairs}}}),
    );
    node.rows.extend(pairs);
    let plan = host.ok("aspenctl rollback --dry-run");
    assert!(plan.contains("one of 101 pairs"), "{plan}");
    host.ok(&format!("test ! -e {}/state-machine.db", node.dir));
    node.ctl("rollback");
    node.assert_rolled_back();
}

#[test]
fn a_legacy_node_that_does_not_take_sqlite_is_stopped_again() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    node.ctl("upgrade");
    host.write(
        "/usr/local/bin/aspen-node.legacy",
        "#!/bin/sh\ncd data/node-1\nexec sleep infinity 3<metadata.redb 4>raft-log.redb\n",
    );
    let printed = refused(&host, "aspenctl rollback --yes", 78);
    assert!(printed.contains("no SQLite backend"), "{printed}");
    host.ok(&format!(
        "test -e {UNITS}/kv.service.d/zz-aspenctl-guard.conf"
    ));
    node.assert_upgraded();
}

/// Regression test: the tokens outlived a rollback, and the settings that went with them did not.
#[test]
fn the_plan_names_what_clients_and_other_units_need_and_an_upgrade_keeps_earlier_settings() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    host.write(
        &format!("{UNITS}/shop.service"),
        "[Unit]\nRequires=kv.service\n[Service]\nExecStart=sleep infinity\n",
    );
    host.ok("systemctl start shop");
    let printed = node.ctl("upgrade");
    assert!(
        printed.contains("shop.service") && printed.contains("legacy clients work"),
        "{printed}"
    );
    host.ok("systemctl is-active shop");

    host.configure("#max_connections = 2048", "max_connections = 77");
    host.write(
        "/etc/credstore/aspen-node.http.token",
        "the-token-of-clients",
    );
    node.ctl("rollback");
    assert!(node.ctl("upgrade").contains("legacy clients do not work"));
    host.ok("grep -x 'max_connections = 77' /etc/aspen/config.toml");
    node.assert_exports_rows("");
}

#[test]
fn the_commands_that_are_printed_for_corrupt_legacy_data_end_with_a_serving_node() {
    // Only the log of the first recording has every write.
    for (recording, is_found_late, kept) in [("snapshotted", false, 700), ("restarted", true, 643)]
    {
        let Some(host) = legacy_node::machine(Kind::Deb) else {
            return;
        };
        let node = legacy_node::usual(&host, "kv", recording);
        let file = format!("{}/state-machine.redb", node.dir);
        let corrupt = format!(
            "for at in $(grep -oba '{}' {file} | cut -d: -f1); do
               printf X | dd of={file} bs=1 seek=$at conv=notrunc status=none; done",
            node.rows["app/137/größe"]
        );
        let printed = if is_found_late {
            let script = format!(
                "{{ ASPEN_TEST_PAUSE_AT='step 1' aspenctl upgrade --yes &
                 until grep -q 'State:.T' /proc/$!/status; do sleep 0.05; done
                 {corrupt}; kill -CONT $!; wait $!; }}"
            );
            refused(&host, &script, 65)
        } else {
            host.ok(&corrupt);
            let printed = legacy_node::refused_beforehand(&host, "upgrade", 65);
            assert!(printed.contains("run: systemctl stop kv.service\n"));
            host.ok("systemctl stop kv.service");
            printed
        };
        let advice = printed
            .lines()
            .find(|line| line.contains("run `aspenctl upgrade`"));
        let (_, step) = advice.expect(&printed).rsplit_once(": ").unwrap();
        host.ok(&common::operator::confirmed(step));
        node.ctl("upgrade");
        assert_eq!(host.ok("aspenctl export -").lines().count(), kept);
        node.ctl("rollback");
        assert_eq!(node.starts_on_redb(), 1);
    }
}
