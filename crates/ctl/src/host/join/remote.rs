//! `aspenctl join --via`. It works on the members that the cluster has, and on the new lines of the file.

use std::collections::BTreeSet;

use super::decision::JoinAction;
use super::plan::MemberJoinFacts;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::is_local;
use crate::host::cluster::remote::{MemberReports, RemoteHosts};
use crate::host::cluster::survey::ClusterSurvey;
use crate::host::plan::Plan;
use crate::host::plan::reports::{self, has_steps, members_with, plan_of, remote_step};
use crate::host::refusal::Refusal;
use crate::host::steps::ClusterStep;
use aspen_base::config::cluster_file::ClusterFile;

pub(super) fn run_on_all(
    template: &str,
    mut file: ClusterFile,
    may_replace: bool,
    intended: Option<&str>,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let read = |file: &mut ClusterFile, intended: Option<&str>| {
        let access = ClusterAccess::to_all(file);
        ClusterSurvey::read(&access, file, None, false, [], intended)
    };
    let mut survey = read(&mut file, intended);
    if survey.cluster.is_none() && file.members.values().any(|line| line.http.is_none()) {
        // Upgraded members have the ports of their legacy nodes, which only their machines can tell.
        let reports: MemberReports<MemberJoinFacts> = RemoteHosts::of_file(template, &file)
            .try_dry_run(&arguments_of(may_replace, intended))?;
        reports::take_ports(&mut file, |id| Some(reports.get(&id)?.found.port));
        survey = read(&mut file, intended);
    }
    let mut intended = intended.map(str::to_owned);
    if intended.is_none() && survey.clusters().are_several() {
        let lines = file.members.keys().copied();
        let own_lines = lines.filter(|line| is_local(&file.members[line].peer));
        intended = survey.recovered_at(&file, own_lines);
        if intended.is_none() {
            return Err(Refusal::SeveralClusters(survey.clusters().to_string()).into());
        }
        survey = read(&mut file, intended.as_deref());
    }
    let arguments = &arguments_of(may_replace, intended.as_deref());
    let reports: MemberReports<MemberJoinFacts> =
        RemoteHosts::of_file(template, &file).dry_run(arguments)?;
    reports::take_ports(&mut file, |id| Some(reports[&id].found.port));
    let mut plan = plan(template, &file, &reports, arguments)?;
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
    if !reports.values().any(has_steps) {
        plan = plan.without_steps("all members have the settings of the file");
    }
    plan.carry_out(consent, json, || reports::summary(headline, &file))
}

/// The command line of each member.
fn arguments_of(may_replace: bool, intended: Option<&str>) -> String {
    let replace = if may_replace { " --replace" } else { "" };
    let choice = intended.map(|id| format!(" --cluster-id {id}"));
    format!("join -{replace}{}", choice.unwrap_or_default())
}

/// Members with data and founders go first. The others are added one at a time, so that each gets an id
/// of its own.
pub(super) fn plan(
    template: &str,
    file: &ClusterFile,
    reports: &MemberReports<MemberJoinFacts>,
    arguments: &str,
) -> Result<Plan, Refusal> {
    if let Some(report) = reports
        .values()
        .find(|report| !report.found.left_out.is_empty())
    {
        return Err(Refusal::UnlistedMembers(report.found.left_out.clone()));
    }
    if let Some(id) = members_with(reports, |report| report.found.is_line_taken).first() {
        return Err(Refusal::IdInUse(*id));
    }
    let mut left_behind = BTreeSet::from_iter(
        reports
            .values()
            .flat_map(|report| &report.found.left_behind),
    );
    left_behind.retain(|peer| file.members.values().all(|line| line.peer != **peer));
    if !left_behind.is_empty() {
        return Err(Refusal::LeftBehind(
            left_behind.into_iter().cloned().collect(),
        ));
    }
    let remotes = &RemoteHosts::of_file(template, file);
    let reports = &without_needless_founders(remotes, reports);
    let mut plan = plan_of(remotes, reports, "join");
    let with_action = |action| members_with(reports, |report| report.found.action == action);
    let step = |ids, what| remote_step(remotes, ids, arguments, what);
    let apply = "Apply the file";
    // The leader may dial a member's old address until its own turn, so a member that moves waits for
    // nobody at first.
    let has_others = with_action(JoinAction::Keep).len() > 1;
    let moving = members_with(reports, |report| report.found.moves && has_others);
    if reports.values().any(|report| report.found.changes_secret) {
        // Members with different secrets cannot talk to each other.
        plan.add_all(step(with_action(JoinAction::Keep), apply));
    } else {
        // A restart of all at once would interrupt the cluster.
        for id in &moving {
            plan.add_all(remote_step(
                remotes,
                vec![*id],
                &format!("{arguments} --with-others"),
                apply,
            ));
        }
        for id in with_action(JoinAction::Keep)
            .into_iter()
            .filter(|id| !moving.contains(id))
        {
            plan.add_all(step(vec![id], apply));
        }
    }
    for id in moving {
        plan.add_all(step(
            vec![id],
            "Have the cluster store the new address of the node",
        ));
    }
    plan.add_all(step(with_action(JoinAction::Found), "Form a new cluster"));
    for id in with_action(JoinAction::Join) {
        plan.add_all(step(vec![id], "Join the cluster"));
    }
    Ok(plan)
}

/// A single node with data does not answer the new machines until it has the file's settings. So their dry
/// runs find no cluster, although they are going to join that node.
fn without_needless_founders(
    remotes: &RemoteHosts,
    reports: &MemberReports<MemberJoinFacts>,
) -> MemberReports<MemberJoinFacts> {
    let with_data = members_with(reports, |report| report.found.action == JoinAction::Keep);
    let mut reports = reports.clone();
    for report in reports.values_mut() {
        if report.found.action == JoinAction::Found && !with_data.is_empty() {
            report.found.action = JoinAction::Join;
            let hosts = remotes.hosts_of(&with_data);
            report.message = format!("This machine has no data. It joins the cluster of {hosts}.");
            report.whole["message"] = report.message.as_str().into();
            report.whole["found"]["action"] = serde_json::json!(JoinAction::Join);
        }
    }
    reports
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::host::plan::step_names::{names, undone};
    use crate::host::samples;

    type Change = fn(&mut MemberJoinFacts);

    /// `change` is for the second member.
    fn plan_for(actions: [JoinAction; 3], change: Change) -> Result<Plan, Refusal> {
        let mut found = actions.map(|action| MemberJoinFacts {
            action,
            port: 8080,
            changes_secret: false,
            has_own_certificate: false,
            left_out: Vec::new(),
            moves: false,
            is_line_taken: false,
            left_behind: BTreeSet::new(),
        });
        change(&mut found[1]);
        plan(
            "false {host}",
            &samples::cluster_file(),
            &samples::reports(found),
            "join",
        )
    }

    #[test]
    fn members_act_one_at_a_time_unless_they_need_each_other() {
        use JoinAction::{Found, Join, Keep};
        let cases: [(_, Change, &str); 6] = [
            (
                [Keep; 3],
                |found| found.moves = true,
                "[2] join --with-others; [1] join; [3] join; [2] join",
            ),
            ([Found; 3], |_| {}, "[1, 2, 3] join"),
            ([Keep; 3], |_| {}, "[1] join; [2] join; [3] join"),
            ([Join, Join, Keep], |_| {}, "[3] join; [1] join; [2] join"),
            ([Found, Keep, Found], |_| {}, "[2] join; [1] join; [3] join"),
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
    fn new_machines_are_said_to_join_a_node_that_has_data() {
        use JoinAction::{Found, Keep};
        let text = plan_for([Keep, Found, Found], |_| {}).unwrap().text();
        assert_eq!(text.matches("joins the cluster of").count(), 2, "{text}");
        assert!(!text.contains("new cluster"), "{text}");
    }

    #[test]
    fn a_change_that_would_miss_a_member_is_refused() {
        let planned = plan_for([JoinAction::Keep; 3], |found| found.left_out = vec![4]);
        assert!(matches!(planned, Err(Refusal::UnlistedMembers(_))));
    }
}
