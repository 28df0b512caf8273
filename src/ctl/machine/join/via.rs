//! `aspenctl join --via`. It works on the members that the cluster has, and on the new lines of the file.

use super::decision::JoinAction;
use super::plan::MemberFacts;
use super::survey::ClusterSurvey;
use crate::config::cluster_file::ClusterFile;
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::reports::{self, members_with, plan_of, remote_step};
use crate::ctl::machine::steps::ClusterStep;

pub(super) fn run_on_all(
    template: &str,
    mut file: ClusterFile,
    may_replace: bool,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let arguments = if may_replace {
        "join - --replace"
    } else {
        "join -"
    };
    let mut survey = ClusterSurvey::read(&mut file, None, None);
    if survey.cluster.is_none() && file.members.values().any(|line| line.http.is_none()) {
        // Upgraded members have the ports of their legacy nodes, which only their machines can tell.
        let reports: MemberReports<MemberFacts> =
            RemoteMachines::of_file(template, &file).ask(arguments)?;
        reports::take_ports(&mut file, |id| Some(reports.get(&id)?.found.port));
        survey = ClusterSurvey::read(&mut file, None, None);
    }
    let reports: MemberReports<MemberFacts> =
        RemoteMachines::of_file(template, &file).dry_run(arguments)?;
    reports::take_ports(&mut file, |id| Some(reports[&id].found.port));
    let mut plan = plan(
        &RemoteMachines::of_file(template, &file),
        &reports,
        arguments,
    )?;
    let differences = survey.corrections.lines();
    for difference in &differences {
        plan.found.add_text(
            &format!("\nNote: {difference}."),
            serde_json::json!({"differences": differences}),
        );
    }
    // This machine may not trust a certificate of the operator's.
    let mut headline = "Done. Each member has the settings of the file.";
    if !reports
        .values()
        .any(|report| report.found.has_own_certificate)
    {
        plan.add(ClusterStep::CompareData(ClusterAccess::to_all(&file)));
        headline = reports::SAME_DATA;
    }
    plan.carry_out(consent, json, || reports::summary(headline, &file))
}

/// Members with data and founders go first. The others are added one at a time, so that each gets an id
/// of its own.
pub(super) fn plan(
    machines: &RemoteMachines,
    reports: &MemberReports<MemberFacts>,
    arguments: &str,
) -> Result<Plan, Refusal> {
    if let Some(report) = reports
        .values()
        .find(|report| !report.found.left_out.is_empty())
    {
        return Err(Refusal::UnlistedMembers(report.found.left_out.clone()));
    }
    let mut plan = plan_of(machines, reports, "join");
    let with_action = |action| members_with(reports, |report| report.found.action == action);
    let step = |ids, what| remote_step(machines, ids, arguments, what);
    let apply = "Apply the file and renew the certificate";
    if reports.values().any(|report| report.found.changes_secret) {
        // Members with different secrets cannot talk to each other.
        plan.add_all(step(with_action(JoinAction::Keep), apply));
    } else {
        // A restart of all at once would interrupt the cluster.
        for id in with_action(JoinAction::Keep) {
            plan.add_all(step(vec![id], apply));
        }
    }
    plan.add_all(step(with_action(JoinAction::Found), "Found the cluster"));
    for id in with_action(JoinAction::Join) {
        plan.add_all(step(vec![id], "Join the cluster"));
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ctl::machine::samples;
    use crate::ctl::machine::step_names::{names, undone};

    type Change = fn(&mut MemberFacts);

    /// `change` is for the second member.
    fn plan_for(actions: [JoinAction; 3], change: Change) -> Result<Plan, Refusal> {
        let mut found = actions.map(|action| MemberFacts {
            action,
            port: 8080,
            changes_secret: false,
            has_own_certificate: false,
            left_out: Vec::new(),
        });
        change(&mut found[1]);
        plan(&samples::machines(), &samples::reports(found), "join")
    }

    #[test]
    fn members_act_one_at_a_time_unless_they_need_each_other() {
        use JoinAction::{Found, Join, Keep};
        let cases: [(_, Change, &str); 5] = [
            ([Found; 3], |_| {}, "[1, 2, 3] join"),
            ([Keep; 3], |_| {}, "[1] join; [2] join; [3] join"),
            ([Join, Join, Keep], |_| {}, "[3] join; [1] join; [2] join"),
            ([Found, Keep, Found], |_| {}, "[2] join; [1, 3] join"),
            (
                [Join, Keep, Keep],
                |found| found.changes_secret = true,
                "[2, 3] join; [1] join",
            ),
        ];
        for (actions, change, expected) in cases {
            let plan = plan_for(actions, change).unwrap();
            assert_eq!(names(&plan.steps).join("; "), expected);
            assert_eq!(undone(&plan), 0);
        }
    }

    #[test]
    fn a_change_that_would_miss_a_member_is_refused() {
        let planned = plan_for([JoinAction::Keep; 3], |found| found.left_out = vec![4]);
        assert!(matches!(planned, Err(Refusal::UnlistedMembers(_))));
    }
}
