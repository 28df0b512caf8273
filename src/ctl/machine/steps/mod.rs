//! The steps of all procedures, and their executor.
//!
//! A step is durable when it ends, and may be repeated. `files` changes files, `data` the data
//! directory, and `units` starts a unit and waits for it.

pub(super) mod data;
pub(super) mod files;
mod units;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use signal_hook::consts::SIGHUP;

use super::drop_ins;
use super::systemd::systemctl;
use crate::config::rewrite::{self, NewSetting};
use crate::config::sections::Sections;
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::fs::durable;
use crate::fs::durable::system_files::{self, FileOwner};
use crate::fs::names::DataDir;
use crate::telemetry::Chain;

/// One change of the machine, or a wait for its effect.
#[derive(Debug)]
pub(super) enum MachineStep {
    /// Makes or replaces a file that the procedure owns.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
        purpose: String,
    },
    /// Removes such a file.
    Remove {
        path: PathBuf,
        purpose: String,
    },
    /// Sets a file aside, or puts it back. It never replaces one.
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    /// Copies the program of a running process.
    KeepProgram {
        pid: i32,
        to: PathBuf,
    },
    /// Sets keys in a configuration file.
    Configure {
        file: PathBuf,
        settings: Vec<NewSetting>,
    },
    /// Replaces redb by SQLite where a script, a unit or an environment file names the backend.
    ChooseSqlite(PathBuf),
    Enable(String),
    Disable(String),
    Stop(String),
    /// Starts a unit unless it runs, and waits until systemd calls it started.
    Start(String),
    Restart(String),
    /// Waits until a node of this release serves from SQLite.
    AwaitSqlite {
        unit: String,
        settings: Box<Sections>,
    },
    /// Waits until a legacy node serves from SQLite. Stops it if it does not use that data.
    AwaitLegacy {
        unit: String,
        dir: DataDir,
        listen: SocketAddr,
    },
    /// Changes the owner of a data directory, and of the node's files in it.
    GiveData {
        dir: DataDir,
        user: String,
        dir_owner: FileOwner,
        file_owner: FileOwner,
    },
    /// Makes files for the legacy release beside the node's own.
    ConvertForLegacy {
        dir: DataDir,
        node_id: u64,
    },
    /// Sets the node's own files aside, and puts those for the legacy release in their place.
    SwapData(DataDir),
}

impl MachineStep {
    /// Writes a file that all may read.
    pub(super) fn write(path: PathBuf, text: String, purpose: &str) -> Self {
        Self::write_with_mode(path, text, 0o644, purpose)
    }

    pub(super) fn write_private(path: PathBuf, text: String, purpose: &str) -> Self {
        Self::write_with_mode(path, text, 0o600, purpose)
    }

    pub(super) fn write_with_mode(path: PathBuf, text: String, mode: u32, purpose: &str) -> Self {
        let purpose = purpose.to_owned();
        Self::Write {
            path,
            text,
            mode,
            purpose,
        }
    }

    /// `None` if there is no such file.
    pub(super) fn remove_if_present(path: PathBuf, purpose: &str) -> Option<Self> {
        let purpose = purpose.to_owned();
        durable::exists(&path).then_some(Self::Remove { path, purpose })
    }

    pub(super) fn guard(unit: &str) -> Self {
        let purpose = format!("Keep {unit} from starting");
        Self::write(drop_ins::guard_file(unit), drop_ins::guard(), &purpose)
    }

    pub(super) fn remove_guard(unit: &str) -> Self {
        Self::Remove {
            path: drop_ins::guard_file(unit),
            purpose: format!("Allow {unit} to start"),
        }
    }

    /// Whether it may change a file that systemd reads.
    fn may_change_units(&self) -> bool {
        matches!(
            self,
            Self::Write { .. }
                | Self::Remove { .. }
                | Self::Rename { .. }
                | Self::ChooseSqlite(_)
                | Self::Enable(_)
                | Self::Disable(_)
        )
    }

    fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::Write {
                path, text, mode, ..
            } => Ok(system_files::write_file(
                path,
                text.as_bytes(),
                *mode,
                None,
            )?),
            Self::Remove { path, .. } => files::remove(path),
            Self::Rename { from, to } => files::rename(from, to),
            Self::KeepProgram { pid, to } => files::keep_program(*pid, to),
            Self::Configure { file, settings } => Ok(rewrite::set(file, settings).map(drop)?),
            Self::ChooseSqlite(file) => files::choose_sqlite_in(file),
            Self::Enable(unit) => units::change_links(&["enable", "--force"], unit),
            Self::Disable(unit) => units::change_links(&["disable"], unit),
            Self::Stop(unit) => units::stop(unit),
            Self::Start(unit) => units::start(unit),
            Self::Restart(unit) => units::restart(unit),
            Self::AwaitSqlite { unit, settings } => units::await_sqlite(unit, settings),
            Self::AwaitLegacy { unit, dir, listen } => units::await_legacy(unit, dir, *listen),
            Self::GiveData {
                dir,
                dir_owner,
                file_owner,
                ..
            } => data::give(dir, *dir_owner, *file_owner),
            Self::ConvertForLegacy { dir, node_id } => data::convert_for_legacy(dir, *node_id),
            Self::SwapData(dir) => data::swap(dir),
        }
    }
}

impl fmt::Display for MachineStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        match self {
            Self::Write { purpose, .. } | Self::Remove { purpose, .. } => f.write_str(purpose),
            Self::Rename { from, to } => write!(f, "Rename {} to {}", from.display(), name(to)),
            Self::KeepProgram { to, .. } => {
                write!(f, "Keep the running program as {}", to.display())
            }
            Self::Configure { file, settings } => {
                let keys: Vec<_> = settings.iter().map(|it| it.key.as_str()).collect();
                write!(f, "Set {} in {}", keys.join(" and "), file.display())
            }
            Self::ChooseSqlite(file) => write!(
                f,
                "Change the backend to sqlite in {}, and keep a copy beside it",
                file.display()
            ),
            Self::Enable(unit) => write!(f, "Enable {unit}"),
            Self::Disable(unit) => write!(f, "Disable {unit}"),
            Self::Stop(unit) => write!(f, "Stop {unit}"),
            Self::Start(unit) => write!(f, "Start {unit}"),
            Self::Restart(unit) => write!(f, "Restart {unit}"),
            Self::AwaitSqlite { .. } => f.write_str("Wait until it serves from SQLite"),
            Self::AwaitLegacy { .. } => {
                f.write_str("Wait until the legacy node serves from SQLite")
            }
            Self::GiveData { user, .. } => write!(f, "Give the data to the user {user}"),
            Self::ConvertForLegacy { .. } => {
                f.write_str("Copy all keys into files for the legacy release, and verify them")
            }
            Self::SwapData(_) => f.write_str(
                "Set the present data files aside, and put the legacy files in their place",
            ),
        }
    }
}

/// Does the steps in their order. The error of a step ends with `after_failure`.
pub(super) fn execute(steps: &[MachineStep], after_failure: &str) -> Result<(), CtlError> {
    // A lost connection must not leave the node down. Without the handler, it only may.
    let _ = signal_hook::flag::register(SIGHUP, Arc::default());
    // A run that was killed may have changed a unit.
    let mut needs_reload = true;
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
fn reload_for(step: &MachineStep, needs_reload: &mut bool) -> Result<(), CtlError> {
    let uses_unit = matches!(
        step,
        MachineStep::Stop(_) | MachineStep::Start(_) | MachineStep::Restart(_)
    );
    if uses_unit && *needs_reload {
        systemctl(&["daemon-reload"])?;
        *needs_reload = false;
    }
    Ok(())
}
