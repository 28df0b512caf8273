//! The legacy units whose program the package has replaced. The installation gives each a drop-in, and
//! its next start runs this release: see [`legacy_unit`]. No upgrade is recorded. The unit, its user and
//! its files stay as they are, so a rollback reads its record from the machine.
//!
//! Only the units that systemd can start during the installation are found. That misses an instance of a
//! template that is neither running nor enabled, a masked unit, a stopped node behind a wrapper that cannot
//! be read, and all units in a chroot. Such a node refuses to start.
//!
//! `systemctl restart` neither waits for the node nor reports its failure if the unit has `Type=forking` or
//! hides `/run/systemd`, or if a wrapper such as `su -` clears the environment. A wrapper that hides the
//! node's exit code lets systemd retry a start that was refused.

use std::path::Path;

use super::{kept_unit, legacy_node, set_up};
use crate::config::legacy_unit::{self, NO_DATA, PENDING_FILE};
use crate::ctl::error::CtlError;
use crate::ctl::host::facts::nodes::{FoundNode, HostFacts};
use crate::ctl::host::facts::programs::{is_packaged_node, kept_name};
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::rollback;
use crate::ctl::host::service::{NODE_PROGRAM, drop_ins, is_packaged_unit};
use crate::ctl::host::steps::{FileStep, Step};
use crate::ctl::host::systemd::{self, systemctl};
use crate::ctl::output;
use crate::fs::names::DataDir;
use crate::fs::{durable, shell_quote};
use crate::os::exit::Exit;

/// Writes the drop-ins, and tells the operator the next step for each legacy node. Stops no node.
pub(super) fn prepare_all() -> Result<(), CtlError> {
    // In a chroot, the pending file stays, so that no boot starts a unit without its drop-in.
    if !systemd::is_running() {
        return Ok(());
    }
    systemctl(&["daemon-reload"])?;
    let host = HostFacts::read(None)?;
    let mut refused_units = Vec::new();
    for node in &host.nodes {
        let unit = &node.unit;
        if node.is_legacy && host.record(&unit.name).is_none() {
            keep_program(node)?;
            let is_replaced = is_replaced(node);
            if is_replaced {
                prepare(node)?;
            }
            if node.has_run {
                output::line(&next_step(node, is_replaced, &host))?;
            }
        }
        if unit.has_failed() && unit.exit_code == Exit::TemporaryFailure.code() {
            refused_units.push(unit.name.as_str());
        }
    }
    systemctl(&["daemon-reload"])?;
    if durable::exists(Path::new(PENDING_FILE)) {
        Step::from(FileStep::remove(PENDING_FILE.into())).run()?;
        // A boot, or a script of the legacy package, has started these during the installation.
        for unit in refused_units {
            systemctl(&["reset-failed", "--", unit])?;
            systemctl(&["restart", "--no-block", "--", unit])?;
        }
    }
    Ok(())
}

/// Whether the next start of this legacy unit would run the packaged program.
fn is_replaced(node: &FoundNode) -> bool {
    let unit = &node.unit;
    // A stopped node of this release passes for a legacy one if it has no data, or wrong settings.
    let dir = DataDir::new(&node.data_dir);
    let is_certainly_legacy = node.process.is_some()
        || durable::exists(Path::new(PENDING_FILE))
        || durable::exists(&dir.legacy_metadata()) && !durable::exists(&dir.lock());
    is_certainly_legacy
        && is_packaged_node(&node.wrapped.program)
        && !unit.file.as_deref().is_none_or(is_packaged_unit)
        && !unit
            .drop_ins
            .contains(&drop_ins::on_sqlite_file(&unit.name))
}

/// The packages up to 1.0.0 kept no copy of the program that they replaced, so only the process may have it.
#[allow(clippy::disallowed_methods)] // only the kernel's link leads to a program that was removed
fn keep_program(node: &FoundNode) -> Result<(), CtlError> {
    let kept = kept_name(Path::new(NODE_PROGRAM));
    if let Some(process) = &node.process
        && process.lost_program.is_some()
        && is_packaged_node(&node.wrapped.program)
        && !durable::exists(&kept)
    {
        let link = format!("/proc/{}/exe", process.pid);
        let program = std::fs::read(&link).map_err(CtlError::file("read", Path::new(&link)))?;
        durable::system_files::write_file(&kept, &program, 0o755, None)?;
    }
    Ok(())
}

fn prepare(node: &FoundNode) -> Result<(), CtlError> {
    let unit = &node.unit.name;
    let mut steps = Vec::new();
    if !node.is_prepared() {
        let mut lines = Vec::from_iter(variable_line(node));
        lines.extend(kept_unit::readiness_lines(node));
        let text = drop_ins::prepared_unit(&lines);
        steps.push(FileStep::write(
            drop_ins::prepared_unit_file(unit),
            text,
            "",
        ));
    }
    // The packages up to 1.0.0 have guarded such a unit.
    steps.push(FileStep::remove_guard(unit));
    steps
        .into_iter()
        .try_for_each(|step| Step::from(step).run())
}

/// `None` if only the rules of this release lead to data, as in a unit that relies on the default
/// configuration file.
fn variable_line(node: &FoundNode) -> Option<String> {
    let mut found_in = NO_DATA.to_owned();
    if node.has_run {
        found_in = node.data_dir.display().to_string();
        found_in.retain(|character| !character.is_control());
    } else if let Ok((loaded, _)) = node.launch().load(None)
        && durable::has_node_data(&loaded.settings.node.data_dir)
    {
        return None;
    }
    let variable = format!("{}={found_in}", legacy_unit::VARIABLE);
    Some(format!("Environment={}", drop_ins::quoted(&variable)))
}

/// `None` unless the node is in a prepared unit, and could go back.
pub(super) fn rollback_command(node: &FoundNode, host: &HostFacts) -> Option<String> {
    let works = node.is_prepared()
        && kept_unit::record_of_prepared(node)
            .is_ok_and(|record| rollback::problem(&record, host).is_none());
    works.then(|| host.command_for("rollback", &node.unit.name))
}

fn next_step(node: &FoundNode, is_replaced: bool, host: &HostFacts) -> String {
    let unit = &node.unit.name;
    let upgrade = host.command_for("upgrade", unit);
    if let Ok((translation, _)) = legacy_node::translate(node)
        && let Err(refusal @ Refusal::InMemory(_)) =
            set_up::require_data_on_disk(node, &translation)
    {
        return format!("{refusal}.");
    }
    if !is_replaced {
        return format!(
            "{unit} looks like a legacy node that a restart would not upgrade. Do not restart it: that can lose writes.\n\
             To upgrade it, run: {upgrade}"
        );
    }
    format!(
        "{unit} is a legacy node, and its next start runs this release. To migrate a single node, set \
         ASPEN_STORAGE_BACKEND=sqlite in its environment, and run: systemctl daemon-reload && systemctl restart {}\n\
         For a member of a cluster, or an address that other machines can reach, run instead: {upgrade}",
        shell_quote::word(unit)
    )
}
