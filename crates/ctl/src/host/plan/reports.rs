//! What the commands with `--via` share: each makes a dry run on every member, and turns their reports into
//! a plan whose steps run the same command there.

use std::collections::BTreeMap;

use serde_json::json;

use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::remote::{MemberReport, MemberReports, RemoteHosts};
use crate::host::cluster::with_port;
use crate::host::plan::{FactSheet, Plan};
use crate::host::steps::ClusterStep;
use aspen_base::config::cluster_file::ClusterFile;

/// All that a member says after a failure. The command with `--via` has the advice for the cluster.
pub(in crate::host) const MEMBER_FAILURE: &str = "No write is lost.";

/// The members whose report has what `is_wanted` accepts.
pub(in crate::host) fn members_with<F>(
    reports: &MemberReports<F>,
    is_wanted: impl Fn(&MemberReport<F>) -> bool,
) -> Vec<u64> {
    let wanted = reports.iter().filter(|(_, report)| is_wanted(report));
    wanted.map(|(id, _)| *id).collect()
}

pub(in crate::host) fn has_steps<F>(report: &MemberReport<F>) -> bool {
    !report.steps.is_empty()
}

pub(in crate::host) fn remote_step(
    remotes: &RemoteHosts,
    ids: Vec<u64>,
    arguments: &str,
    what: &str,
) -> Option<ClusterStep> {
    (!ids.is_empty()).then(|| ClusterStep::Remote {
        purpose: format!("{what} on {}", remotes.hosts_of(&ids)),
        remotes: Box::new(remotes.clone()),
        ids,
        arguments: arguments.to_owned(),
    })
}

/// A legacy node keeps the port of its API, which the file need not name.
pub(in crate::host) fn take_ports(
    file: &mut ClusterFile,
    port_of_line: impl Fn(u64) -> Option<u16>,
) {
    for (id, line) in &mut file.members {
        if line.http.is_none() {
            line.http = port_of_line(*id).map(|port| with_port(&line.peer, port));
        }
    }
}

/// A plan that shows what each member has found, and has no steps yet.
pub(in crate::host) fn plan_of<F>(
    remotes: &RemoteHosts,
    reports: &MemberReports<F>,
    verb: &str,
) -> Plan {
    let mut plan = Plan {
        found: FactSheet::new(format!("Asked {} members.", reports.len())),
        after_failure: format!("Remove the cause, and run aspenctl {verb} again in the same way."),
        ..Plan::default()
    };
    let whole = BTreeMap::from_iter(reports.iter().map(|(id, report)| (id, &report.whole)));
    let mut warned: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, report) in reports {
        let lines: String = report
            .lines
            .iter()
            .map(|line| format!("\n  {line}"))
            .collect();
        let text = format!("\n{}: {}{lines}", remotes.hosts[id], report.message);
        plan.found.add_text(&text, json!({"members": whole}));
        for warning in &report.warnings {
            warned.entry(warning).or_default().push(*id);
        }
    }
    plan.warnings = warned
        .iter()
        .map(|(warning, ids)| format!("{}: {warning}", remotes.hosts_of(ids)))
        .collect();
    plan
}

/// The headline once [`ClusterStep::CompareData`] has passed.
pub(in crate::host) const SAME_DATA: &str =
    "Done. The cluster serves, and its members hold the same data.";

/// The summary of a cluster that serves.
pub(in crate::host) fn summary(headline: &str, file: &ClusterFile) -> FactSheet {
    let mut sheet = FactSheet::new(headline.to_owned());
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
pub(in crate::host) fn upgrade_arguments(is_live: bool) -> &'static str {
    if is_live {
        "upgrade --cluster - --with-others --live"
    } else {
        "upgrade --cluster - --with-others"
    }
}
