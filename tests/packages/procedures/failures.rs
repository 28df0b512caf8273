//! Each step of each command fails. A node then serves every confirmed write, and the same command
//! succeeds when it is run again.

use std::collections::BTreeSet;

use common::rig::Machine;
use common::seed;

use super::clusters::{VIA, legacy_cluster, members, on_machines, run, voters};
use super::interruptions::{reset, steps_of};
use super::legacy_node::{self, LegacyNode, UNITS, refused};
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const RESTORE: &str = "restore --from /root/backup.db --replace";

pub(super) fn fail_at(machine: &Machine, command: &str, step: usize) -> String {
    let failing = format!("ASPEN_TEST_FAIL_AT='step {step}' aspenctl {command} --yes");
    let printed = refused(machine, &failing, 74);
    println!("$ {failing}\n{printed}");
    printed
}

/// By default, the two names of the legacy unit share the steps between them.
fn fail_each_step_of_upgrade_and_rollback(unit: &str) {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, unit, "kill-tore-state-machine");
    let mut steps = BTreeSet::from_iter(seed::steps(&steps_of(&host, "upgrade"), "Stop"));
    node.ctl("upgrade");
    // The plan of a rollback is the longer one.
    let rollback = steps_of(&host, "rollback");
    let last = rollback.len();
    steps.extend(seed::steps(&rollback, "Stop"));
    // This failure has the most to undo.
    steps.insert(last - 1);
    let is_exhaustive = common::load::times(0, 1) == 1;
    let parity = usize::try_from(seed::seed() % 2).unwrap() + usize::from(unit == "kv");
    let is_chosen = |step: &usize| {
        (step + parity).is_multiple_of(2)
            || is_exhaustive
            || (step + 1 >= last && !seed::is_sampled())
    };
    for step in steps.into_iter().filter(is_chosen) {
        reset(&host, &mut node);
        let starts = node.starts_on_redb();
        let upgrade = steps_of(&host, "upgrade");
        if step <= upgrade.len() {
            let printed = fail_at(&host, "upgrade", step);
            assert!(printed.contains("is running."), "{printed}");
            if step == upgrade.len() {
                node.assert_upgraded();
            } else if upgrade[..step - 1].iter().any(|it| it.starts_with("Stop")) {
                assert!(printed.contains("SetMulti"), "{printed}");
                node.assert_rolled_back();
            } else {
                assert_eq!(node.health(), "legacy on redb");
                host.ok(&format!("test ! -e {UNITS}/{unit}.service.d"));
            }
        }
        node.ctl("upgrade");
        node.write("later");
        let printed = fail_at(&host, "rollback", step);
        assert!(printed.contains("is running."), "{printed}");
        if step == last {
            node.assert_rolled_back();
        } else {
            node.assert_upgraded();
            node.write("after the undo");
        }
        node.ctl("rollback");
        node.assert_rolled_back();
        assert_eq!(node.starts_on_redb(), starts);
    }
}

#[test]
fn upgrade_and_rollback_of_a_unit_with_the_packaged_name() {
    fail_each_step_of_upgrade_and_rollback("aspen-node");
}

#[test]
fn upgrade_and_rollback_of_a_unit_with_another_name() {
    fail_each_step_of_upgrade_and_rollback("kv");
}

#[test]
fn an_upgrade_in_the_same_second_as_an_undone_one_can_be_rolled_back() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "aspen-node", "young");
    // What an undone upgrade leaves, for each second in which the next one can begin.
    host.ok(
        "now=$(date +%s); for second in $(seq 0 600); do
        : >/etc/aspen/config.toml.upgrade-of-$(date -u -d @$((now + second)) +%Y%m%d-%H%M%S); done",
    );
    node.ctl("upgrade");
    node.ctl("rollback");
    node.assert_rolled_back();
    let written = host.printed("find /etc/aspen -name 'config.toml.upgrade-of-*' -size +0");
    assert!(written.trim().ends_with("-2"), "{written}");
}

#[test]
fn a_node_that_is_not_the_planned_one_is_not_done() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    let drop_in = format!("{UNITS}/aspen-node.service.d/test.conf");
    for (option, part) in [
        ("--http-addr 127.0.0.1:8081", "not on 127.0.0.1:8080"),
        ("--data-dir /tmp/empty", "not the data in"),
    ] {
        // No plan can know what a program does.
        host.write(
            "/opt/run",
            format!("#!/bin/sh\nmkdir /tmp/empty; touch /tmp/empty/start-empty\nexec /usr/bin/aspen-node {option}\n"),
        );
        host.write(&drop_in, "[Service]\nExecStart=\nExecStart=/opt/run\n");
        host.ok("chmod +x /opt/run; systemctl daemon-reload");
        let printed = refused(&host, "aspenctl upgrade --yes", 78);
        assert!(
            printed.contains(part) && !printed.contains("Done"),
            "{printed}"
        );
        node.assert_rolled_back();
    }
}

#[test]
fn an_undo_that_fails_or_is_killed_says_so_and_either_command_carries_on() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    let drop_in = format!("{UNITS}/aspen-node.service.d/test.conf");
    host.write(&drop_in, "[Service]\nExecStartPre=/bin/false\n");
    let printed = refused(
        &host,
        "ASPEN_TEST_FAIL_AT='undo 5' aspenctl upgrade --yes",
        75,
    );
    for part in ["was not undone", "The node is down.", "aspenctl rollback"] {
        assert!(printed.contains(part), "{printed}");
    }
    let killed = "{ ASPEN_TEST_CRASH_AT='undo 7' aspenctl upgrade --yes || exit $?; }";
    refused(&host, killed, 137);
    host.ok(&format!("rm {drop_in}"));
    node.ctl("upgrade");
    node.assert_upgraded();
    assert_eq!(node.starts_on_redb(), 1);
}

#[test]
fn a_restore_brings_the_former_data_and_settings_back() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.configure("\"sqlite\"", "\"redb\"");
    host.ok(
        "echo ASPEN_STORAGE_BACKEND=redb >/etc/default/aspen-node; systemctl start aspen-node
         aspenctl put one 1; aspenctl backup /root/backup.db",
    );
    let plan = steps_of(&host, RESTORE);
    let last = plan.len();
    let settings = || host.snapshot("/etc/systemd /etc/aspen/config.toml /etc/default/aspen-node");
    let before = settings();
    for step in seed::steps(&plan[..last - 1], "Stop") {
        host.ok(&format!("aspenctl put after-backup {step}"));
        fail_at(&host, RESTORE, step);
        assert_eq!(host.ok("aspenctl get after-backup"), step.to_string());
        assert_eq!(settings(), before);
        assert_eq!(host.property("aspen-node", "UnitFileState"), "disabled");
    }
    // A node that has served the backup may have confirmed writes, so it stays.
    fail_at(&host, RESTORE, last);
    assert_eq!(host.ok("aspenctl list --keys-only"), "one");
    run(&host, &format!("aspenctl {RESTORE} --yes"));
}

#[test]
fn the_upgrade_of_this_release_on_redb_and_a_repair_start_the_node_again() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.configure("\"sqlite\"", "\"redb\"");
    host.ok("systemctl start aspen-node; aspenctl put one 1");
    for step in 1..steps_of(&host, "upgrade").len() {
        fail_at(&host, "upgrade", step);
        host.ok("curl -s localhost:8080/health | grep redb; grep '^storage.*redb' /etc/aspen/config.toml");
    }
    host.ok("aspenctl upgrade --yes; aspenctl backup /root/backup.db; aspenctl checkpoint
         runuser -u aspen -- sqlite3 /var/lib/aspen/state-machine.db 'DELETE FROM state_machine_kv'");
    for step in 1..=3 {
        assert!(fail_at(&host, "repair", step).contains("aspen-node.service is running."));
    }
    host.ok("aspenctl repair --yes; aspenctl get one");
}

#[test]
fn a_join_that_changes_a_working_member_brings_its_settings_back() {
    let Some(host) = Host::running() else { return };
    host.ok("aspenctl put one 1; aspenctl cluster-file /root/cluster.toml 1=127.0.0.1");
    let join = "join /root/cluster.toml";
    let settings = || host.snapshot("/etc/systemd /etc/aspen /etc/credstore /etc/aspen-api");
    let before = settings();
    let plan = steps_of(&host, join);
    let last = plan.len();
    for step in seed::steps(&plan[..last - 1], "Stop") {
        fail_at(&host, join, step);
        host.ok("curl -sf localhost:8080/api/kv/one");
        assert_eq!(settings(), before);
    }
    // The cluster has stored the new address by then, so the new settings stay.
    assert!(fail_at(&host, join, last).contains("aspen-node.service is running."));
    host.ok("aspenctl get one");
    host.ok(&format!(
        "aspenctl {join} --yes; aspenctl get one; ! curl -sf localhost:8080/api/kv/one"
    ));
}

/// systemd cannot reload a unit that waits for its restart.
#[test]
fn a_join_whose_node_had_no_room_to_start_is_repeated_at_once() {
    let Some(host) = Host::installed() else {
        return;
    };
    let long_pause = "[Service]\nRestartSec=1h\n";
    host.write(
        "/etc/systemd/system/aspen-node.service.d/pause.conf",
        long_pause,
    );
    host.ok("aspenctl cluster-file /root/cluster.toml 1=127.0.0.1");
    let join = "aspenctl join /root/cluster.toml --yes";
    // The disk fills after the command's check. Root may use the reserve of the file system, so only the node
    // runs out of space.
    let script = format!(
        "{{ ASPEN_TEST_PAUSE_AT='step 1' {join} &
         until grep -q 'State:.T' /proc/$!/status; do sleep 0.05; done
         fallocate -l $(df -B1 --output=avail /var/lib/aspen | tail -1) /var/lib/aspen/filler
         kill -CONT $!; wait $!; }}"
    );
    let printed = refused(&host, &script, 74);
    assert!(
        printed.contains("the disk is full") && !printed.contains("--replace"),
        "{printed}"
    );
    host.ok(&format!(
        "rm /var/lib/aspen/filler; {join}; aspenctl put one 1"
    ));
}

#[test]
fn an_undone_rollback_does_not_revive_a_token_that_was_rotated() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "young");
    host.ok("aspenctl cluster-file /root/cluster.toml 1=127.0.0.1");
    node.ctl("upgrade --cluster /root/cluster.toml");
    let file = "/etc/credstore/aspen-node.http.token";
    let token = "the-token-that-has-replaced-the-first";
    host.write(file, token);
    let last = steps_of(&host, "rollback").len();
    assert!(fail_at(&host, "rollback", last - 1).contains("was undone"));
    assert_eq!(host.ok(&format!("cat {file}")), token);
    node.assert_exports_rows("");
}

/// Stands in for ssh. On the hosts in `$HOSTS`, the commands that have `$IN` fail at `$AT`.
pub(super) const FAILING_SSH: &str = r#"host=$1; shift
    case "$HOSTS $*" in *$host*"$IN"*--yes*) set -- "ASPEN_TEST_FAIL_AT='$AT'" "$@" ;; esac
    exec ssh "$host" "$@""#;

#[test]
fn a_cluster_comes_back_unless_a_quorum_has_changed_its_release() {
    on_machines(3, |machines| {
        let mut nodes = legacy_cluster(machines, "cluster", &[1, 2, 3]);
        let first = &machines[0];
        first.write("/root/failing", FAILING_SSH);
        run(
            first,
            "aspenctl cluster-file cluster.toml --insecure 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        let fail = |command: &str, hosts: &str, part: &str, step: usize| {
            let via =
                format!("HOSTS={hosts} IN={part} AT=\"step {step}\" sh /root/failing {{host}}");
            let printed = refused(
                first,
                &format!("aspenctl {command} --via '{via}' --yes"),
                74,
            );
            println!("{printed}");
            printed
        };
        let upgrade = "upgrade --cluster /root/cluster.toml";
        let plan = steps_of(first, upgrade);
        let give = 1 + plan.iter().position(|it| it.starts_with("Give")).unwrap();
        let on_all = |script| machines.iter().for_each(|machine| drop(machine.ok(script)));
        on_all("touch /var/log/legacy/no-leader");
        let printed = fail(upgrade, "10.0.0.2,10.0.0.3", "upgrade", give);
        assert!(printed.contains("SetMulti") && printed.contains("/add-peer"));
        assert!(!printed.contains("aspenctl rollback"));
        on_all("rm /var/log/legacy/no-leader");
        nodes.iter().for_each(LegacyNode::assert_rolled_back);

        let give = 1 + steps_of(first, upgrade)
            .iter()
            .position(|it| it.starts_with("Give"))
            .unwrap();
        assert!(fail(upgrade, "10.0.0.3", "upgrade", give).contains("a quorum"));
        nodes[0].write("by two");
        run(first, &format!("aspenctl {upgrade} {VIA}"));

        // The others have stopped by then, and wait for this member.
        assert!(fail("rollback", "10.0.0.2", "prepare", 4).contains("was undone"));
        assert_eq!(members(first), voters([1, 2, 3]));
        // This member cannot store the files for the legacy release, which the others may have by then.
        machines[1].ok("touch /var/lib/aspen/data/node-2/rollback-unfinished");
        let printed =
            common::rig::text(&first.run(&format!("aspenctl rollback {VIA} 2>&1")).stdout);
        assert!(printed.contains("was undone"), "{printed}");
        machines[1].ok("rm /var/lib/aspen/data/node-2/rollback-unfinished");
        assert_eq!(members(first), voters([1, 2, 3]));
        nodes[0].write("after the undo");
        assert!(fail("rollback", "10.0.0.2,10.0.0.3", "finish", 7).contains("was undone"));
        assert_eq!(members(first), voters([1, 2, 3]));
        run(first, &format!("aspenctl rollback {VIA}"));
        let rows = nodes[0].rows.clone();
        for node in &mut nodes {
            node.rows.clone_from(&rows);
            node.assert_rolled_back();
            assert_eq!(node.starts_on_redb(), 1);
        }
    });
}
