//! What the package knows of a legacy unit and its node. It lies outside the unit's drop-ins, because
//! `systemctl revert` deletes those. Root writes it, and every node reads it.
//!
//! This is a stored format: see docs/internals/formats.md.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::legacy_unit::drop_in_of;
use crate::fs::durable;

const DIRECTORY: &str = "/etc/aspen-legacy";
/// Many times the length of a note.
const MAX_BYTES: u64 = 1 << 16;

/// It exists until the node has moved to a packaged service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitNote {
    pub unit: String,
    pub data_dir: PathBuf,
    /// The configuration file of the packaged service that would take the unit's place.
    pub service_config: PathBuf,
}

impl UnitNote {
    pub fn read(unit: &str) -> Option<Self> {
        let bytes = durable::read_regular_following_links(&file(unit), MAX_BYTES).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    pub fn read_all() -> Vec<Self> {
        let mut names = durable::list(Path::new(DIRECTORY)).unwrap_or_default();
        names.sort();
        let units = names
            .iter()
            .filter_map(|name| name.to_str()?.strip_suffix(".json"));
        units.filter_map(Self::read).collect()
    }

    /// The note of the unit that runs this release in place of the packaged service with that `config`.
    pub fn standing_in_for(config: &Path) -> Option<Self> {
        let mut notes = Self::read_all();
        notes.retain(|it| it.service_config == config && durable::exists(&drop_in_of(&it.unit)));
        // A legacy package's own unit may never have been used.
        notes.into_iter().min_by_key(|note| {
            durable::metadata(&note.data_dir).is_err_and(|it| it.kind() == ErrorKind::NotFound)
        })
    }
}

pub fn file(unit: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{unit}.json"))
}

/// A copy of the files of `unit`, for root alone. It exists for as long as that unit is to run this release.
pub fn saved_files(unit: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{unit}.files"))
}

/// Where the node of `unit` keeps its `ClusterRecord`. It belongs to the node's user.
pub fn record_dir(unit: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{unit}.record"))
}
