//! Which data is a node's: its cluster, its directory, and how far it has come (`position`). The record is
//! kept outside the data directory, so a start knows that data is missing, outdated, or not the node's.
//! `places` says where.
//!
//! Only the node writes its record. The file is named after the data directory, so nodes can share a
//! place. A node whose directory has changed finds its record by its unit or its configuration file.
//!
//! This is a stored format: see docs/internals/formats.md.

mod places;
pub mod position;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use self::position::{PositionFile, RecordedPosition};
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
pub struct ClusterRecord {
    /// `None` until the cluster has agreed on its ID.
    pub cluster_id: Option<String>,
    /// False from `start-empty` until the node has a cluster again.
    pub has_data: bool,
    pub has_other_members: bool,
    /// The clusters that this one has replaced on this machine, the oldest one first.
    pub former: Vec<String>,
    /// A log index that one of these clusters has reached. A restore skips beyond it.
    #[serde(default)]
    pub index: u64,
    pub data_dir: PathBuf,
    /// Of the data directory, like `file_system` and `inode`.
    mount_point: PathBuf,
    file_system: Option<u64>,
    inode: Option<u64>,
    /// Where a bind mount puts another directory of the same file system in the data directory's place.
    bind_mount: Option<PathBuf>,
    /// Without `.service`.
    unit: Option<String>,
    /// The configuration file, if it names the data directory by an absolute path.
    config_file: Option<PathBuf>,
    /// Rises with each change, because an old copy may stay in a place that has become read-only.
    generation: u64,
    /// All copies, the one that counts first.
    #[serde(skip)]
    pub files: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum NotRecorded {
    #[error(transparent)]
    File(#[from] DurableError),
    #[error("its unit leaves it no directory that outlasts a stop")]
    NoPlace,
}

impl ClusterRecord {
    /// The record of the node that this process runs.
    pub fn read(config: &LoadedConfig) -> Option<Self> {
        Self::in_unit(config, own_unit::node_service())
    }

    /// The record of a node with `config` in `unit`, or in a shell.
    pub fn in_unit(config: &LoadedConfig, unit: Option<&str>) -> Option<Self> {
        let data_dir = data_dir(config);
        let mut found = Self::all(config);
        found.retain(|(record, _)| record.is_of(config, unit));
        found.sort_by_key(|(record, _)| (record.is_for(&data_dir), record.generation));
        let files = found.iter().rev().map(|(_, file)| file.clone()).collect();
        found.pop().map(|(record, _)| Self { files, ..record })
    }

    /// The records in the node's places, except those of other containers with the same path.
    fn all(config: &LoadedConfig) -> Vec<(Self, PathBuf)> {
        let data_dir = data_dir(config);
        let directory = places::directory_id(&data_dir);
        let files = record_files(config);
        let own_name = own_name(config);
        let has_own = files.iter().any(|file| file.ends_with(&own_name));
        let mut found = Vec::new();
        for file in files {
            let bytes = durable::read_regular_following_links(&file, MAX_BYTES);
            let record: Self = match serde_json::from_slice(&bytes.unwrap_or_default()) {
                Ok(record) => record,
                // The name of a corrupt record still shows that the directory had data.
                Err(_) if file.ends_with(&own_name) => Self {
                    has_data: true,
                    data_dir: data_dir.clone(),
                    ..Self::default()
                },
                Err(_) => continue,
            };
            let is_of_other = record.data_dir == data_dir
                && !file.ends_with(&own_name)
                && (has_own || position::is_held_by_other(&file, directory));
            if !is_of_other {
                found.push((record, file));
            }
        }
        found
    }

    fn is_of(&self, config: &LoadedConfig, unit: Option<&str>) -> bool {
        self.is_for(&data_dir(config))
            || unit.is_some() && self.unit.as_deref() == unit
            || self.config_file.is_some() && self.config_file == config_file(config)
    }

    /// The positions that this node's data must have reached, if it has their incarnation: that of any member,
    /// and this node's in another directory. A single node's disk may be put back to a snapshot.
    pub fn binding_positions(config: &LoadedConfig) -> Vec<RecordedPosition> {
        let mut records = Self::all(config);
        records.retain(|(record, _)| {
            record.has_other_members
                || record.is_of(config, own_unit::node_service())
                    && !record.is_for(&data_dir(config))
        });
        let files = records.iter().map(|(_, file)| file);
        Vec::from_iter(files.filter_map(|file| RecordedPosition::beside(file)))
    }

    /// Opens the file for the position of the node that this process runs, on another disk if it can.
    pub fn open_position(config: &LoadedConfig) -> Option<PositionFile> {
        let data_dir = data_dir(config);
        let mut places = places::to_write(config, &Self::read(config).unwrap_or_default().files);
        places.sort_by_key(|place| is_on_data_disk(place, &data_dir));
        let name = own_name(config);
        let open = |place: &PathBuf| {
            PositionFile::open(&place.join(&name), places::directory_id(&data_dir))
        };
        places.iter().find_map(open)
    }

    fn is_for(&self, data_dir: &Path) -> bool {
        self.data_dir == data_dir || durable::is_same_dir(&self.data_dir, data_dir)
    }

    /// The mount point at which the disk of this data directory is missing. What the directory holds now
    /// was hidden under that disk. A sandbox can make mount points of its own, so the directory must be
    /// another one too. Either of its numbers alone can change at a boot, on XFS or on an overlay.
    pub fn missing_mount(&self, config: &LoadedConfig) -> Option<PathBuf> {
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
    pub fn in_cluster(mut self, cluster_id: Option<String>) -> Self {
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
    /// the data is not meant to last.
    pub fn write(self, config: &LoadedConfig) -> Result<(), NotRecorded> {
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
        let name = own_name(config);
        for place in places::to_write(config, &stored.files) {
            // A copy on the data's own disk goes missing with the data, so a second one goes elsewhere.
            let is_on_data_disk = is_on_data_disk(&place, &record.data_dir);
            if is_on_data_disk && !written.is_empty() {
                continue;
            }
            let file = place.join(&name);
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
            return match failure {
                Some(error) => Err(error.into()),
                None if places::needs_one(config) => Err(NotRecorded::NoPlace),
                None => Ok(()),
            };
        }
        let is_written = |file: &Path| {
            let is_beside =
                |it: &PathBuf| durable::is_same_dir(durable::parent(it), durable::parent(file));
            file.ends_with(&name) && written.iter().any(is_beside)
        };
        for outdated in stored.files.iter().filter(|file| !is_written(file)) {
            // A copy that stays has a lower generation.
            let _ = durable::remove(outdated);
            let _ = durable::remove(&names::with_suffix(outdated, position::SUFFIX));
        }
        Ok(())
    }
}

fn is_on_data_disk(place: &Path, data_dir: &Path) -> bool {
    let disk = places::mount_point(place);
    disk == places::mount_point(data_dir) && disk != Path::new("/")
}

/// JSON needs UTF-8. Links are not resolved: their target may be on the missing disk.
fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    Path::new(&*path.to_string_lossy()).components().collect()
}

fn data_dir(config: &LoadedConfig) -> PathBuf {
    absolute(&config.settings.node.data_dir)
}

/// A node only shares the file if a flag, a variable or its working directory chooses its data directory.
fn config_file(config: &LoadedConfig) -> Option<PathBuf> {
    let is_named = config
        .data_dir_in_file()
        .is_some_and(|dir| dir.is_absolute() && absolute(&dir) == data_dir(config));
    if !is_named {
        return None;
    }
    config.regular_file().map(absolute)
}

pub fn file_name(data_dir: &Path) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(data_dir.as_os_str().as_encoded_bytes());
    format!("{PREFIX}{hash:016x}")
}

/// Containers can share a place, and see different directories under one path. A node that finds the usual
/// name held by another one gets a name for its directory.
fn own_name(config: &LoadedConfig) -> String {
    let data_dir = data_dir(config);
    let directory = places::directory_id(&data_dir);
    let usual = file_name(&data_dir);
    let second = format!("{usual}-{directory:016x}");
    let needs_second = places::to_read(config).iter().any(|place| {
        durable::exists(&place.join(&second))
            || position::is_held_by_other(&place.join(&usual), directory)
    });
    if needs_second { second } else { usual }
}

fn record_files(config: &LoadedConfig) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for place in places::to_read(config) {
        for name in durable::list(&place).unwrap_or_default() {
            let text = name.to_string_lossy();
            if text.starts_with(PREFIX) && !text.contains('.') {
                files.push(place.join(name));
            }
        }
    }
    files
}
