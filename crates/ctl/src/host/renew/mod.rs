//! `aspenctl renew`: renews the certificates that `join` has generated on this machine.
//!
//! It needs only the CA in the member's copy of the cluster file, and asks no other member. So it cannot
//! change the members or their credentials, however old that copy is. The timer runs it unattended, and it
//! takes the machine's lock only if it has work.

mod plan;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::SystemTime;

use clap::Args;

use self::plan::Finding;
use super::cluster::certificates::{self, FoundCertificate, GeneratedCertificate};
use super::cluster::{file, host_of};
use super::lock::{require_root_and_systemd, wait_for_host};
use super::plan::{FactSheet, Plan};
use super::service::PackagedService;
use super::setup::member_setup::certificate_files;
use super::steps::serves_other_certificate;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use aspen_base::config::cluster_file::ClusterFile;

/// Options of `aspenctl renew`.
#[derive(Args, Debug)]
pub(crate) struct RenewOptions {
    /// Leave a certificate that only lacks its key, or has addresses that the machine no longer has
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
        _lock = wait_for_host(&consent)?;
        // Another command may have replaced the CA meanwhile.
        plan = read_and_plan(options.if_due)?;
    }
    plan.carry_out(&consent, json, || {
        FactSheet::new("Done. Applications need no change.".to_owned())
    })
}

fn read_and_plan(only_if_due: bool) -> Result<Plan, CtlError> {
    let mut findings = Vec::new();
    for service in PackagedService::with_cluster_file() {
        let finding = match certificates::examine(&service.certificate_files().0) {
            FoundCertificate::Missing => continue,
            FoundCertificate::OfOperator => Finding::OfOperator,
            FoundCertificate::Generated(present) => {
                let copy = file::read(&service.cluster_file())?;
                let names = wanted_names(&present, &copy);
                let is_due = if only_if_due {
                    present.is_due(SystemTime::now()) || !names.is_subset(&present.names)
                } else {
                    let usable = |ca| certificates::usable(&service.certificate_files(), ca);
                    names != present.names || copy.ca.as_ref().and_then(usable).is_none()
                };
                Finding::Generated {
                    is_due,
                    is_loaded: !serves_other_certificate(&service),
                    successor: certificate_files(&copy, names, &service)?.into(),
                }
            }
        };
        findings.push((service, finding));
    }
    Ok(plan::plan(findings))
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
