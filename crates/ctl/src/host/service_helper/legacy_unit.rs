//! The commands in the drop-in of a legacy unit. They know the node only by its note and its process,
//! because the unit may have any user, and a wrapper.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::ownership;
use crate::error::CtlError;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::processes::NodeProcess;
use crate::host::lock::require_root_and_systemd;
use crate::host::refusal::Refusal;
use crate::host::service::{NODE_PROGRAM, credentials};
use crate::host::setup::own_unit;
use crate::host::systemd::UnitFacts;
use crate::output;
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::config::{ConfigError, cluster_record, without_conflicts};
use aspen_base::fs::durable::{self, system_files};

pub(super) fn prepare_start(unit: &str) -> Result<(), CtlError> {
    let Some(note) = UnitNote::read(unit) else {
        return Ok(());
    };
    let unit = UnitFacts::of(unit)?;
    if let Some(owner) = unit.owner_of_node(&note.data_dir) {
        ownership::restore_in(&note.data_dir, owner)?;
        let dir = unit_note::record_dir(&unit.name);
        system_files::create_dir_for(&dir, owner)?;
        // The node may not change a record that a packaged service has left, so that one would become outdated.
        let name = cluster_record::file_name(&note.data_dir);
        let left = note.service_config.with_file_name(&name);
        if durable::exists(&left) {
            durable::remove(&dir.join(&name))?;
            durable::rename_new(&left, &dir.join(&name))?;
        }
    }
    own_unit::save_files(&unit)
}

/// The signal goes to the node, and not to a wrapper. It would end the legacy program.
pub(super) fn reload(unit: &str) -> Result<(), CtlError> {
    let mut processes = NodeProcess::all().into_iter();
    let node = processes.find(|it| it.unit.as_deref() == Some(unit) && !it.is_legacy);
    let node = node.ok_or_else(|| Refusal::StillLegacy(unit.to_owned()))?;
    let passed = credentials::pass_to(unit);
    kill(Pid::from_raw(node.pid), Signal::SIGHUP)
        .map_err(|error| CtlError::Transient(format!("cannot signal {unit}: {error}")))?;
    passed?;
    // The node may see other files than this process, so only an invalid value is certain to be an error.
    match node.launch.load(None).and_then(without_conflicts) {
        Err(error @ ConfigError::Invalid(_)) => Err(Refusal::settings(unit, &error).into()),
        _ => Ok(()),
    }
}

/// Becomes `aspen-node --check-config`, with the flags and variables of the next start of `unit`.
pub(super) fn check_config(unit: &String) -> Result<(), CtlError> {
    require_root_and_systemd()?;
    let host = HostFacts::read(Some(unit))?;
    let node = host.node(unit).ok_or_else(|| Refusal::NoNodeInUnit {
        unit: unit.clone(),
        looked_in: None,
    })?;
    output::line(&format!("# The next start of {unit}."))?;
    if host.running_legacy_node(unit).is_some() {
        output::line("# Warning: until then, the legacy program runs, which has no tokens.")?;
    }
    let launch = node.next_launch();
    let error = Command::new(NODE_PROGRAM)
        .arg("--check-config")
        .args(launch.flag_words())
        .env_clear()
        // The node's user may be able to set variables, and root must not load a library of theirs.
        .envs(launch.variables.iter().filter(|(name, _)| {
            name.to_uppercase().starts_with("ASPEN")
                || ["RUST_LOG", "STATE_DIRECTORY"].contains(&name.as_str())
        }))
        .current_dir(&launch.directory)
        .exec();
    Err(CtlError::file("run", Path::new(NODE_PROGRAM))(error))
}
