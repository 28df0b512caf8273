//! The plan of `aspenctl upgrade --via`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::{Plan, Undo};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::reports::{has_steps, members_with, plan_of, remote_step};
use crate::ctl::machine::rollback;
use crate::ctl::machine::steps::{ClusterStep, Step};

/// All members at the same time: the releases cannot talk to each other.
pub(super) fn plan(
    machines: &RemoteMachines,
    reports: &MemberReports,
    arguments: &str,
) -> Result<Plan, Refusal> {
    require_fitting_members(machines, reports)?;
    let mut plan = plan_of(machines, reports, "upgrade");
    let what = "Replace the legacy nodes, at the same time,";
    let ids = members_with(reports, has_steps);
    plan.add_all(remote_step(machines, ids, arguments, what));
    if reports
        .values()
        .all(|report| report["found"]["is_new"] == true && report["found"]["running"] == true)
    {
        let machines = machines.clone();
        let undo = Undo::Opposite(Box::new(move || undo(&machines)));
        let outcome =
            "the legacy nodes run again, unless a quorum of the members has been upgraded";
        plan.undo_steps_so_far(undo, outcome.to_owned());
    }
    let access = ClusterAccess::to_all(&machines.file);
    plan.add(ClusterStep::StoreAddresses(access.clone()));
    plan.add(ClusterStep::CompareData(access));
    Ok(plan)
}

fn undo(machines: &RemoteMachines) -> Result<Vec<Step>, CtlError> {
    if ClusterAccess::to_all(&machines.file)
        .members_soon()
        .is_some()
    {
        let why = "a quorum of the members has been upgraded, and the cluster serves.";
        return Err(CtlError::Transient(why.to_owned()));
    }
    Ok(rollback::via::read_and_plan(machines)?.steps)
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
