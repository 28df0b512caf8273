//! `upgrade`, `join` and `rollback` with `--via`: a dry run on every member, and then a plan whose steps
//! run the same command there.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::config::cluster_file::ClusterFile;

use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::cluster::with_port;
use crate::ctl::machine::obstacle::MachineObstacle;
use crate::ctl::machine::plan::{FactSheet, MachinePlan};
use crate::ctl::machine::steps::MachineStep;

/// The members whose report has what `is_wanted` accepts.
fn members_with(reports: &MemberReports, is_wanted: impl Fn(&Value) -> bool) -> Vec<u64> {
    let wanted = reports.iter().filter(|(_, report)| is_wanted(report));
    wanted.map(|(id, _)| *id).collect()
}

fn has_steps(report: &Value) -> bool {
    report["status"] == "planned"
}

fn remote_step(
    machines: &RemoteMachines,
    ids: Vec<u64>,
    arguments: &str,
    what: &str,
) -> Option<MachineStep> {
    (!ids.is_empty()).then(|| MachineStep::Remote {
        purpose: format!("{what} on {}", machines.hosts(&ids)),
        machines: Box::new(machines.clone()),
        ids,
        arguments: arguments.to_owned(),
    })
}

/// All members at the same time: the releases cannot talk to each other. `machines` gets the ports that
/// the legacy nodes have.
pub(super) fn upgrade(
    machines: &mut RemoteMachines,
    is_live: bool,
) -> Result<MachinePlan, CtlError> {
    let mut arguments = "upgrade --cluster - --with-others".to_owned();
    if is_live {
        arguments += " --live";
    }
    let reports = machines.dry_run(&arguments)?;
    take_ports(machines, &reports);
    require_fitting_members(machines, &reports)?;
    let mut plan = plan_of(machines, &reports, "upgrade");
    let what = "Replace the legacy nodes, at the same time,";
    plan.steps.extend(remote_step(
        machines,
        members_with(&reports, has_steps),
        &arguments,
        what,
    ));
    plan.steps
        .push(MachineStep::StoreAddresses(ClusterAccess::to_all(
            &machines.file,
        )));
    plan.steps
        .push(MachineStep::CompareData(ClusterAccess::to_all(
            &machines.file,
        )));
    Ok(plan)
}

/// A legacy node keeps the port of its API, which the file need not name.
fn take_ports(machines: &mut RemoteMachines, reports: &MemberReports) {
    for (id, line) in &mut machines.file.members {
        let port = reports[id]["found"]["port"]
            .as_u64()
            .and_then(|it| it.try_into().ok());
        line.http = line
            .http
            .take()
            .or(port.map(|port| with_port(&line.peer, port)));
    }
}

/// The member that has applied most knows the members best. One that has lost writes only seems to have.
fn require_fitting_members(
    machines: &RemoteMachines,
    reports: &MemberReports,
) -> Result<(), MachineObstacle> {
    let lost = members_with(reports, |it| it["found"]["has_lost_writes"] == true);
    let sound = reports
        .iter()
        .filter(|(id, _)| !lost.contains(id))
        .map(|(_, report)| &report["found"]);
    let best = sound
        .filter(|found| found["members"].is_array())
        .max_by_key(|found| found["applied"].as_u64());
    let ids = |list: &Value| -> BTreeSet<u64> {
        serde_json::from_value(list.clone()).unwrap_or_default()
    };
    let listed = BTreeSet::from_iter(machines.ids());
    let voters = best.map_or_else(|| listed.clone(), |found| ids(&found["voters"]));
    if !lost.is_empty() && 2 * lost.iter().filter(|id| voters.contains(id)).count() >= voters.len()
    {
        return Err(MachineObstacle::NoSoundMajority(lost));
    }
    // Once a member has this release, the cluster may have changed its members.
    let is_untouched = reports.values().all(|it| it["found"]["is_new"] == true);
    match best.map(|found| ids(&found["members"])) {
        Some(stored) if is_untouched && !stored.is_empty() && stored != listed => {
            Err(MachineObstacle::OtherMembers {
                stored,
                listed,
                may_be_behind: false,
            })
        }
        _ => Ok(()),
    }
}

/// Members with data and founders go first. The others are added one at a time, so that each gets an id
/// of its own.
pub(super) fn join(machines: &mut RemoteMachines, replaces: bool) -> Result<MachinePlan, CtlError> {
    let arguments = if replaces {
        "join - --replace"
    } else {
        "join -"
    };
    let reports = machines.dry_run(arguments)?;
    take_ports(machines, &reports);
    let mut plan = plan_of(machines, &reports, "join");
    let with_action = |action: &str| members_with(&reports, |it| it["found"]["action"] == action);
    // A restart of all at once would interrupt the cluster.
    for id in with_action("keep") {
        plan.steps.extend(remote_step(
            machines,
            vec![id],
            arguments,
            "Renew the settings and the certificate",
        ));
    }
    plan.steps.extend(remote_step(
        machines,
        with_action("found"),
        arguments,
        "Found the cluster",
    ));
    for id in with_action("join") {
        plan.steps.extend(remote_step(
            machines,
            vec![id],
            arguments,
            "Join the cluster",
        ));
    }
    plan.steps
        .push(MachineStep::CompareData(ClusterAccess::to_all(
            &machines.file,
        )));
    Ok(plan)
}

/// No legacy node starts before all members have the same files. So a member that has them is the source
/// for the others, also in a later run.
pub(super) fn rollback(machines: &RemoteMachines) -> Result<MachinePlan, CtlError> {
    let reports = machines.dry_run("rollback --stage check")?;
    let mut plan = plan_of(machines, &reports, "rollback");
    let with_state = |state: &str| members_with(&reports, |it| it["found"]["state"] == state);
    let without_files = with_state("needs_files");
    let with_files = with_state("has_files");
    if !without_files.is_empty() {
        if with_files.is_empty() && without_files.len() < reports.len() {
            return Err(MachineObstacle::UpgradeUnfinished.into());
        }
        plan.steps.push(MachineStep::ShareLegacyFiles {
            machines: Box::new(machines.clone()),
            source: with_files.first().copied(),
            targets: without_files,
        });
    }
    let ids = members_with(&reports, has_steps);
    plan.steps.extend(remote_step(
        machines,
        ids,
        "rollback --stage finish",
        "Start the legacy nodes",
    ));
    Ok(plan)
}

/// A plan that shows what each member has found, and has no steps yet.
fn plan_of(machines: &RemoteMachines, reports: &MemberReports, verb: &str) -> MachinePlan {
    let mut plan = MachinePlan {
        found: FactSheet::new(format!("Asked {} members.", reports.len())),
        after_failure: format!("Remove the cause, and run aspenctl {verb} again in the same way."),
        ..MachinePlan::default()
    };
    let mut warned: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, report) in reports {
        let message = report["message"].as_str().unwrap_or_default();
        let lines = report["lines"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let text: String = lines.map(|line| format!("\n  {line}")).collect();
        plan.found.add_text(
            &format!("\n{}: {message}{text}", machines.host(*id)),
            json!({"members": reports}),
        );
        for warning in report["warnings"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            warned.entry(warning).or_default().push(*id);
        }
    }
    plan.warnings = warned
        .iter()
        .map(|(warning, ids)| format!("{}: {warning}", machines.hosts(ids)))
        .collect();
    plan
}

/// The summary of a cluster that serves.
pub(super) fn summary(file: &ClusterFile) -> FactSheet {
    let mut sheet =
        FactSheet::new("Done. The cluster serves, and its members hold the same data.".to_owned());
    let Ok(members) = ClusterAccess::to_all(file).members_now() else {
        return sheet;
    };
    let scheme = if file.ca.is_some() { "https" } else { "http" };
    for member in &members.members {
        let role = if member.voter { "voter" } else { "learner" };
        let http = member.http.as_deref().unwrap_or_default();
        sheet.add(
            &format!("node {}", member.id),
            &format!("{role}, {scheme}://{http}"),
            json!({"members": members.members}),
        );
    }
    sheet
}
