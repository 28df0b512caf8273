//! The steps of all procedures, and their executor.
//!
//! A step is durable when it ends, and may be repeated. `files` changes files, `data` the data
//! directory, and `units` starts a unit and waits for it. `transfer` carries data between members, and
//! `exchange` does that without `--via`.

pub(super) mod data;
mod exchange;
pub(super) mod files;
pub(super) mod transfer;
mod units;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use signal_hook::consts::SIGHUP;

use self::files::InstalledFile;
use super::cluster::access::ClusterAccess;
use super::cluster::via::{self, RemoteMachines};
use super::drop_ins;
use super::note::{DisplacedFile, UpgradeNote};
use super::systemd::systemctl;
use crate::config::cluster_file::ClusterFile;
use crate::config::rewrite::{self, NewSetting};
use crate::config::sections::Sections;
use crate::ctl::commands::restore;
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::ctl::progress::Steps;
use crate::format::wire::api::requests::Role;
use crate::fs::durable;
use crate::fs::durable::system_files::{self, FileOwner};
use crate::fs::names::DataDir;
use crate::migration::progress::Control;
use crate::raft::Rebuild;
use crate::telemetry::Chain;

/// One change of the machine, or a wait for its effect.
#[derive(Debug)]
pub(super) enum Step {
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
    /// Like `ConvertForLegacy`, for the stopped member that has applied most.
    ConvertForMembers {
        dir: DataDir,
        file: Box<ClusterFile>,
    },
    /// Like `ConvertForLegacy`, together with the same command on the other members.
    ExchangeLegacyFiles {
        note: Box<UpgradeNote>,
        file: Box<ClusterFile>,
    },
    /// Like `ConvertForLegacy`, with another member's files from standard input.
    ReceiveLegacyFiles(DataDir),
    /// Writes files that belong together. One that has other content is set aside.
    Install {
        files: Vec<InstalledFile>,
        purpose: String,
    },
    /// Has a running node load its secrets and its certificate.
    Reload(String),
    /// Moves the node's files into a new directory beside them.
    SetDataAside(DataDir),
    /// Lets an empty node join only this cluster.
    AssignCluster {
        dir: DataDir,
        node_id: u64,
        cluster_id: String,
    },
    /// Has the cluster store the peer address of each line.
    StoreAddresses(ClusterAccess),
    /// Makes a new cluster of one node from a backup.
    Restore {
        from: PathBuf,
        dir: DataDir,
        node_id: u64,
        peer: String,
    },
    /// Replaces a damaged state machine with one that the Raft log continues.
    Rebuild(Rebuild),
    /// Waits until the cluster has a leader, and has it remove the member `id`, if there is one.
    RemoveMember {
        access: ClusterAccess,
        id: Option<u64>,
    },
    /// Has the cluster add the node of `unit`, or store its address, and waits until it takes part.
    /// Without a `role`, it must be a member already.
    AddMember {
        access: ClusterAccess,
        unit: String,
        settings: Box<Sections>,
        peer: String,
        role: Option<Role>,
    },
    CompareData(ClusterAccess),
    /// Runs `aspenctl` on the machines of these members, at the same time.
    Remote {
        machines: Box<RemoteMachines>,
        ids: Vec<u64>,
        arguments: String,
        purpose: String,
    },
    /// See [`transfer::share`].
    ShareLegacyFiles {
        machines: Box<RemoteMachines>,
        source: Option<u64>,
        targets: Vec<u64>,
    },
}

impl Step {
    /// Writes a file that all may read.
    pub(super) fn write(path: PathBuf, text: String, purpose: &str) -> Self {
        Self::write_with_mode(path, text, 0o644, purpose)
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

    /// Saves `note`, with this value of `is_complete`.
    pub(super) fn save(note: &UpgradeNote, is_complete: bool, purpose: &str) -> Self {
        let changed = UpgradeNote {
            is_complete,
            ..note.clone()
        };
        // Its paths are UTF-8, as an upgrade checks, so it can be serialized.
        let text = serde_json::to_string_pretty(&changed).unwrap_or_default();
        Self::write_with_mode(note.file(), text, durable::FILE_MODE, purpose)
    }

    /// `None` if the file is aside already.
    pub(super) fn set_aside(file: &DisplacedFile) -> Option<Self> {
        (!file.is_aside()).then(|| Self::Rename {
            from: file.path.clone(),
            to: file.aside.clone(),
        })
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

    fn is_remote(&self) -> bool {
        matches!(
            self,
            Self::Remote { .. } | Self::CompareData(_) | Self::ShareLegacyFiles { .. }
        )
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
            Self::ConvertForMembers { dir, file } => data::convert_for_members(dir, file),
            Self::ExchangeLegacyFiles { note, file } => exchange::run(note, file),
            Self::ReceiveLegacyFiles(dir) => transfer::receive(dir, &mut std::io::stdin().lock()),
            Self::Install { files, .. } => files.iter().try_for_each(files::install),
            Self::Reload(unit) => systemctl(&["reload", "--", unit]).map(drop),
            Self::SetDataAside(dir) => data::set_aside(dir),
            Self::Rebuild(rebuild) => Ok(rebuild.run(&Control::new(&Steps::new()))?),
            Self::Restore {
                from,
                dir,
                node_id,
                peer,
            } => restore::restore_into(dir, from, *node_id, peer).map(drop),
            Self::RemoveMember {
                access,
                id: Some(id),
            } => access.remove(*id),
            Self::RemoveMember { access, id: None } => access.members().map(drop),
            Self::AddMember {
                access,
                unit,
                settings,
                peer,
                role,
            } => units::add_member(access, unit, settings, peer, *role),
            Self::AssignCluster {
                dir,
                node_id,
                cluster_id,
            } => data::assign_cluster(dir, *node_id, cluster_id),
            Self::StoreAddresses(access) => access.store_addresses(),
            Self::CompareData(access) => via::compare_data(access),
            Self::Remote {
                machines,
                ids,
                arguments,
                ..
            } => machines.run(ids, arguments).map(drop),
            Self::ShareLegacyFiles {
                machines,
                source,
                targets,
            } => transfer::share(machines, *source, targets),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        match self {
            Self::Write { purpose, .. }
            | Self::Remove { purpose, .. }
            | Self::Install { purpose, .. }
            | Self::Remote { purpose, .. } => f.write_str(purpose),
            Self::Rename { from, to } => write!(f, "Rename {} to {}", from.display(), name(to)),
            Self::KeepProgram { to, .. } => {
                write!(f, "Keep the running program as {}", to.display())
            }
            Self::Configure { file, settings } => match settings.as_slice() {
                [only] => write!(f, "Set {} in {}", only.key, file.display()),
                _ => write!(f, "Change the settings in {}", file.display()),
            },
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
            Self::ReceiveLegacyFiles(_) => {
                f.write_str("Receive the files for the legacy release, and verify them")
            }
            Self::Reload(unit) => write!(f, "Reload {unit}"),
            Self::SetDataAside(dir) => write!(f, "Set the data aside in {}", dir.path().display()),
            Self::Rebuild(Rebuild { backup: None, .. }) => {
                f.write_str("Check the Raft log, and set the damaged state machine aside")
            }
            Self::Rebuild(_) => f.write_str(
                "Check the Raft log, and put a verified copy of the backup in the damaged file's place",
            ),
            Self::Restore { .. } => f.write_str("Restore the backup, and verify it"),
            Self::RemoveMember { id: Some(id), .. } => {
                write!(f, "Have the other members remove node {id}")
            }
            Self::RemoveMember { id: None, .. } => {
                f.write_str("Make sure that the cluster has a leader")
            }
            Self::AddMember {
                role: None, peer, ..
            } => write!(f, "Have the cluster store the peer address {peer}"),
            Self::AddMember { settings, .. } => write!(
                f,
                "Have the cluster add node {}, and wait for its data",
                settings.node.id
            ),
            Self::AssignCluster { cluster_id, .. } => {
                write!(f, "Let the node join only the cluster {cluster_id}")
            }
            Self::StoreAddresses(_) => {
                f.write_str("Have the cluster store the members' peer addresses")
            }
            Self::CompareData(_) => f.write_str("Compare the data of all members"),
            Self::ShareLegacyFiles { .. } => {
                f.write_str("Stop all members, and give each the data of the most advanced one")
            }
            Self::ExchangeLegacyFiles { .. } => f.write_str(
                "Wait until all members have stopped, and take the data of the most advanced one",
            ),
            Self::ConvertForLegacy { .. } | Self::ConvertForMembers { .. } => {
                f.write_str("Copy all keys into files for the legacy release, and verify them")
            }
            Self::SwapData(_) => f.write_str(
                "Set the present data files aside, and put the legacy files in their place",
            ),
        }
    }
}

/// Does the steps in their order. The error of a step ends with `after_failure`.
pub(super) fn execute(steps: &[Step], after_failure: &str) -> Result<(), CtlError> {
    // A lost connection must not leave the node down. Without the handler, it only may.
    let _ = signal_hook::flag::register(SIGHUP, Arc::default());
    // A run that was killed may have changed a unit. A command with `--via` changes none here, and
    // a repair needs no systemd.
    let is_repair = |step: &_| matches!(step, Step::Rebuild(_));
    let mut needs_reload = !steps.iter().any(|step| step.is_remote() || is_repair(step));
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
    let uses_unit = matches!(step, Step::Stop(_) | Step::Start(_) | Step::Restart(_));
    if uses_unit && *needs_reload {
        systemctl(&["daemon-reload"])?;
        *needs_reload = false;
    }
    Ok(())
}
