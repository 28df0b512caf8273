//! Turns the nightly backups on for a node that `upgrade` or `join` sets up. A package that was upgraded
//! leaves the timer as it was, which may be disabled.

use crate::ctl::host::plan::Plan;
use crate::ctl::host::steps::{Step, UnitStep};
use crate::ctl::host::systemd::systemctl;

const TIMER: &str = "aspen-backup.timer";

/// Appends the steps if `plan` enables a node. A masked timer stays masked.
pub(in crate::ctl::host) fn add_to(mut plan: Plan) -> Plan {
    let enables_node = |step: &Step| matches!(step, Step::Unit(UnitStep::Enable { .. }));
    if plan.steps.iter().any(enables_node)
        && systemctl(&["show", "-P", "UnitFileState", TIMER])
            .is_ok_and(|state| state.trim() == "disabled")
    {
        plan.add(UnitStep::enable(TIMER));
        plan.add(UnitStep::Start(TIMER.to_owned()));
    }
    plan
}
