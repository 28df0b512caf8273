//! Shows a plan, runs its steps, and brings back what ran before if one fails.
//!
//! An undo is itself a list of steps. It is tried once, and is never undone. Whatever has happened, the
//! error says which node serves now, as the machine shows it.

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use signal_hook::consts::SIGHUP;

use super::{FactSheet, Plan, Undo};
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::facts::processes::NodeProcess;
use crate::host::steps::Step;
use crate::host::systemd::{UnitFacts, systemctl};
use crate::output;
use aspen_base::fs::durable::system_files;
use aspen_base::os::threads;
use aspen_base::telemetry::Chain;

struct FailedStep {
    /// Counted from 1.
    number: usize,
    error: Box<CtlError>,
}

/// What the steps act on.
trait Host {
    fn reversal(&self, step: &Step) -> Result<Vec<Step>, CtlError>;
    fn run(&self, step: &Step) -> Result<(), CtlError>;
    fn reload_units(&self) -> Result<(), CtlError>;
}

struct LocalHost;

impl Host for LocalHost {
    fn reversal(&self, step: &Step) -> Result<Vec<Step>, CtlError> {
        step.reversal()
    }

    fn run(&self, step: &Step) -> Result<(), CtlError> {
        step.run()
    }

    fn reload_units(&self) -> Result<(), CtlError> {
        systemctl(&["daemon-reload"]).map(drop)
    }
}

impl Plan {
    /// Shows the plan, asks, does the steps, and prints what `summary` then finds.
    pub(in crate::host) fn carry_out(
        &self,
        consent: &ConsentOptions,
        json: bool,
        summary: impl FnOnce() -> FactSheet,
    ) -> Result<bool, CtlError> {
        let mut report = self.for_programs();
        if !json {
            output::line(&self.text())?;
        }
        report["changed"] = (!self.steps.is_empty() && !consent.dry_run).into();
        if self.steps.is_empty() {
            report["status"] = "nothing_to_do".into();
        } else if consent.dry_run {
            report["status"] = "planned".into();
            if !json {
                output::line(
                    "\nThis was a dry run. No problem was found, and nothing was changed.",
                )?;
            }
        } else {
            self.require_consent(consent, json)?;
            if !self.spares_nodes {
                output::stderr_line(
                    "If this is interrupted, the node may stay down until you run it again.",
                );
            }
            // A lost connection must not leave the node down. Without the handler, it only may.
            if !threads::is_ignored(SIGHUP) {
                let _ = signal_hook::flag::register(SIGHUP, Arc::default());
            }
            execute(self, &LocalHost)?;
            let summary = summary();
            if !json {
                output::line(&format!("\n{}", summary.text()))?;
            }
            report["status"] = "done".into();
            report["result"] = summary.fields.into();
        }
        if json {
            output::json(&report)?;
        }
        Ok(true)
    }

    fn require_consent(&self, consent: &ConsentOptions, json: bool) -> Result<(), CtlError> {
        let question = if json { self.text() } else { String::new() };
        if !consent.yes && !output::ask_yes_or_no(&question)? {
            let reason = "nothing was changed: the question was not answered with yes on a terminal (--yes answers it)";
            return Err(CtlError::Transient(reason.to_owned()));
        }
        match &self.recheck {
            Some(recheck) if !consent.yes => recheck(),
            _ => Ok(()),
        }
    }
}

fn execute(plan: &Plan, host: &impl Host) -> Result<(), CtlError> {
    let mut reversals = Vec::new();
    let result = run_steps(host, "step", &plan.steps, |number, step| {
        if let Some(Undo::Reverse) = plan.undo_of_step(number) {
            reversals.push(host.reversal(step)?);
        }
        Ok(())
    });
    let Err(failed) = result else {
        return Ok(());
    };
    let mut lines = vec![format!(
        "step {} failed: {}",
        failed.number,
        Chain(&*failed.error)
    )];
    let mut advice = plan.after_failure.as_str();
    if let Some(undo) = plan.undo_of_step(failed.number) {
        output::progress(&format!(
            "[{}/{}] Failed. Undoing the command.",
            failed.number,
            plan.steps.len()
        ));
        match run_undo(host, undo, reversals) {
            Ok(()) => {
                lines.push("The command was undone, and no write is lost.".to_owned());
                let warnings = plan.warnings_after_undo.iter().flat_map(|find| find());
                lines.extend(warnings.map(|warning| format!("Warning: {warning}")));
                advice = "Remove the cause, and run the command again.";
            }
            Err(reason) => lines.push(format!("The command was not undone: {reason}")),
        }
    }
    lines.extend(state_of(&plan.units));
    lines.push(advice.to_owned());
    Err(CtlError::Partial {
        message: lines.join("\n"),
        exit: failed.error.exit(),
    })
}

/// `reversals` are those of the steps that have begun, in their order.
fn run_undo(host: &impl Host, undo: &Undo, reversals: Vec<Vec<Step>>) -> Result<(), String> {
    let steps = match undo {
        Undo::Reverse => in_undo_order(reversals),
        Undo::Opposite(plan) => plan().map_err(|error| match error {
            // Its own message says that nothing was changed.
            CtlError::Host(refusals) => {
                Vec::from_iter(refusals.iter().map(ToString::to_string)).join("\n")
            }
            error => Chain(&error).to_string(),
        })?,
    };
    let result = run_steps(host, "undo", &steps, |_, _| Ok(()));
    result.map_err(|failed| Chain(&*failed.error).to_string())
}

/// A node starts again only once all its files are back, and its guard is gone.
fn in_undo_order(reversals: Vec<Vec<Step>>) -> Vec<Step> {
    let mut steps: Vec<_> = reversals.into_iter().rev().flatten().collect();
    steps.sort_by_key(|step| matches!(step, Step::Unit(step) if step.puts_in_service()));
    steps
}

/// Calls `before` with each step and its number. `kind` is `step` or `undo`.
fn run_steps(
    host: &impl Host,
    kind: &str,
    steps: &[Step],
    mut before: impl FnMut(usize, &Step) -> Result<(), CtlError>,
) -> Result<(), FailedStep> {
    // A run that was killed may have changed a unit. Other plans need no systemd on this machine.
    let is_local = |step: &Step| matches!(step, Step::File(_) | Step::Unit(_));
    let mut needs_reload = steps.iter().any(is_local);
    let label = if kind == "undo" { "undo " } else { "" };
    for (number, step) in (1..).zip(steps) {
        let mut run = || {
            let point = system_files::step_point(kind, number);
            point.map_err(CtlError::file("begin", Path::new(kind)))?;
            output::progress(&format!("[{label}{number}/{}] {step}", steps.len()));
            before(number, step)?;
            // As seldom as possible: a reload takes a while, and the node may be down.
            if needs_reload && matches!(step, Step::Unit(step) if step.needs_current_unit()) {
                host.reload_units()?;
                needs_reload = false;
            }
            host.run(step)
        };
        run().map_err(|error| FailedStep {
            number,
            error: Box::new(error),
        })?;
        needs_reload |= step.may_change_units();
    }
    if needs_reload {
        // All is done and durable. Without the reload, systemctl only reminds the operator of it.
        let _ = host.reload_units();
    }
    Ok(())
}

/// Which of `units` runs a node now. `None` for a plan that has no node on this machine.
fn state_of(units: &[String]) -> Option<String> {
    if units.is_empty() {
        return None;
    }
    let processes = NodeProcess::all();
    for unit in UnitFacts::of_all(units).ok()? {
        let mut in_unit = processes
            .iter()
            .filter(|process| process.unit.as_ref() == Some(&unit.name));
        let Some(process) = in_unit.next() else {
            continue;
        };
        let kind = if process.is_legacy {
            "The legacy node "
        } else {
            ""
        };
        if unit.active_state == "active" {
            return Some(format!("{kind}{} is running.", unit.name));
        }
    }
    Some("The node is down.".to_owned())
}
