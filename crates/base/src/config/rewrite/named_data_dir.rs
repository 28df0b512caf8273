//! The data directory of the configuration file alone, without the sources that override it.

use std::ffi::OsString;
use std::path::PathBuf;

use figment::value::Value;

use crate::config::sources::fragments::ConfigSource;
use crate::config::values::MIN_NODE_ID;
use crate::config::{LoadedConfig, Origin};

impl LoadedConfig {
    /// The data directory that the file sets.
    pub fn data_dir_in_file(&self) -> Option<PathBuf> {
        self.value_in_file("node.data_dir")?.deserialize().ok()
    }

    /// The data directories that any source sets, whether or not another overrides it.
    pub fn given_data_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let given = self.given.iter().filter(|it| it.path == "node.data_dir");
        given.filter_map(|it| it.value.deserialize().ok())
    }

    /// The default data directory for the node id in the file.
    pub fn default_data_dir_of_file(&self, variables: &[(OsString, OsString)]) -> Option<PathBuf> {
        let id = self.value_in_file("node.id");
        let id = id.and_then(|id| id.deserialize().ok());
        let default = ConfigSource::default_data_dir(variables, id.unwrap_or(MIN_NODE_ID));
        default.fragments.first()?.value.deserialize().ok()
    }

    fn value_in_file(&self, key: &str) -> Option<&Value> {
        let mut latest_first = self.given.iter().rev();
        let found =
            latest_first.find(|it| it.path == key && matches!(it.origin, Origin::File { .. }));
        found.map(|it| &it.value)
    }
}
