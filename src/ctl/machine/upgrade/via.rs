//! The plan of `aspenctl upgrade --via`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::reports::{
    has_steps, members_with, plan_of, remote_step, take_ports,
};
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::Step;

/// All members at the same time: the releases cannot talk to each other. `machines` gets the ports that
/// the legacy nodes have.
pub(super) fn plan(machines: &mut RemoteMachines, is_live: bool) -> Result<Plan, CtlError> {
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
        .push(Step::StoreAddresses(ClusterAccess::to_all(&machines.file)));
    plan.steps
        .push(Step::CompareData(ClusterAccess::to_all(&machines.file)));
    Ok(plan)
}

/// The member that has applied most knows the members best. One that has lost writes only seems to have.
fn require_fitting_members(
    machines: &RemoteMachines,
    reports: &MemberReports,
) -> Result<(), Refusal> {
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
        return Err(Refusal::NoSoundMajority(lost));
    }
    // Once a member has this release, the cluster may have changed its members.
    let is_untouched = reports.values().all(|it| it["found"]["is_new"] == true);
    match best.map(|found| ids(&found["members"])) {
        Some(stored) if is_untouched && !stored.is_empty() && stored != listed => {
            Err(Refusal::OtherMembers {
                stored,
                listed,
                may_be_behind: false,
            })
        }
        _ => Ok(()),
    }
}
