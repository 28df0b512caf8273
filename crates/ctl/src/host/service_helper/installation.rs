//! Notes the legacy units, and gives a drop-in to those whose program the package has replaced. Their next
//! start runs this release: see `config::legacy_unit`. No upgrade is recorded. The unit, its user and its files stay
//! as they are, so a rollback reads its record from the machine.
//!
//! Only the units that systemd can start during the installation are found. That misses an instance of a
//! template that is neither running nor enabled, a masked unit, a stopped node behind a wrapper that cannot
//! be read, and all units in a chroot. Such a node refuses to start.
//!
//! `systemctl restart` neither waits for the node nor reports its failure if the unit has `Type=forking` or
//! hides `/run/systemd`, or if a wrapper such as `su -` clears the environment. A wrapper that hides the
//! node's exit code lets systemd retry a start that was refused.

use std::path::Path;

use super::restart::is_forbidden;
use crate::error::CtlError;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::facts::programs::{is_packaged_node, kept_name};
use crate::host::read_text;
use crate::host::service::{NODE_PROGRAM, drop_ins, is_packaged_unit};
use crate::host::setup::own_unit;
use crate::host::steps::FileStep;
use crate::host::systemd::systemctl;
use crate::host::upgrade::{kept_unit, verdict};
use crate::output;
use aspen_base::config::legacy_unit::PENDING_FILE;
use aspen_base::config::unit_note;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;

/// The units that ran before a legacy package's scripts did, one on each line. Our own scripts write it.
const FORMERLY_RUNNING: &str = "/var/lib/misc/aspen-package/running";

/// Sets the units up, and prints the verdicts. Stops no node.
pub(super) fn prepare_units() -> Result<(), CtlError> {
    systemctl(&["daemon-reload"])?;
    let mut host = HostFacts::read(None)?;
    let is_pending = durable::exists(Path::new(PENDING_FILE));
    let formerly_running = read_text(Path::new(FORMERLY_RUNNING)).unwrap_or_default();
    let mut to_start = Vec::new();
    for node in &host.nodes {
        let unit = &node.unit;
        let is_ours = prepare(node, &host)? || !node.is_legacy;
        // A boot, or a script of the legacy package, has started such a unit during the installation.
        let was_refused =
            is_pending && unit.has_failed() && unit.exit_code == Exit::TemporaryFailure.code();
        let was_stopped =
            is_ours && unit.has_ended() && formerly_running.lines().any(|it| it == unit.name);
        if (was_refused || was_stopped) && !is_forbidden(&unit.name, "start") {
            to_start.push(unit.name.clone());
        }
    }
    let has_legacy_unit = host
        .nodes
        .iter()
        .any(|it| it.is_legacy || it.is_in_own_unit());
    if has_legacy_unit {
        systemctl(&["daemon-reload"])?;
    }
    FileStep::remove(PENDING_FILE.into()).run()?;
    for unit in &to_start {
        output::line(&format!(
            "{unit} was stopped during the installation. Starting it again."
        ))?;
        // A unit that is not loaded has no failures. The verdict explains a start that is refused.
        let _ = systemctl(&["reset-failed", "--", unit]);
        let _ = systemctl(&["restart", "--", unit]);
    }
    if has_legacy_unit {
        host = HostFacts::read(None)?;
    }
    for node in host
        .nodes
        .iter()
        .filter(|it| it.is_in_own_unit() && it.has_run)
    {
        own_unit::save_files(&node.unit)?;
    }
    for verdict in verdict::of_all(&host) {
        output::line(&verdict.to_string())?;
    }
    Ok(())
}

/// Returns whether it is a legacy unit whose next start runs this release.
fn prepare(node: &FoundNode, host: &HostFacts) -> Result<bool, CtlError> {
    let unit = &node.unit;
    let record = host.record(&unit.name);
    let is_busy = record.is_some_and(|it| !it.is_complete || !it.keeps_unit());
    if is_busy || host.reverted_units().any(|note| note.unit == unit.name) {
        return Ok(false);
    }
    let mut lines = own_unit::own_lines(&unit.name);
    if node.is_legacy && record.is_none() {
        keep_program(node)?;
        if is_replaced(node) {
            // Its settings may hide its data by now, or its disk may be missing.
            if node.has_run || lines.is_none() {
                lines = Some(kept_unit::lines_of_replaced(node));
            }
            // The packages up to 1.0.0 have guarded such a unit.
            FileStep::remove_guard(&unit.name).run()?;
        }
    }
    let known = host.note(&unit.name).filter(|_| !node.has_run);
    let data_dir = known.map_or(&node.data_dir, |note| &note.data_dir);
    let note = kept_unit::note_of(&unit.name, data_dir, host);
    if lines.is_some() || node.is_legacy && durable::has_node_data(data_dir) {
        own_unit::write_note(&note).run()?;
    }
    let [present, former] = drop_ins::own_unit_files(&unit.name);
    let Some(lines) = lines else {
        FileStep::remove(unit_note::saved_files(&unit.name)).run()?;
        return Ok(false);
    };
    FileStep::write(present, own_unit::drop_in(unit, &note, &lines), "").run()?;
    FileStep::remove(former).run()?;
    Ok(true)
}

/// Whether the next start of this legacy unit would run the packaged program.
fn is_replaced(node: &FoundNode) -> bool {
    // A stopped node of this release passes for a legacy one if it has no data, or wrong settings.
    let is_certainly_legacy = node.process.is_some()
        || durable::exists(Path::new(PENDING_FILE))
        || durable::exists(&DataDir::new(&node.data_dir).legacy_metadata());
    is_certainly_legacy
        && is_packaged_node(&node.wrapped.program)
        && !node.unit.file.as_deref().is_none_or(is_packaged_unit)
        && !node.is_rolled_back()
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
