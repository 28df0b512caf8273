//! What the packages and their units have `aspenctl` do as root. Each job is a hidden option of
//! `aspenctl upgrade`.
//!
//! - `installation` sets the legacy units up, `restart` restarts the packaged nodes, and `removal` stops them.
//! - `ownership` gives a service its files before each start.
//! - `legacy_unit` does for a legacy unit what the packaged ones do with their own commands.
//! - `nightly_backup` finds the nodes for the units of the backup.

mod installation;
mod legacy_unit;
mod nightly_backup;
mod ownership;
mod removal;
mod restart;

use clap::Args;

use super::facts::nodes::HostFacts;
use super::service::credentials;
use super::upgrade::sandbox::SandboxNeeds;
use super::upgrade::{self, UpgradeOptions, verdict};
use crate::config::unit_note::UnitNote;
use crate::ctl::error::CtlError;
use crate::ctl::output;

/// Options of `aspenctl upgrade`, with the hidden ones.
#[derive(Args, Debug)]
pub(crate) struct UpgradeOrHook {
    #[command(flatten)]
    upgrade: UpgradeOptions,
    /// The trial of a service's sandbox runs this in it
    #[arg(long, hide = true, value_name = "JSON")]
    check_sandbox: Option<String>,
    /// The packaged units run this before each start
    #[arg(long, hide = true, value_name = "UNIT")]
    restore_owner: Option<String>,
    /// A legacy unit runs this before each start
    #[arg(long, hide = true, value_name = "UNIT")]
    prepare_start: Option<String>,
    /// All units run this before each start, and the packaged ones before each reload
    #[arg(long, hide = true, value_name = "UNIT")]
    pass_credentials: Option<String>,
    /// A legacy unit runs this for a reload
    #[arg(long, hide = true, value_name = "UNIT")]
    reload_unit: Option<String>,
    /// aspen-node --check-config runs this for a legacy unit
    #[arg(long, hide = true, value_name = "UNIT")]
    check_unit: Option<String>,
    /// All units run this after a refused start
    #[arg(long, hide = true, value_name = "UNIT")]
    explain: Option<String>,
    /// The units of the nightly backup run this first
    #[arg(long, hide = true, value_name = "UNIT")]
    prepare_backup: Option<String>,
    /// The packages run this once their files are in place, and after a change of a legacy package
    #[arg(long, hide = true)]
    prepare_units: bool,
    /// The packages run this last; WHEN is first if none of them was installed before
    #[arg(long, hide = true, value_name = "WHEN")]
    restart_nodes: Option<String>,
    /// The packages run this before they are removed
    #[arg(long, hide = true)]
    stop_nodes: bool,
    /// The packages run this before a legacy package replaces them
    #[arg(long, hide = true)]
    check_replacement: bool,
}

pub(crate) fn run(options: &UpgradeOrHook, json: bool) -> Result<bool, CtlError> {
    if let Some(needs) = &options.check_sandbox {
        let needs = serde_json::from_str::<SandboxNeeds>(needs);
        let needs = needs.map_err(|error| CtlError::Usage(error.to_string()))?;
        needs.check().map_err(CtlError::Transient)?;
    } else if let Some(unit) = &options.restore_owner {
        ownership::restore(unit)?;
    } else if let Some(unit) = &options.prepare_start {
        legacy_unit::prepare_start(unit)?;
    } else if let Some(unit) = &options.pass_credentials {
        credentials::pass_to(unit)?;
    } else if let Some(unit) = &options.reload_unit {
        legacy_unit::reload(unit)?;
    } else if let Some(unit) = &options.check_unit {
        legacy_unit::check_config(unit)?;
    } else if let Some(unit) = &options.explain {
        explain(unit)?;
    } else if let Some(unit) = &options.prepare_backup {
        return nightly_backup::prepare(unit);
    } else if options.prepare_units {
        installation::prepare_units()?;
    } else if let Some(when) = &options.restart_nodes {
        restart::restart_nodes(when == "first")?;
    } else if options.stop_nodes {
        removal::stop_nodes()?;
    } else if options.check_replacement {
        removal::require_legacy_data()?;
    } else {
        return upgrade::run(&options.upgrade, json);
    }
    Ok(true)
}

/// A packaged unit that has no verdict of its own may have been started in place of a legacy one.
fn explain(unit: &String) -> Result<(), CtlError> {
    if UnitNote::read_all().is_empty() {
        return Ok(());
    }
    let host = HostFacts::read(Some(unit))?;
    let is_meant = |other: &String| other == unit || host.note(unit).is_none();
    let verdicts = verdict::of_all(&host).into_iter();
    verdicts
        .filter(|verdict| is_meant(&verdict.unit))
        .try_for_each(|verdict| output::line(&verdict.to_string()))
}
