//! What `upgrade`, `join` and `rollback` share with `--via`: each makes a dry run on every member, and
//! turns their reports into a plan whose steps run the same command there.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::config::cluster_file::ClusterFile;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::cluster::with_port;
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::steps::ClusterStep;

/// The members whose report has what `is_wanted` accepts.
pub(super) fn members_with(
    reports: &MemberReports,
    is_wanted: impl Fn(&Value) -> bool,
) -> Vec<u64> {
    let wanted = reports.iter().filter(|(_, report)| is_wanted(report));
    wanted.map(|(id, _)| *id).collect()
}

pub(super) fn has_steps(report: &Value) -> bool {
    report["status"] == "planned"
}

pub(super) fn remote_step(
    machines: &RemoteMachines,
    ids: Vec<u64>,
    arguments: &str,
    what: &str,
) -> Option<ClusterStep> {
    (!ids.is_empty()).then(|| ClusterStep::Remote {
        purpose: format!("{what} on {}", machines.hosts(&ids)),
        machines: Box::new(machines.clone()),
        ids,
        arguments: arguments.to_owned(),
    })
}

/// A legacy node keeps the port of its API, which the file need not name.
pub(super) fn take_ports(machines: &mut RemoteMachines, reports: &MemberReports) {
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

/// A plan that shows what each member has found, and has no steps yet.
pub(super) fn plan_of(machines: &RemoteMachines, reports: &MemberReports, verb: &str) -> Plan {
    let mut plan = Plan {
        found: FactSheet::new(format!("Asked {} members.", reports.len())),
        after_failure: format!("Remove the cause, and run aspenctl {verb} again in the same way."),
        ..Plan::default()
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

/// The arguments of `upgrade --via` on each member.
pub(super) fn upgrade_arguments(is_live: bool) -> &'static str {
    if is_live {
        "upgrade --cluster - --with-others --live"
    } else {
        "upgrade --cluster - --with-others"
    }
}
