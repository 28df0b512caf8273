//! The plan of `aspenctl join --via`.

use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::reports::{members_with, plan_of, remote_step};
use crate::ctl::machine::steps::ClusterStep;

/// Members with data and founders go first. The others are added one at a time, so that each gets an id
/// of its own.
pub(super) fn plan(machines: &RemoteMachines, reports: &MemberReports, arguments: &str) -> Plan {
    let mut plan = plan_of(machines, reports, "join");
    let with_action =
        |action: &str| members_with(reports, |report| report["found"]["action"] == action);
    let step = |ids, what| remote_step(machines, ids, arguments, what);
    // A restart of all at once would interrupt the cluster.
    for id in with_action("keep") {
        plan.add_all(step(vec![id], "Renew the settings and the certificate"));
    }
    plan.add_all(step(with_action("found"), "Found the cluster"));
    for id in with_action("join") {
        plan.add_all(step(vec![id], "Join the cluster"));
    }
    plan.add(ClusterStep::CompareData(ClusterAccess::to_all(
        &machines.file,
    )));
    plan
}
