//! The cluster that a node belongs to, recorded outside its data directory. With this record, a start
//! knows that data is missing, or is not the node's. `places` says where the record is kept.
//!
//! Only the node writes its record. The file is named after the data directory, so nodes can share a
//! place. A node whose directory has changed finds its record by its unit or its configuration file.
//!
//! This is a stored format: see docs/internals/formats.md.

mod places;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::LoadedConfig;
use crate::fs::durable::{self, DurableError, system_files};
use crate::fs::names;
use crate::os::own_unit;

const PREFIX: &str = "cluster-id-";
/// Many times the length of a record.
const MAX_BYTES: u64 = 1 << 16;
const MAX_FORMER: usize = 32;
/// The record holds no secret, and root may write it for the node's user.
const MODE: u32 = 0o644;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRecord {
    /// `None` until the cluster has agreed on its ID.
    pub(crate) cluster_id: Option<String>,
    /// False from `start-empty` until the node has a cluster again.
    pub(crate) has_data: bool,
    pub(crate) has_other_members: bool,
    /// The clusters that this one has replaced on this machine, the oldest one first.
    pub(crate) former: Vec<String>,
    /// A log index that one of these clusters has reached. A restore skips beyond it.
    #[serde(default)]
    pub(crate) index: u64,
    pub(crate) data_dir: PathBuf,
    /// Of the data directory, like `file_system` and `inode`.
    mount_point: PathBuf,
    file_system: Option<u64>,
    inode: Option<u64>,
    /// Where a bind mount puts another directory of the same file system in the data directory's place.
    bind_mount: Option<PathBuf>,
    /// Without `.service`.
    unit: Option<String>,
    /// The configuration file, if it names the data directory.
    config_file: Option<PathBuf>,
    /// Rises with each change, because an old copy may stay in a place that has become read-only.
    generation: u64,
    /// All copies, the one that counts first.
    #[serde(skip)]
    pub(crate) files: Vec<PathBuf>,
}

impl ClusterRecord {
    /// The record of the node that this process runs.
    pub(crate) fn read(config: &LoadedConfig) -> Option<Self> {
        Self::in_unit(config, own_unit::node_service())
    }

    /// The record of a node with `config` in `unit`, or in a shell.
    pub(crate) fn in_unit(config: &LoadedConfig, unit: Option<&str>) -> Option<Self> {
        let data_dir = data_dir(config);
        let config_file = config_file(config);
        let mut found = Vec::new();
        for file in places::to_read(config).iter().flat_map(|it| files_in(it)) {
            let bytes = durable::read_regular_following_links(&file, MAX_BYTES);
            let record = match serde_json::from_slice(&bytes.unwrap_or_default()) {
                Ok(record) => record,
                // The name of a corrupt record still shows that the directory had data.
                Err(_) if file.ends_with(file_name(&data_dir)) => Self {
                    has_data: true,
                    data_dir: data_dir.clone(),
                    ..Self::default()
                },
                Err(_) => continue,
            };
            if record.is_for(&data_dir)
                || unit.is_some() && record.unit.as_deref() == unit
                || config_file.is_some() && record.config_file == config_file
            {
                found.push((record, file));
            }
        }
        found.sort_by_key(|(record, _)| (record.is_for(&data_dir), record.generation));
        let files = found.iter().rev().map(|(_, file)| file.clone()).collect();
        found.pop().map(|(record, _)| Self { files, ..record })
    }

    fn is_for(&self, data_dir: &Path) -> bool {
        self.data_dir == data_dir || durable::is_same_dir(&self.data_dir, data_dir)
    }

    /// The mount point at which the disk of this data directory is missing. What the directory holds now
    /// was hidden under that disk. A sandbox can make mount points of its own, so the directory must be
    /// another one too. Either of its numbers alone can change at a boot, on XFS or on an overlay.
    pub(crate) fn missing_mount(&self, config: &LoadedConfig) -> Option<PathBuf> {
        let data_dir = data_dir(config);
        if !self.is_for(&data_dir) || self.inode == places::inode(&data_dir) {
            return None;
        }
        if self.file_system != places::file_system(&data_dir)
            && !places::mount_point(&data_dir).starts_with(&self.mount_point)
        {
            return Some(self.mount_point.clone());
        }
        let recorded = self.bind_mount.clone()?;
        places::bind_mount(&data_dir).is_none().then_some(recorded)
    }

    /// The record of a node that is now in `cluster_id`. Going back to a former cluster gives up the
    /// later ones, so that their data is refused from then on.
    pub(crate) fn in_cluster(mut self, cluster_id: Option<String>) -> Self {
        if cluster_id != self.cluster_id {
            let earlier = self
                .former
                .iter()
                .position(|it| Some(it) == cluster_id.as_ref());
            match earlier {
                Some(position) => self.former.truncate(position),
                None => self.former.extend(self.cluster_id),
            }
            self.former
                .drain(..self.former.len().saturating_sub(MAX_FORMER));
        }
        Self {
            cluster_id,
            has_data: true,
            ..self
        }
    }

    /// Makes this the record of the node that this process runs. Does nothing if it is that already, or if
    /// the node has no place for a record.
    pub(crate) fn write(self, config: &LoadedConfig) -> Result<(), DurableError> {
        let stored = Self::read(config).unwrap_or_default();
        let data_dir = data_dir(config);
        let mut record = Self {
            mount_point: places::mount_point(&data_dir),
            file_system: places::file_system(&data_dir),
            inode: places::inode(&data_dir),
            bind_mount: places::bind_mount(&data_dir),
            unit: own_unit::node_service().map(str::to_owned),
            config_file: config_file(config),
            generation: stored.generation,
            files: stored.files.clone(),
            data_dir,
            ..self
        };
        if record == stored {
            return Ok(());
        }
        record.generation = record.generation.saturating_add(1);
        let text = format!("{:#}\n", json!(record));
        let mut written = Vec::new();
        let mut failure = None;
        for place in places::to_write(config) {
            // A copy on the data's own disk goes missing with the data, so a second one goes elsewhere.
            let disk = places::mount_point(&place);
            let is_on_data_disk = disk == record.mount_point && disk != Path::new("/");
            if is_on_data_disk && !written.is_empty() {
                continue;
            }
            let file = place.join(file_name(&record.data_dir));
            match system_files::write_file(&file, text.as_bytes(), MODE, None) {
                Ok(()) => written.push(file),
                Err(error) => {
                    failure.get_or_insert(error);
                    continue;
                }
            }
            if !is_on_data_disk {
                break;
            }
        }
        if written.is_empty() {
            return failure.map_or(Ok(()), Err);
        }
        let is_written = |file: &Path| {
            let is_beside =
                |it: &PathBuf| durable::is_same_dir(durable::parent(it), durable::parent(file));
            file.ends_with(file_name(&record.data_dir)) && written.iter().any(is_beside)
        };
        for outdated in stored.files.iter().filter(|file| !is_written(file)) {
            // A copy that stays has a lower generation.
            let _ = durable::remove(outdated);
        }
        Ok(())
    }
}

/// JSON needs UTF-8. Links are not resolved: their target may be on the missing disk.
fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    Path::new(&*path.to_string_lossy()).components().collect()
}

fn data_dir(config: &LoadedConfig) -> PathBuf {
    absolute(&config.settings.node.data_dir)
}

/// A node that a flag or a variable gives another directory only shares the file.
fn config_file(config: &LoadedConfig) -> Option<PathBuf> {
    let is_named = config
        .data_dir_in_file()
        .is_some_and(|dir| absolute(&dir) == data_dir(config));
    if !is_named {
        return None;
    }
    config.regular_file().map(absolute)
}

pub(crate) fn file_name(data_dir: &Path) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(data_dir.as_os_str().as_encoded_bytes());
    format!("{PREFIX}{hash:016x}")
}

fn files_in(place: &Path) -> Vec<PathBuf> {
    let mut names = durable::list(place).unwrap_or_default();
    names.retain(|name| {
        let name = name.to_string_lossy();
        name.starts_with(PREFIX) && !name.contains(names::TEMPORARY)
    });
    names.iter().map(|name| place.join(name)).collect()
}
