//! Before the package goes, the timers and the packaged nodes stop. A legacy node runs on, and its unit is as
//! it was before the installation.

use super::restart::{is_forbidden, is_legacy, packaged_names};
use crate::error::CtlError;
use crate::host::facts::nodes::HostFacts;
use crate::host::service::drop_ins;
use crate::host::steps::FileStep;
use crate::host::systemd::{UnitFacts, systemctl};
use crate::output;

pub(super) fn stop_nodes() -> Result<(), CtlError> {
    let host = HostFacts::read(None)?;
    for node in host.nodes.iter().filter(|node| node.is_in_own_unit()) {
        let unit = &node.unit.name;
        // Without its data, a stopped node does not show which release it has.
        if node.is_legacy && node.has_run {
            for file in drop_ins::all_of_own_unit(unit) {
                FileStep::remove(file).run()?;
            }
        } else {
            output::line(&format!(
                "{unit} needs this package, and cannot start until you install it again. Its data is kept.\n\
                 To return to the legacy release, install the package and run: {}",
                host.command_for("rollback", unit)
            ))?;
        }
    }
    systemctl(&["daemon-reload"])?;
    let mut names = vec![
        "aspen-backup.timer".to_owned(),
        "aspen-renew.timer".to_owned(),
    ];
    let packaged = UnitFacts::of_all(&packaged_names()?)?.into_iter();
    names.extend(
        packaged
            .filter(|unit| !is_legacy(unit))
            .map(|unit| unit.name),
    );
    for name in &names {
        if is_forbidden(name, "stop") {
            output::line(&format!("{name} is not stopped: policy-rc.d forbids it."))?;
        } else if let Err(error) = systemctl(&["stop", "--", name]) {
            output::line(&error.to_string())?;
        }
        // Otherwise the next installation would start a node that had failed before this removal.
        let _ = systemctl(&["reset-failed", "--", name]);
    }
    Ok(())
}

/// Fails if this release has served a node's data. The legacy program would lose writes there, or start empty.
pub(super) fn require_legacy_data() -> Result<(), CtlError> {
    let host = HostFacts::read(None)?;
    let served = host.nodes.iter().filter(|it| !it.is_legacy && it.has_run);
    let mut units = (host.records.iter().map(|record| &record.legacy.unit))
        .chain(host.reverted_units().map(|note| &note.unit))
        .chain(served.map(|node| &node.unit.name));
    match units.next() {
        None => Ok(()),
        Some(unit) => Err(CtlError::Data(format!(
            "the legacy package must not replace this one, because its program would lose writes on the data of \
             {unit}. To return to the legacy release, first run: {}",
            host.command_for("rollback", unit)
        ))),
    }
}
