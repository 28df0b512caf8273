//! Stops a unit, or says why it has stopped by itself. Steps of every kind need that.

use std::time::Duration;

use crate::error::CtlError;
use crate::host::systemd::{UnitFacts, systemctl};
use aspen_base::os::exit::Exit;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Units that require this one run on: its node comes back at the same address. Those with `BindsTo=` stop
/// all the same.
pub(super) fn stop(unit: &str) -> Result<(), CtlError> {
    if UnitFacts::of(unit)?.is_up() {
        systemctl(&["stop", "--job-mode=ignore-requirements", "--", unit])?;
    }
    Ok(())
}

/// The error of a unit whose program has ended. It has that program's exit code, if that is one of ours.
pub(super) fn failure_of(unit: &UnitFacts) -> CtlError {
    let words = unit.recent_journal_lines().replace('\n', "\n    ");
    let is_ours = (Exit::Usage.code()..=Exit::Config.code()).contains(&unit.exit_code);
    CtlError::Partial {
        message: format!("{} has not started. It says:\n    {words}", unit.name),
        exit: if is_ours {
            unit.exit_code
        } else {
            Exit::Config.code()
        },
    }
}

pub(super) fn require_running(unit: &str) -> Result<(), CtlError> {
    let unit = UnitFacts::of(unit)?;
    if unit.has_ended() {
        return Err(failure_of(&unit));
    }
    Ok(())
}
