//! The plan of `aspenctl upgrade --via`.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::config::cluster_file::ClusterFile;
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::{Plan, Undo};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::reports::{self, has_steps, members_with, plan_of, remote_step};
use crate::ctl::machine::rollback;
use crate::ctl::machine::steps::{ClusterStep, Step};

/// What a member has found. One that has nothing to do reports none of it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MemberFacts {
    port: Option<u16>,
    /// Whether no upgrade has begun there.
    is_new: bool,
    running: bool,
    has_lost_writes: bool,
    applied: Option<u64>,
    members: Option<BTreeSet<u64>>,
    voters: BTreeSet<u64>,
}

pub(super) fn run_on_all(
    template: &str,
    mut file: ClusterFile,
    is_live: bool,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let arguments = reports::upgrade_arguments(is_live);
    let reports: MemberReports<MemberFacts> =
        RemoteMachines::of_file(template, &file).dry_run(arguments)?;
    reports::take_ports(&mut file, |id| reports[&id].found.port);
    let plan = plan(
        &RemoteMachines::of_file(template, &file),
        &file,
        &reports,
        arguments,
    )?;
    plan.carry_out(consent, json, || {
        reports::summary(reports::SAME_DATA, &file)
    })
}

/// All members at the same time: the releases cannot talk to each other.
fn plan(
    machines: &RemoteMachines,
    file: &ClusterFile,
    reports: &MemberReports<MemberFacts>,
    arguments: &str,
) -> Result<Plan, Refusal> {
    require_fitting_members(machines, reports)?;
    let mut plan = plan_of(machines, reports, "upgrade");
    let what = "Replace the legacy nodes, at the same time,";
    let ids = members_with(reports, |report| {
        has_steps(report) && !report.found.has_lost_writes
    });
    plan.add_all(remote_step(machines, ids, arguments, what));
    // These wait for a leader, and meanwhile keep other members of their host from beginning.
    let ids = members_with(reports, |report| {
        has_steps(report) && report.found.has_lost_writes
    });
    plan.add_all(remote_step(
        machines,
        ids,
        arguments,
        "Replace the legacy nodes that have lost writes",
    ));
    let access = ClusterAccess::to_all(file);
    if reports
        .values()
        .all(|report| report.found.is_new && report.found.running)
    {
        let machines = machines.clone();
        let access = access.clone();
        let undo = Undo::Opposite(Box::new(move || undo(&machines, &access)));
        let outcome =
            "the legacy nodes run again, unless a quorum of the members has been upgraded";
        plan.undo_steps_so_far(undo, outcome.to_owned());
    }
    plan.add(ClusterStep::StoreAddresses(access.clone()));
    plan.add(ClusterStep::CompareData(access));
    Ok(plan)
}

fn undo(machines: &RemoteMachines, access: &ClusterAccess) -> Result<Vec<Step>, CtlError> {
    if access.members_soon().is_some() {
        let why = "a quorum of the members has been upgraded, and the cluster serves.";
        return Err(CtlError::Transient(why.to_owned()));
    }
    Ok(rollback::via::read_and_plan(machines)?.steps)
}

/// The member that has applied most knows the members best. One that has lost writes only seems to have.
fn require_fitting_members(
    machines: &RemoteMachines,
    reports: &MemberReports<MemberFacts>,
) -> Result<(), Refusal> {
    let lost = members_with(reports, |report| report.found.has_lost_writes);
    let facts = reports.values().map(|report| &report.found);
    let intact = facts.filter(|found| !found.has_lost_writes && found.members.is_some());
    let best = intact.max_by_key(|found| found.applied);
    let listed = BTreeSet::from_iter(machines.ids());
    let voters = best.map_or(&listed, |found| &found.voters);
    if !lost.is_empty() && 2 * lost.iter().filter(|id| voters.contains(id)).count() >= voters.len()
    {
        return Err(Refusal::NoSoundMajority(lost));
    }
    // Once a member has this release, the cluster may have changed its members.
    let is_untouched = reports.values().all(|report| report.found.is_new);
    match best.and_then(|found| found.members.clone()) {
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
