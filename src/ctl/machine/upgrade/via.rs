//! The plan of `aspenctl upgrade --via`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::reports::{has_steps, members_with, plan_of, remote_step};
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::ClusterStep;

/// The arguments of the command on each member.
pub(super) fn arguments(is_live: bool) -> &'static str {
    if is_live {
        "upgrade --cluster - --with-others --live"
    } else {
        "upgrade --cluster - --with-others"
    }
}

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
    let access = ClusterAccess::to_all(&machines.file);
    plan.add(ClusterStep::StoreAddresses(access.clone()));
    plan.add(ClusterStep::CompareData(access));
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
