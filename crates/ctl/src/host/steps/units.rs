//! The steps that start and stop a unit, and wait for its node.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Instant;

use super::checks::{self, ExpectedNode};
use super::reload::{ExpectedCredentials, reload, reload_certificate};
use super::running::{POLL_INTERVAL, failure_of, stop};
use crate::error::CtlError;
use crate::host::service::{LOCAL_UNITS, PackagedService};
use crate::host::systemd::{self, UnitFacts, systemctl};
use crate::host::wait::NOTICE_DELAY;
use crate::{output, progress};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;

/// A command to systemd, or a wait for the node of a unit.
#[derive(Debug)]
pub(in crate::host) enum UnitStep {
    /// Enables a unit, and has these units want it even if its `[Install]` section does not say so.
    Enable {
        unit: String,
        wanted_by: Vec<String>,
    },
    Disable(String),
    Stop(String),
    /// Starts a unit unless it runs, and waits until systemd calls it started.
    Start(String),
    /// Starts the units that a stop has taken along. It does not wait: their failure is not the node's.
    StartAgain(Vec<String>),
    Restart(String),
    /// Has a running node load its secrets and its certificate.
    Reload(String),
    /// Has it load only its certificate. An unattended command must not apply a half-edited credential.
    ReloadCertificate(PackagedService),
    /// Waits until a node of this release serves, and checks it.
    AwaitNode(Box<ExpectedNode>),
    /// Waits until a node has these credentials, and no others.
    AwaitCredentials(Box<ExpectedCredentials>),
    /// Waits until a legacy node serves from SQLite. Stops it if it does not use that data.
    AwaitLegacy {
        unit: String,
        dir: DataDir,
        listen: SocketAddr,
    },
}

impl UnitStep {
    pub(crate) fn enable(unit: &str) -> Self {
        Self::Enable {
            unit: unit.to_owned(),
            wanted_by: Vec::new(),
        }
    }

    /// `None` if there are no such units.
    pub(crate) fn start_again<'a>(units: impl IntoIterator<Item = &'a String>) -> Option<Self> {
        let units: Vec<_> = units.into_iter().cloned().collect();
        (!units.is_empty()).then_some(Self::StartAgain(units))
    }

    pub(super) fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::Enable { unit, wanted_by } => {
                change_links(&["enable", "--force"], unit)?;
                let add = |target: &String| change_links(&["add-wants", "--force", target], unit);
                wanted_by.iter().try_for_each(add)
            }
            Self::Disable(unit) => change_links(&["disable"], unit),
            Self::Stop(unit) => stop(unit),
            Self::Start(unit) => start(unit),
            Self::StartAgain(units) => {
                for unit in units {
                    if let Err(error) = systemctl(&["start", "--no-block", "--", unit]) {
                        output::progress(&format!("Warning: {error}"));
                    }
                }
                Ok(())
            }
            Self::Restart(unit) => run_job("restart", unit),
            Self::Reload(unit) => reload(unit),
            Self::ReloadCertificate(service) => reload_certificate(service),
            Self::AwaitCredentials(expected) => expected.wait_and_check(),
            Self::AwaitNode(node) => node.wait_and_check(),
            Self::AwaitLegacy { unit, dir, listen } => checks::await_legacy(unit, dir, *listen),
        }
    }

    pub(super) fn reversal(&self) -> Result<Vec<Self>, CtlError> {
        Ok(match self {
            Self::Enable { unit, .. } if !UnitFacts::of(unit)?.is_enabled => {
                vec![Self::Disable(unit.clone())]
            }
            Self::Disable(unit) if UnitFacts::of(unit)?.is_enabled => {
                vec![Self::enable(unit)]
            }
            Self::Stop(unit) if UnitFacts::of(unit)?.is_up() => start_with_bound_units(unit)?,
            Self::Start(unit) if !UnitFacts::of(unit)?.is_up() => vec![Self::Stop(unit.clone())],
            Self::Restart(unit) => {
                let mut steps = vec![Self::Stop(unit.clone())];
                steps.extend(start_with_bound_units(unit)?);
                steps
            }
            Self::Reload(unit) => vec![Self::Reload(unit.clone())],
            Self::ReloadCertificate(service) => vec![Self::ReloadCertificate(service.clone())],
            // The unit is in that state already.
            Self::Enable { .. } | Self::Disable(_) | Self::Stop(_) | Self::Start(_) => Vec::new(),
            Self::StartAgain(_)
            | Self::AwaitNode(_)
            | Self::AwaitCredentials(_)
            | Self::AwaitLegacy { .. } => Vec::new(),
        })
    }

    /// Whether it has a node read its files.
    pub(crate) fn puts_in_service(&self) -> bool {
        matches!(
            self,
            Self::Start(_)
                | Self::StartAgain(_)
                | Self::Restart(_)
                | Self::Reload(_)
                | Self::ReloadCertificate(_)
        )
    }

    pub(super) fn changes_links(&self) -> bool {
        matches!(self, Self::Enable { .. } | Self::Disable(_))
    }

    /// Whether systemd must have read all earlier changes of the unit's files.
    pub(crate) fn needs_current_unit(&self) -> bool {
        matches!(self, Self::Stop(_) | Self::Start(_) | Self::Restart(_))
    }
}

impl fmt::Display for UnitStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable { unit, .. } => write!(f, "Enable {unit}"),
            Self::Disable(unit) => write!(f, "Disable {unit}"),
            Self::Stop(unit) => write!(f, "Stop {unit}"),
            Self::Start(unit) => write!(f, "Start {unit}"),
            Self::StartAgain(units) => write!(f, "Start {} again", units.join(", ")),
            Self::Restart(unit) => write!(f, "Restart {unit}"),
            Self::Reload(unit) => write!(f, "Reload {unit}"),
            Self::ReloadCertificate(service) => write!(f, "Reload {} if it runs, and check its certificate", service.unit()),
            Self::AwaitNode(node) if node.data.is_some() => {
                f.write_str("Wait until it serves from SQLite, and check its directory, address and keys")
            }
            Self::AwaitNode(_) => f.write_str("Check its directory and its address"),
            Self::AwaitCredentials(_) => f.write_str("Check its tokens, its secret and its certificate"),
            Self::AwaitLegacy { .. } => {
                f.write_str("Wait until the legacy node serves from SQLite, and check its directory and address")
            }
        }
    }
}

/// The steps that start what a stop of `unit` would stop now.
fn start_with_bound_units(unit: &str) -> Result<Vec<UnitStep>, CtlError> {
    let mut steps = vec![UnitStep::Start(unit.to_owned())];
    steps.extend(UnitStep::start_again(
        &UnitFacts::of(unit)?.units_stopped_with_it()?,
    ));
    Ok(steps)
}

/// Enables or disables a unit. `systemctl` does not sync the links that it changes.
fn change_links(verb: &[&str], unit: &str) -> Result<(), CtlError> {
    systemctl(&[verb, &["--no-reload", "--", unit]].concat())?;
    let units = Path::new(LOCAL_UNITS);
    for name in durable::list(units).map_err(CtlError::file("list", units))? {
        if let Some((_, "wants" | "requires")) = name.to_string_lossy().rsplit_once('.') {
            durable::fsync_parent(&units.join(name).join(unit))?;
        }
    }
    Ok(durable::fsync_parent(&units.join(unit))?)
}

fn start(unit: &str) -> Result<(), CtlError> {
    // `start` would sit out the pause before an automatic restart.
    if UnitFacts::of(unit)?.sub_state.starts_with("auto-restart") {
        stop(unit)?;
    }
    run_job("start", unit)
}

/// Shows the node's status line while systemd waits for it.
fn run_job(verb: &str, unit: &str) -> Result<(), CtlError> {
    // Earlier failures count towards the limit of starts. A unit that is not loaded has none.
    let _ = systemctl(&["reset-failed", "--", unit]);
    let run_error = CtlError::file("run", Path::new("systemctl"));
    let mut command = systemd::command("systemctl");
    command.args([verb, "--", unit]).stderr(Stdio::piped());
    let mut job = command.spawn().map_err(run_error)?;
    let bar = progress::percent();
    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    while job.try_wait().map_err(run_error)?.is_none() {
        if notice_at.take_if(|at| Instant::now() > *at).is_some() {
            let notice =
                format!("Waiting for {unit}. systemctl status {unit} shows how far it is.");
            bar.suspend(|| output::progress(&notice));
        }
        if !bar.is_hidden() {
            let status = UnitFacts::of(unit)?.status_text;
            let percent = status
                .split_whitespace()
                .nth(1)
                .and_then(|it| it.parse().ok());
            bar.set_position(percent.unwrap_or(bar.position()));
            bar.set_message(status);
        }
        sleep(POLL_INTERVAL);
    }
    let output = job.wait_with_output().map_err(run_error)?;
    systemd::printed_by(&format!("systemctl {verb}"), &output)
        .map(drop)
        .map_err(|error| match UnitFacts::of(unit) {
            Ok(unit) if unit.exit_code != 0 => failure_of(&unit),
            _ => error,
        })
}
