//! Each command is killed before each of its steps, or the machine loses its power there. Either
//! command then ends with a serving node and every row.
//!
//! Except in the long form, a step gets one of the eight combinations of unit, mishap and next command.

use common::rig::Machine;
use serde_json::Value;

use super::legacy_node::{self, LegacyNode, UNITS};
use crate::packages::artifacts::Kind;

/// The steps that `command` would do now.
pub(super) fn steps_of(machine: &Machine, command: &str) -> Vec<String> {
    let plan = machine.ok(&format!("aspenctl {command} --dry-run --json"));
    let plan: Value = serde_json::from_str(&plan).unwrap();
    serde_json::from_value(plan["steps"].clone()).unwrap()
}

/// Puts the machine back to a legacy node that runs on the recording.
pub(super) fn reset(machine: &Machine, node: &mut LegacyNode<'_>) {
    node.ctl("rollback");
    let unit = &node.unit;
    machine.ok(&format!(
        "systemctl stop {unit}; rm -rf {UNITS}/{unit}.service.d"
    ));
    node.put_data();
    node.start();
    machine.ok("sync -f /");
}

/// Runs `command` up to a crash point.
pub(super) fn interrupt(machine: &Machine, command: &str, point: &str, cuts_power: bool) {
    println!("{command} is interrupted at {point}; power cut: {cuts_power}");
    let killed = format!("ASPEN_TEST_CRASH_AT='{point}' aspenctl {command} --yes || exit $?");
    legacy_node::refused(machine, &format!("{{ {killed}; }}"), 137);
    if cuts_power {
        machine.cut_power();
    }
}

fn interrupt_each_step(unit: &str, command: &str) {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, unit, "kill-tore-state-machine");
    let prepare = |node: &mut LegacyNode<'_>| {
        reset(&host, node);
        // Starting it is a step only while it is inactive, and the steps must keep their numbers.
        host.ok("systemctl stop network-online.target");
        if command == "rollback" {
            node.ctl("upgrade");
            node.write("later");
        }
    };
    prepare(&mut node);
    let steps = steps_of(&host, command);
    let numbers = common::seed::steps(&steps, "Stop").into_iter();
    let mut points: Vec<_> = numbers.map(|n| (n - 1, format!("step {n}"))).collect();
    if command == "rollback" {
        // Within the swap of the files.
        let within = ["rename raft-log.redb", "remove directory new"].map(str::to_owned);
        points.extend((steps.len()..).zip(within));
    }
    let is_exhaustive = common::load::times(0, 1) == 1;
    let first_case = usize::try_from(common::seed::seed() % 8).unwrap();
    for (turn, (at, point)) in points.into_iter().enumerate() {
        for case in 0..8 {
            let is_chosen = case == (first_case + 3 * turn) % 8 || is_exhaustive;
            if !is_chosen || (case & 1 == 0) != (unit == "aspen-node") {
                continue;
            }
            let cuts_power = case & 2 != 0;
            let next = if case & 4 == 0 { "upgrade" } else { "rollback" };
            let starts = node.starts_on_redb();
            interrupt(&host, command, &point, cuts_power);
            // Before its guard, the legacy node has not been stopped, and a boot starts it as ever.
            let is_untouched = command == "upgrade" && at < 2;
            if is_untouched {
                host.wait_until("curl -s localhost:8080 | grep redb");
            }
            node.ctl(next);
            let is_still_on_redb = host.ok("curl -s localhost:8080/health") == "legacy on redb";
            if next == "upgrade" {
                node.assert_upgraded();
            } else if is_still_on_redb {
                let stop = steps.iter().position(|it| it.starts_with("Stop")).unwrap();
                assert!(command == "upgrade" && at <= stop);
            } else {
                node.assert_rolled_back();
            }
            assert_eq!(
                node.starts_on_redb(),
                starts + usize::from(is_untouched && cuts_power)
            );
            prepare(&mut node);
        }
    }
}

#[test]
fn an_upgrade_of_a_unit_with_the_packaged_name_may_end_anywhere() {
    interrupt_each_step("aspen-node", "upgrade");
}

#[test]
fn an_upgrade_of_a_unit_with_another_name_may_end_anywhere() {
    interrupt_each_step("kv", "upgrade");
}

#[test]
fn a_rollback_to_a_unit_with_the_packaged_name_may_end_anywhere() {
    interrupt_each_step("aspen-node", "rollback");
}

#[test]
fn a_rollback_to_a_unit_with_another_name_may_end_anywhere() {
    interrupt_each_step("kv", "rollback");
}
