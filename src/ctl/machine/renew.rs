//! `aspenctl renew`: renews the certificates that `join` has generated on this machine.
//!
//! It needs only the CA in the member's copy of the cluster file, and asks no other member. So it cannot
//! change the members or their credentials, however old that copy is. The timer runs it unattended, and it
//! takes the machine's lock only if it has work.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::SystemTime;

use clap::Args;
use serde_json::json;

use super::cluster::certificates::{self, FoundCertificate, GeneratedCertificate};
use super::cluster::{file, host_of};
use super::lock::{require_root_and_systemd, take_machine};
use super::member_setup::certificate_files;
use super::plan::{FactSheet, Plan};
use super::refusal::Refusal;
use super::service::PackagedService;
use super::steps::{FileStep, UnitStep};
use super::systemd::UnitFacts;
use crate::config::cluster_file::ClusterFile;
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;

/// Options of `aspenctl renew`.
#[derive(Args, Debug)]
pub(crate) struct RenewOptions {
    /// Renew only a certificate that is in the last third of its life, or lacks an address of this machine
    #[arg(long)]
    if_due: bool,
    /// Print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(options: &RenewOptions, json: bool) -> Result<bool, CtlError> {
    require_root_and_systemd()?;
    let consent = ConsentOptions {
        yes: true,
        dry_run: options.dry_run,
    };
    let mut plan = read_and_plan(options.if_due)?;
    let _lock;
    if !plan.steps.is_empty() {
        _lock = take_machine(&consent)?;
        // Another command may have replaced the CA meanwhile.
        plan = read_and_plan(options.if_due)?;
    }
    plan.carry_out(&consent, json, || {
        FactSheet::new("Done. Applications need no change.".to_owned())
    })
}

fn read_and_plan(only_if_due: bool) -> Result<Plan, CtlError> {
    let mut plan = Plan {
        found: FactSheet::new("Looked at the certificates of this machine.".to_owned()),
        after_failure: "Remove the cause, and run aspenctl renew again.".to_owned(),
        spares_nodes: true,
        ..Plan::default()
    };
    let mut found = Vec::new();
    for service in PackagedService::with_cluster_file() {
        let (path, _) = service.certificate_files();
        let text = match certificates::examine(&path) {
            FoundCertificate::Missing => continue,
            FoundCertificate::OfOperator => "is your own, and stays",
            FoundCertificate::Generated(present) => {
                let copy = file::read(&service.cluster_file())?;
                let names = wanted_names(&present, &copy);
                if only_if_due
                    && !present.is_due(SystemTime::now())
                    && names.is_subset(&present.names)
                {
                    "is not due"
                } else {
                    add_steps(&mut plan, &service, &copy, names)?;
                    "is renewed"
                }
            }
        };
        found.push(json!({"path": path, "state": text}));
        plan.found.add_text(
            &format!("  {} {text}", path.display()),
            json!({"certificates": found}),
        );
    }
    if found.is_empty() {
        return Ok(Plan::nothing_to_do(
            "aspenctl has generated no certificate on this machine",
        ));
    }
    Ok(plan)
}

/// The host names stay. Of the former addresses, only those stay that the file names, or to which a name
/// still leads: a machine's own may change every day.
fn wanted_names(present: &GeneratedCertificate, copy: &ClusterFile) -> BTreeSet<String> {
    let addresses = copy
        .members
        .values()
        .flat_map(|line| std::iter::once(&line.peer).chain(&line.http));
    let listed =
        Vec::from_iter(addresses.filter_map(|address| host_of(address).parse::<IpAddr>().ok()));
    let is_host = |name: &&String| match name.parse::<IpAddr>() {
        Ok(ip) => listed.contains(&ip),
        Err(_) => !copy.names.contains(name),
    };
    certificates::names_for(
        present.names.iter().filter(is_host).map(String::as_str),
        &copy.names,
    )
}

fn add_steps(
    plan: &mut Plan,
    service: &PackagedService,
    copy: &ClusterFile,
    names: BTreeSet<String>,
) -> Result<(), CtlError> {
    let ca = copy.ca.as_ref().ok_or_else(|| Refusal::ClusterFile {
        path: service.cluster_file(),
        why: "it has no CA".to_owned(),
    })?;
    plan.add(FileStep::Install {
        files: certificate_files(ca, names, service)?.into(),
        purpose: format!(
            "Issue a certificate for the API in {}",
            service.cluster_dir().display()
        ),
    });
    // After a rollback, a unit of this name is the legacy node's, which a reload would end.
    let unit = UnitFacts::of(&service.unit())?;
    if unit.active_state == "active" && unit.reports_readiness {
        plan.add(UnitStep::ReloadCertificate(unit.name));
    }
    Ok(())
}
