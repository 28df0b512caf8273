//! The steps that change a data directory. Its node is stopped, and cannot start.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::aside::{SET_ASIDE, SETTING_ASIDE, files_in};
use super::{exchange, files, legacy_files};
use crate::commands::restore;
use crate::error::CtlError;
use crate::host::upgrade_record::UpgradeRecord;
use crate::host::{service, time_stamp};
use crate::progress::Steps;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::fs::durable;
use aspen_base::fs::durable::system_files::{self, FileOwner};
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::{self, DataDir};
use aspen_migration::migration::progress::Control;
use aspen_node::recovery::rebuild::Rebuild;

/// A change of a data directory.
#[derive(Debug)]
pub(in crate::host) enum DataStep {
    /// Changes the owner of the directory, and of the node's files in it.
    Give {
        dir: DataDir,
        user: String,
        dir_owner: FileOwner,
        file_owner: FileOwner,
    },
    /// Makes files for the legacy release beside the node's own.
    ConvertForLegacy { dir: DataDir, node_id: u64 },
    /// Like `ConvertForLegacy`, together with the same command on the other members.
    ExchangeLegacyFiles {
        record: Box<UpgradeRecord>,
        file: Box<ClusterFile>,
        /// How long another member may be silent.
        silence_timeout: Duration,
    },
    /// Sets the node's own files aside, and puts those for the legacy release in their place.
    Swap(DataDir),
    /// Removes the files for the legacy release, unless the swap has begun.
    DiscardLegacyFiles(DataDir),
    /// Moves the node's files into a new directory beside them, whose name begins with `name`.
    SetAside { dir: DataDir, name: String },
    /// Moves them back, into a directory that has none.
    PutBack { dir: DataDir, from: PathBuf },
    /// Makes the directory for the service's user, unless it has a node's files. A new disk has none.
    Create(DataDir),
    /// Lets an empty node join only this cluster.
    AssignCluster {
        dir: DataDir,
        node_id: u64,
        cluster_id: String,
    },
    /// Makes a new cluster of one node from a backup.
    Restore {
        from: PathBuf,
        dir: DataDir,
        in_place_of: DataDir,
        node_id: u64,
        peer: String,
    },
    /// Replaces a corrupt state machine with one that the Raft log continues.
    Rebuild(Rebuild),
}

impl DataStep {
    pub(crate) fn give_to_legacy_user(record: &UpgradeRecord) -> Self {
        Self::Give {
            dir: DataDir::new(&record.data_dir),
            user: record.legacy.user_name().to_owned(),
            dir_owner: record.legacy.dir_owner,
            file_owner: record.legacy.file_owner,
        }
    }

    pub(crate) fn set_aside(dir: DataDir) -> Self {
        let name = format!("{SET_ASIDE}-{}", time_stamp());
        Self::SetAside { dir, name }
    }

    pub(super) fn reversal(&self) -> Option<Self> {
        match self {
            Self::SetAside { dir, name } => Some(Self::PutBack {
                dir: dir.clone(),
                from: durable::unused_name(dir.path().join(name)),
            }),
            Self::Restore { dir, .. } => Some(Self::SetAside {
                dir: dir.clone(),
                name: format!("{SET_ASIDE}-restored-{}", time_stamp()),
            }),
            Self::AssignCluster { dir, .. } => Some(Self::SetAside {
                dir: dir.clone(),
                name: format!("{SET_ASIDE}-empty-{}", time_stamp()),
            }),
            Self::Give { dir, .. } => {
                let owner_of = |path: &Path| Some(FileOwner::of(&durable::metadata(path).ok()?));
                Some(Self::Give {
                    dir: dir.clone(),
                    user: "who had it".to_owned(),
                    dir_owner: owner_of(dir.path())?,
                    file_owner: owner_of(&dir.raft_log())?,
                })
            }
            // A start carries on from whatever these have done.
            Self::Rebuild(_) | Self::Create(_) => None,
            // These lead to another release or another cluster. No plan reverses them.
            Self::ConvertForLegacy { .. }
            | Self::ExchangeLegacyFiles { .. }
            | Self::Swap(_)
            | Self::DiscardLegacyFiles(_)
            | Self::PutBack { .. } => {
                debug_assert!(false, "{self} cannot be reversed");
                None
            }
        }
    }

    pub(super) fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::Give {
                dir,
                dir_owner,
                file_owner,
                ..
            } => give(dir, *dir_owner, *file_owner),
            Self::ConvertForLegacy { dir, node_id } => {
                legacy_files::convert_for_legacy(dir, *node_id)
            }
            Self::ExchangeLegacyFiles {
                record,
                file,
                silence_timeout,
            } => exchange::run(record, file, *silence_timeout),
            Self::Create(dir) => create(dir),
            Self::Swap(dir) => legacy_files::swap(dir),
            Self::DiscardLegacyFiles(dir) => legacy_files::discard(dir),
            Self::SetAside { dir, name } => set_aside(dir, name),
            Self::PutBack { dir, from } => put_back(dir, from),
            Self::AssignCluster {
                dir,
                node_id,
                cluster_id,
            } => assign_cluster(dir, *node_id, cluster_id),
            Self::Restore {
                from,
                dir,
                in_place_of,
                node_id,
                peer,
            } => restore::restore_into(dir, in_place_of, from, *node_id, peer).map(drop),
            Self::Rebuild(rebuild) => Ok(rebuild.run(&Control::new(&Steps::new()))?),
        }
    }
}

impl fmt::Display for DataStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Give { user, .. } => write!(f, "Give the data to the user {user}"),
            Self::ConvertForLegacy { .. } => {
                f.write_str("Copy all keys into files for the legacy release, and verify them")
            }
            Self::ExchangeLegacyFiles { .. } => f.write_str(
                "Wait until all members have stopped, and take the data of the most advanced one",
            ),
            Self::Create(dir) => write!(f, "Create {} if it is missing", dir.path().display()),
            Self::Swap(_) => f.write_str(
                "Set the present data files aside, and put the legacy files in their place",
            ),
            Self::DiscardLegacyFiles(_) => f.write_str("Remove the files of an earlier attempt"),
            Self::SetAside { dir, .. } => write!(f, "Set the data aside in {}", dir.path().display()),
            Self::PutBack { dir, from } => {
                write!(f, "Move the data from {} to {}", from.display(), dir.path().display())
            }
            Self::AssignCluster { cluster_id, .. } => {
                write!(f, "Let the node join only the cluster {cluster_id}")
            }
            Self::Restore { .. } => f.write_str("Restore the backup, and verify it"),
            Self::Rebuild(Rebuild { backup: None, .. }) => {
                f.write_str("Check the Raft log, and set the corrupt state machine aside")
            }
            Self::Rebuild(Rebuild { salvage: Some(_), .. }) => f.write_str(
                "Copy the kept keys into a new file, verify it, and set the corrupt file aside",
            ),
            Self::Rebuild(_) => f.write_str(
                "Check the Raft log, and put a verified copy of the backup in the corrupt file's place",
            ),
        }
    }
}

pub(in crate::host) fn is_of_node(name: &str) -> bool {
    names::is_data_file(name) || [names::LOCK, names::LEGACY_METADATA].contains(&name)
}

/// Other files keep their owner: the directory may also hold a program, or be somebody's home.
fn give(dir: &DataDir, dir_owner: FileOwner, file_owner: FileOwner) -> Result<(), CtlError> {
    legacy_files::stop_catch_up()?;
    for file in files_in(dir.path(), is_of_node)? {
        if durable::metadata(&file).is_ok_and(|it| FileOwner::of(&it) != file_owner) {
            system_files::set_file_owner(&file, file_owner)?;
        }
    }
    Ok(system_files::set_dir_owner(dir.path(), dir_owner)?)
}

/// Whether [`set_aside`] moves the file of this name. A backup stays: it may be what is restored.
pub(in crate::host) fn is_replaced(name: &str) -> bool {
    names::is_data_file(name) && !name.contains(names::BACKUP_INFIX)
}

fn set_aside(dir: &DataDir, name: &str) -> Result<(), CtlError> {
    if !durable::is_dir(dir.path()) {
        return Ok(());
    }
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    let unused = aspen_node::store::require_unused(&dir.sqlite());
    unused.map_err(|error| CtlError::Precondition(error.to_string()))?;
    let work = dir.path().join(SETTING_ASIDE);
    for file in files_in(dir.path(), is_replaced)? {
        durable::create_dir(&work)?;
        files::rename(&file, &work.join(file.file_name().unwrap_or_default()))?;
    }
    files::rename(&work, &durable::unused_name(dir.path().join(name)))
}

/// It passes through the states of [`set_aside`] backwards, so that step can carry on after a kill.
fn put_back(dir: &DataDir, from: &Path) -> Result<(), CtlError> {
    let work = dir.path().join(SETTING_ASIDE);
    if !durable::exists(from) && !durable::exists(&work) {
        return Ok(());
    }
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    files::rename(from, &work)?;
    for file in files_in(&work, |_| true)? {
        files::rename(
            &file,
            &dir.path().join(file.file_name().unwrap_or_default()),
        )?;
    }
    Ok(system_files::remove_dir(&work)?)
}

fn create(dir: &DataDir) -> Result<(), CtlError> {
    if !durable::has_node_data(dir.path()) {
        system_files::create_dir_for(dir.path(), service::owner()?)?;
    }
    Ok(())
}

fn assign_cluster(dir: &DataDir, node_id: u64, cluster_id: &str) -> Result<(), CtlError> {
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    Ok(aspen_node::recovery::new_cluster::assign_cluster(
        &dir.raft_log(),
        node_id,
        cluster_id,
    )?)
}
