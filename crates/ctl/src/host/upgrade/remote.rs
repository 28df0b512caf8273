//! The plan of `aspenctl upgrade --via`.

use std::collections::BTreeSet;

use super::member::MemberUpgradeFacts;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::remote::{MemberReports, RemoteHosts};
use crate::host::plan::reports::{self, has_steps, members_with, plan_of, remote_step};
use crate::host::plan::{Plan, Undo};
use crate::host::refusal::Refusal;
use crate::host::rollback;
use crate::host::steps::{ClusterStep, Step};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::os::exit::Exit;

pub(super) fn run_on_all(
    template: &str,
    mut file: ClusterFile,
    is_live: bool,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let arguments = reports::upgrade_arguments(is_live);
    let reports: MemberReports<MemberUpgradeFacts> = RemoteHosts::of_file(template, &file)
        .dry_run(arguments)
        .map_err(with_advice_for_lost_members)?;
    reports::take_ports(&mut file, |id| reports[&id].found.port);
    let mut plan = plan(
        &RemoteHosts::of_file(template, &file),
        &file,
        &reports,
        arguments,
    )?;
    if !reports.values().any(has_steps) && ClusterAccess::to_all(&file).has_stored_addresses() {
        plan = plan.without_steps("all members are upgraded");
    }
    plan.carry_out(consent, json, || {
        reports::summary(reports::SAME_DATA, &file)
    })
}

fn with_advice_for_lost_members(mut error: CtlError) -> CtlError {
    if let CtlError::Host(refusals) = &mut error {
        for refusal in refusals {
            if let Refusal::OfMember { reason, exit } = refusal
                && *exit == Exit::TemporaryFailure.code()
            {
                reason.push_str(
                    "\nIf that machine is lost for good, leave it in the file, and run this command without \
                     --via on all other members within ten minutes. They must be a majority of the voters. \
                     When the commands wait for the lost member, remove it with aspenctl members remove",
                );
            }
        }
    }
    error
}

/// All members at the same time: the releases cannot talk to each other.
fn plan(
    remotes: &RemoteHosts,
    file: &ClusterFile,
    reports: &MemberReports<MemberUpgradeFacts>,
    arguments: &str,
) -> Result<Plan, Refusal> {
    require_fitting_members(remotes, reports)?;
    let mut plan = plan_of(remotes, reports, "upgrade");
    let what = "Replace the legacy nodes, at the same time,";
    let ids = members_with(reports, |report| {
        has_steps(report) && !report.found.has_lost_writes
    });
    plan.add_all(remote_step(remotes, ids, arguments, what));
    // These wait for a leader, and meanwhile keep other members of their host from beginning.
    let ids = members_with(reports, |report| {
        has_steps(report) && report.found.has_lost_writes
    });
    plan.add_all(remote_step(
        remotes,
        ids,
        arguments,
        "Replace the legacy nodes that have lost writes",
    ));
    let access = ClusterAccess::to_all(file);
    if reports
        .values()
        .all(|report| report.found.is_new && report.found.running)
    {
        let asked = remotes.clone();
        plan.warnings_after_undo = Some(Box::new(move || {
            rollback::remote::warnings_after_undo(&asked)
        }));
        let remotes = remotes.clone();
        let access = access.clone();
        let undo = Undo::Opposite(Box::new(move || undo(&remotes, &access)));
        let outcome =
            "the legacy nodes run again, unless a quorum of the members has been upgraded";
        plan.undo_steps_so_far(undo, outcome.to_owned());
    }
    plan.add(ClusterStep::StoreAddresses(access.clone()));
    plan.add(ClusterStep::CompareData(access));
    Ok(plan)
}

fn undo(remotes: &RemoteHosts, access: &ClusterAccess) -> Result<Vec<Step>, CtlError> {
    if access.members_soon().is_some() {
        let reason = "a quorum of the members has been upgraded, and the cluster serves.";
        return Err(CtlError::Transient(reason.to_owned()));
    }
    Ok(rollback::remote::read_and_plan(remotes)?.steps)
}

/// The member that has applied most knows the members best. One that has lost writes only seems to have.
fn require_fitting_members(
    remotes: &RemoteHosts,
    reports: &MemberReports<MemberUpgradeFacts>,
) -> Result<(), Refusal> {
    let lost = members_with(reports, |report| report.found.has_lost_writes);
    let facts = reports.values().map(|report| &report.found);
    let intact = facts.filter(|found| !found.has_lost_writes && found.members.is_some());
    let best = intact.max_by_key(|found| found.applied);
    let listed = BTreeSet::from_iter(remotes.ids());
    let voters = best.map_or(&listed, |found| &found.voters);
    if !lost.is_empty() && 2 * lost.iter().filter(|id| voters.contains(id)).count() >= voters.len()
    {
        return Err(Refusal::NoIntactMajority(lost));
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::host::plan::step_names::{names, undone};
    use crate::host::samples;

    type Change = fn(&mut [MemberUpgradeFacts; 3]);

    fn plan_for(change: Change) -> Result<Plan, Refusal> {
        let mut found = [10, 20, 30].map(|applied| MemberUpgradeFacts {
            port: Some(8080),
            is_new: true,
            running: true,
            has_lost_writes: false,
            applied: Some(applied),
            members: Some([1, 2, 3].into()),
            voters: [1, 2, 3].into(),
        });
        change(&mut found);
        let mut reports = samples::reports(found);
        for report in reports
            .values_mut()
            .filter(|report| report.found.port.is_none())
        {
            report.steps.clear();
        }
        plan(
            &samples::remotes(),
            &samples::cluster_file(),
            &reports,
            "up",
        )
    }

    #[test]
    fn intact_members_go_together_and_only_a_running_legacy_cluster_is_brought_back() {
        let cases: [(Change, &str, usize); 5] = [
            (|_| {}, "[1, 2, 3] up", 1),
            (|all| all[0].has_lost_writes = true, "[2, 3] up; [1] up", 2),
            (|all| all[1].running = false, "[1, 2, 3] up", 0),
            (|all| all[1].is_new = false, "[1, 2, 3] up", 0),
            (|all| all[1] = MemberUpgradeFacts::default(), "[1, 3] up", 0),
        ];
        for (change, remote, undone_steps) in cases {
            let plan = plan_for(change).unwrap();
            assert_eq!(
                names(&plan.steps).join("; "),
                format!("{remote}; StoreAddresses; CompareData")
            );
            assert_eq!(undone(&plan), undone_steps, "{remote}");
        }
    }

    #[test]
    fn the_most_advanced_intact_member_decides_whether_the_cluster_can_be_upgraded() {
        let cases: [(Change, &str); 8] = [
            (
                |all| all[2].members = Some([1, 2].into()),
                "Some(OtherMembers",
            ),
            (|all| all[0].members = Some([1, 2].into()), "None"),
            (|all| all[2].members = Some([].into()), "None"),
            (
                |all| (all[2].members, all[2].has_lost_writes) = (Some([3].into()), true),
                "None",
            ),
            (
                |all| (all[2].members, all[0].is_new) = (Some([3].into()), false),
                "None",
            ),
            (
                |all| (all[0].has_lost_writes, all[1].has_lost_writes) = (true, true),
                "Some(NoIntactMajority",
            ),
            (
                |all| (all[0].has_lost_writes, all[2].voters) = (true, [1, 3].into()),
                "Some(NoIntactMajority",
            ),
            (
                |all| (all[0].has_lost_writes, all[2].voters) = (true, [2, 3].into()),
                "None",
            ),
        ];
        for (row, (change, expected)) in cases.into_iter().enumerate() {
            let refusal = format!("{:?}", plan_for(change).err());
            assert!(refusal.starts_with(expected), "row {row}: {refusal}");
        }
    }
}
