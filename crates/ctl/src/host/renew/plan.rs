//! The plan of `renew`. It reads and changes nothing.

use serde_json::json;

use crate::host::plan::{FactSheet, Plan};
use crate::host::service::PackagedService;
use crate::host::steps::files::InstalledFile;
use crate::host::steps::{FileStep, UnitStep};

/// The certificate of a service.
pub(super) enum Finding {
    OfOperator,
    Generated {
        is_due: bool,
        /// Also if the node does not run.
        is_loaded: bool,
        successor: Vec<InstalledFile>,
    },
}

pub(super) fn plan(findings: Vec<(PackagedService, Finding)>) -> Plan {
    if findings.is_empty() {
        return Plan::nothing_to_do("aspenctl has generated no certificate on this machine");
    }
    let mut plan = Plan {
        found: FactSheet::new("Looked at the certificates of this machine.".to_owned()),
        after_failure: "Remove the cause, and run aspenctl renew again.".to_owned(),
        spares_nodes: true,
        ..Plan::default()
    };
    let mut found = Vec::new();
    for (service, finding) in findings {
        let (path, _) = service.certificate_files();
        let text = match finding {
            Finding::OfOperator => "is your own, and stays",
            Finding::Generated {
                is_due: true,
                successor: files,
                ..
            } => {
                let purpose = format!(
                    "Issue a certificate for the API in {}",
                    service.cluster_dir().display()
                );
                plan.add(FileStep::Install { files, purpose });
                plan.add(UnitStep::ReloadCertificate(service));
                "is renewed"
            }
            Finding::Generated {
                is_loaded: true, ..
            } => "is not due",
            Finding::Generated { .. } => {
                plan.add(UnitStep::ReloadCertificate(service));
                "has to be loaded by the node"
            }
        };
        found.push(json!({"path": path, "state": text}));
        plan.found.add_text(
            &format!("  {} {text}", path.display()),
            json!({"certificates": found}),
        );
    }
    if plan.steps.is_empty() {
        return plan.without_steps("no certificate needs a renewal");
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::plan::step_names::names;

    #[test]
    fn a_renewal_has_work_until_the_node_serves_a_certificate_that_is_not_due() {
        let generated = |is_due, is_loaded| Finding::Generated {
            is_due,
            is_loaded,
            successor: Vec::new(),
        };
        for (finding, expected) in [
            (Finding::OfOperator, ""),
            (generated(false, true), ""),
            (generated(true, true), "Install ReloadCertificate"),
            (generated(false, false), "ReloadCertificate"),
        ] {
            let plan = plan(vec![(PackagedService::default(), finding)]);
            assert_eq!(names(&plan.steps).join(" "), expected);
        }
    }
}
