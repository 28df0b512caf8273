//! `aspen-node --check-config`: prints the effective configuration, and checks the credentials that
//! it names.

use std::io::Write as _;

use crate::config::LoadedConfig;
use crate::raft;
use crate::service::error::NodeError;

/// `warnings` are those about the API's certificate, which the caller has loaded.
pub(in crate::service) fn run(
    loaded: &LoadedConfig,
    mut warnings: Vec<String>,
) -> Result<(), NodeError> {
    let settings = &loaded.settings;
    if let Some(protection) = settings.cluster.protection() {
        warnings.extend(raft::check_protection(settings.node.id, &protection)?);
    }
    let mut report = loaded.report();
    for warning in warnings {
        report += &format!("# Warning: {warning}\n");
    }
    // It is not an error if the reader has closed the pipe.
    let _ = std::io::stdout().write_all(report.as_bytes());
    Ok(())
}
