//! A restore, and the upgrade of a whole cluster, are broken before each of their steps. The same
//! command then ends with nodes that serve every row.
//!
//! A plan has only the steps that the machine still lacks, so a step's number changes from run to run.
//! The tests choose a step by its text.

use common::rig::Machine;
use serde_json::Value;

use super::clusters::{VIA, legacy_cluster, members, on_machines, run, voters};
use super::interruptions::steps_of;
use super::legacy_node::refused;
use crate::packages::host::Host;

const RESTORE: &str = "restore --from /root/backup.db --replace";
const UPGRADE: &str = "upgrade --cluster /root/cluster.toml";
/// Stands in for ssh. It has the command on the second machine killed at `$BREAK_AT`.
const BREAKING_SSH: &str = r#"host=$1; shift
    case "$host $*" in "10.0.0.2 "*--yes*) set -- "ASPEN_TEST_CRASH_AT='$BREAK_AT'" "$@" ;; esac
    exec ssh "$host" "$@""#;

/// The crash point before `step`, which `plan` must have.
fn point_before(step: &str, plan: &[String]) -> String {
    let Some(index) = plan.iter().position(|it| it == step) else {
        panic!("{step} is not in {plan:#?}");
    };
    println!("The next break is before: {step}");
    format!("step {}", index + 1)
}

fn assert_has_steps(plan: &[String], beginnings: &[&str]) {
    for beginning in beginnings {
        let is_planned = plan.iter().any(|step| step.starts_with(beginning));
        assert!(is_planned, "{beginning} is not in {plan:#?}");
    }
}

fn kill_at(machine: &Machine, command: &str, point: &str) {
    let killed = format!("ASPEN_TEST_CRASH_AT='{point}' aspenctl {command} || exit $?");
    refused(machine, &format!("{{ {killed}; }}"), 137);
}

/// Starts a new node with a key that the backup lacks. Its file and a variable both name redb, so that a
/// restore has every step to do.
fn start_on_redb(host: &Host) {
    host.ok(
        "systemctl disable -q --now aspen-node; systemctl reset-failed
         find /var/lib/aspen -mindepth 1 -delete; touch /var/lib/aspen/start-empty
         echo ASPEN_STORAGE_BACKEND=redb >/etc/default/aspen-node",
    );
    host.configure(
        r#"storage_backend = "sqlite""#,
        r#"storage_backend = "redb""#,
    );
    host.ok("systemctl enable -q --now aspen-node; aspenctl put after-backup set-aside");
}

fn assert_restored(host: &Host) {
    assert_eq!(host.ok("aspenctl list --keys-only"), "one\ntwo");
    assert_eq!(host.ok("aspenctl get two"), "2");
    host.ok("aspenctl put after-restore kept; systemctl is-enabled aspen-node");
    // The former files are together in one directory.
    host.ok("cd /var/lib/aspen; test ! -e set-aside.unfinished
         former=$(dirname set-aside-*/state-machine.redb)
         test -s $former/raft-log.redb; grep -q after-backup $former/state-machine.redb");
}

#[test]
fn a_restore_that_is_killed_before_any_step_ends_when_it_is_run_again() {
    let Some(host) = Host::running() else { return };
    host.ok("aspenctl put one 1; aspenctl put two 2; aspenctl backup /root/backup.db");
    start_on_redb(&host);
    let plan = steps_of(&host, RESTORE);
    assert_has_steps(
        &plan,
        &[
            "Set the data aside",
            "Restore",
            "Change the backend",
            "Set cluster.storage_backend",
        ],
    );
    let numbers = common::seed::steps(&plan, "Stop").into_iter();
    let mut points = Vec::from_iter(numbers.map(|number| format!("step {number}")));
    // While the data is set aside.
    points.extend(["rename raft-log.redb", "rename state-machine.redb"].map(str::to_owned));
    let command = format!("{RESTORE} --yes");
    for point in points {
        println!("The restore is killed at {point}");
        assert_eq!(steps_of(&host, RESTORE), plan);
        kill_at(&host, &command, &point);
        run(&host, &format!("aspenctl {command}"));
        assert_restored(&host);
        start_on_redb(&host);
    }
}

/// The steps that the controlling command would do now.
fn steps_of_controller(controller: &Machine) -> Vec<String> {
    steps_of(controller, &format!("{UPGRADE} --via 'ssh {{host}}'"))
}

/// The steps that it would have node 2 do now.
fn steps_of_member(controller: &Machine) -> Vec<String> {
    let dry_run = format!("aspenctl {UPGRADE} --via 'ssh {{host}}' --dry-run --json");
    let plan: Value = serde_json::from_str(&controller.ok(&dry_run)).unwrap();
    serde_json::from_value(plan["found"]["members"]["2"]["steps"].clone()).unwrap()
}

fn kill_controller_before(controller: &Machine, step: &str) {
    let point = point_before(step, &steps_of_controller(controller));
    kill_at(controller, &format!("{UPGRADE} {VIA}"), &point);
}

fn kill_member_before(controller: &Machine, step: &str) {
    let point = point_before(step, &steps_of_member(controller));
    let via = format!("BREAK_AT=\"{point}\" sh /root/breaking {{host}}");
    let command = format!("aspenctl {UPGRADE} --via '{via}' --yes");
    let printed = refused(controller, &command, 75);
    assert!(printed.contains("node 2 on 10.0.0.2"), "{printed}");
}

/// Each run goes on from what the last one has left.
#[test]
fn the_upgrade_of_a_cluster_ends_after_a_break_before_each_step_of_a_member_and_of_the_controller()
{
    on_machines(3, |machines| {
        let nodes = legacy_cluster(machines, "cluster", &[1, 2, 3]);
        let controller = &machines[0];
        controller.write("/root/breaking", BREAKING_SSH);
        run(
            controller,
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        let controller_plan = steps_of_controller(controller);
        let member_plan = steps_of_member(controller);
        assert_has_steps(
            &controller_plan,
            &["Replace", "Have the cluster store", "Compare"],
        );
        assert_has_steps(
            &member_plan,
            &["Stop", "Rename", "Give the data", "Start", "Wait"],
        );

        let (replace_nodes, later_steps) = controller_plan.split_first().unwrap();
        kill_controller_before(controller, replace_nodes);
        for number in common::seed::steps(&member_plan, "Stop") {
            kill_member_before(controller, &member_plan[number - 1]);
        }
        for step in later_steps {
            kill_controller_before(controller, step);
        }
        run(controller, &format!("aspenctl {UPGRADE} {VIA}"));

        assert_eq!(members(controller), voters([1, 2, 3]));
        for node in &nodes {
            node.assert_exports_rows("");
            assert_eq!(node.starts_on_redb(), 1);
        }
        machines[1].ok("aspenctl put later kept");
    });
}
