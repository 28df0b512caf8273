//! Turns the nightly backups on for a node that `upgrade` or `join` sets up. A package that was upgraded
//! leaves the timer as it was, which may be disabled.

use crate::host::plan::Plan;
use crate::host::steps::{FileStep, Step, UnitStep};
use crate::host::systemd::UnitFacts;
use aspen_base::config::legacy_unit;

const TIMER: &str = "aspen-backup.timer";

/// Appends the steps if `plan` sets a node up. A masked timer stays masked.
pub(in crate::host) fn add_to(mut plan: Plan) -> Plan {
    let sets_node_up = |step: &Step| match step {
        Step::Unit(UnitStep::Enable { .. }) => true,
        Step::File(FileStep::Write { path, .. }) => path.ends_with(legacy_unit::DROP_IN),
        _ => false,
    };
    if plan.steps.iter().any(sets_node_up) && UnitFacts::of(TIMER).is_ok_and(|it| it.is_disabled) {
        plan.add(UnitStep::enable(TIMER));
        plan.add(UnitStep::Start(TIMER.to_owned()));
    }
    plan
}
