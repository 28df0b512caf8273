//! `upgrade` and `rollback` read a node's settings from its unit. So they begin by putting back the files
//! that `systemctl revert` has deleted.

use super::own_unit;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::facts::nodes::HostFacts;
use crate::host::plan::{FactSheet, Plan};

/// The machine with all files of `unit`, or of all units. `None` after a dry run that has found some missing.
pub(in crate::host) fn read_host(
    unit: Option<&String>,
    consent: &ConsentOptions,
    json: bool,
) -> Result<Option<HostFacts>, CtlError> {
    let host = HostFacts::read(unit)?;
    host.require_readable_records()?;
    let mut plan = Plan {
        found: FactSheet::new("Found a unit that has lost its files. They come first.".into()),
        spares_nodes: true,
        ..Plan::default()
    };
    for note in host.reverted_units() {
        if unit.is_none_or(|unit| *unit == note.unit) {
            plan.add_all(own_unit::put_files_back(&note.unit));
        }
    }
    if plan.steps.is_empty() {
        return Ok(Some(host));
    }
    plan.carry_out(consent, json, || {
        FactSheet::new("The files are back.\n".into())
    })?;
    if consent.dry_run {
        return Ok(None);
    }
    HostFacts::read(unit).map(Some)
}
