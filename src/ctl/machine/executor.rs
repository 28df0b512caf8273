//! Runs the steps of a plan.

use std::sync::Arc;

use signal_hook::consts::SIGHUP;

use super::steps::Step;
use super::systemd::systemctl;
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::fs::durable::system_files;
use crate::telemetry::Chain;

/// Does the steps in their order. The error of a step ends with `after_failure`.
pub(super) fn execute(steps: &[Step], after_failure: &str) -> Result<(), CtlError> {
    // A lost connection must not leave the node down. Without the handler, it only may.
    let _ = signal_hook::flag::register(SIGHUP, Arc::default());
    // A run that was killed may have changed a unit. Other plans need no systemd on this machine.
    let is_local = |step: &Step| matches!(step, Step::File(_) | Step::Unit(_));
    let mut needs_reload = steps.iter().any(is_local);
    for (number, step) in (1..).zip(steps) {
        system_files::step_point(number);
        output::stderr_line(&format!("[{number}/{}] {step}", steps.len()));
        let result = reload_for(step, &mut needs_reload).and_then(|()| step.run());
        result.map_err(|error| CtlError::Partial {
            message: format!("step {number} failed: {}\n{after_failure}", Chain(&error)),
            exit: error.exit(),
        })?;
        needs_reload |= step.may_change_units();
    }
    if needs_reload {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Reloads as seldom as possible: it takes a while, and the node may be down.
fn reload_for(step: &Step, needs_reload: &mut bool) -> Result<(), CtlError> {
    if *needs_reload && matches!(step, Step::Unit(step) if step.needs_current_unit()) {
        systemctl(&["daemon-reload"])?;
        *needs_reload = false;
    }
    Ok(())
}
