//! What the packages and their units have `aspenctl` do as root. Each job is a subcommand of the hidden
//! `aspenctl service-helper`.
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

use clap::{Args, Subcommand};

use super::facts::nodes::HostFacts;
use super::service::credentials;
use super::upgrade::sandbox::SandboxNeeds;
use super::upgrade::verdict;
use crate::error::CtlError;
use crate::output;
use aspen_base::config::unit_note::UnitNote;

/// A job of `aspenctl service-helper`.
#[derive(Debug, Subcommand)]
pub(crate) enum Job {
    /// The trial of a service's sandbox runs this in it
    CheckSandbox {
        /// What the node needs, as JSON
        needs: String,
    },
    /// The packaged units run this before each start
    RestoreOwner(OfUnit),
    /// A legacy unit runs this before each start
    PrepareStart(OfUnit),
    /// A unit runs this before each start and each reload
    PassCredentials(OfUnit),
    /// A legacy unit runs this for a reload
    Reload(OfUnit),
    /// aspen-node --check-config runs this for a legacy unit
    CheckConfig(OfUnit),
    /// All units run this after a refused start
    Explain(OfUnit),
    /// The units of the nightly backup run this first
    PrepareBackup(OfUnit),
    /// The packages run this once their files are in place, and after a change of a legacy package
    PrepareUnits,
    /// The packages run this last
    RestartNodes {
        /// first, if none of them was installed before
        when: String,
    },
    /// The packages run this before they are removed
    StopNodes,
    /// The packages run this before a legacy package replaces them
    CheckReplacement,
}

#[derive(Args, Debug)]
pub(crate) struct OfUnit {
    /// The unit's full name
    unit: String,
}

/// The jobs that operators' own drop-ins and copies of units give as options of `aspenctl upgrade`.
#[derive(Args, Debug)]
pub(crate) struct JobOptions {
    #[arg(long, hide = true, value_name = "UNIT")]
    pass_credentials: Option<String>,
    #[arg(long, hide = true, value_name = "UNIT")]
    restore_owner: Option<String>,
    #[arg(long, hide = true, value_name = "UNIT")]
    prepare_backup: Option<String>,
}

impl JobOptions {
    pub(crate) fn job(&self) -> Option<Job> {
        let of = |unit: &Option<String>| unit.clone().map(|unit| OfUnit { unit });
        (of(&self.pass_credentials).map(Job::PassCredentials))
            .or(of(&self.restore_owner).map(Job::RestoreOwner))
            .or(of(&self.prepare_backup).map(Job::PrepareBackup))
    }
}

pub(crate) fn run(job: &Job) -> Result<bool, CtlError> {
    match job {
        Job::CheckSandbox { needs } => {
            let needs = serde_json::from_str::<SandboxNeeds>(needs);
            let needs = needs.map_err(|error| CtlError::Usage(error.to_string()))?;
            needs.check().map_err(CtlError::Transient)?;
        }
        Job::RestoreOwner(OfUnit { unit }) => ownership::restore(unit)?,
        Job::PrepareStart(OfUnit { unit }) => legacy_unit::prepare_start(unit)?,
        Job::PassCredentials(OfUnit { unit }) => credentials::pass_to(unit)?,
        Job::Reload(OfUnit { unit }) => legacy_unit::reload(unit)?,
        Job::CheckConfig(OfUnit { unit }) => legacy_unit::check_config(unit)?,
        Job::Explain(OfUnit { unit }) => explain(unit)?,
        Job::PrepareBackup(OfUnit { unit }) => return nightly_backup::prepare(unit),
        Job::PrepareUnits => installation::prepare_units()?,
        Job::RestartNodes { when } => restart::restart_nodes(when == "first")?,
        Job::StopNodes => removal::stop_nodes()?,
        Job::CheckReplacement => removal::require_legacy_data()?,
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
