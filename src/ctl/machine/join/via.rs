//! The plan of `aspenctl join --via`.

use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::reports::{members_with, plan_of, remote_step, take_ports};
use crate::ctl::machine::cluster::via::RemoteMachines;
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::steps::Step;

/// Members with data and founders go first. The others are added one at a time, so that each gets an id
/// of its own.
pub(super) fn plan(machines: &mut RemoteMachines, replaces: bool) -> Result<Plan, CtlError> {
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
        .push(Step::CompareData(ClusterAccess::to_all(&machines.file)));
    Ok(plan)
}
