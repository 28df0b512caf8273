//! The ID of a member whose configuration is a template. A replacement changes the ID, and a template would
//! put the former one back. So `aspenctl join` keeps it in a file beside the configuration.
//!
//! The file counts only if no other source sets `node.id`. It is a stored format: see
//! docs/internals/formats.md.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::sources::config_file::MAX_FILE;
use super::sources::fragments::{ConfigSource, Origin};
use super::{ConfigError, LoadedConfig};
use crate::fs::durable;
use crate::fs::names::with_suffix;

pub fn path(config_file: &Path) -> PathBuf {
    with_suffix(config_file, ".id")
}

/// `has_joined` is the value of `cluster.join`.
pub fn text(id: u64, has_joined: bool) -> String {
    // TOML's integers end at `i64::MAX`.
    format!(
        "# Written by aspenctl join. It counts as long as no other setting gives node.id.\n\
         node.id = \"{id}\"\ncluster.join = {has_joined}\n"
    )
}

pub(super) fn read(config_file: &Path) -> Result<ConfigSource, ConfigError> {
    let path = path(config_file);
    let mut source = match durable::read_regular_following_links(&path, MAX_FILE) {
        Ok(bytes) => ConfigSource::file(&path, &bytes),
        // The name of a configuration file may leave no room for the suffix.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::InvalidFilename
            ) =>
        {
            ConfigSource::default()
        }
        Err(source) => return Err(ConfigError::Read { path, source }),
    };
    source
        .fragments
        .retain(|it| matches!(it.path.as_str(), "node.id" | "cluster.join"));
    Ok(source)
}

impl LoadedConfig {
    /// Whether the ID file holds this node's ID, or is going to: the configuration lists the members, but
    /// does not say which of them this node is.
    pub fn uses_id_file(&self) -> bool {
        match self.given.iter().find(|it| it.path == "node.id") {
            Some(id) => {
                matches!(id.origin, Origin::File { .. }) && !self.is_config_file(&id.origin)
            }
            None => !self.settings.cluster.initial_members.is_empty(),
        }
    }

    pub(super) fn is_config_file(&self, origin: &Origin) -> bool {
        matches!(origin, Origin::File { path, .. } if Some(path) == self.file.as_ref())
    }
}
