//! The default data directory. It is the only default that depends on other values; all others are
//! in `keys_and_defaults`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::fragments::{ConfigSource, Origin};

/// The variable in which systemd names the service's state directories.
const STATE_DIRECTORY: &str = "STATE_DIRECTORY";

impl ConfigSource {
    /// The first state directory that systemd gives the service. Without one, `./data/node-ID`.
    pub(crate) fn default_data_dir(variables: &[(OsString, OsString)], id: u64) -> Self {
        let mut source = Self::default();
        let path = ["node", "data_dir"];
        if let Some((_, value)) = variables.iter().find(|(name, _)| name == STATE_DIRECTORY) {
            let mut dirs = value.as_bytes().split(|byte| *byte == b':');
            if let Some(first) = dirs.find(|dir| !dir.is_empty()) {
                let origin = Origin::Environment(STATE_DIRECTORY.into());
                source.add_text(&path, OsStr::from_bytes(first), origin);
            }
        }
        if source.fragments.is_empty() {
            let dir = format!("./data/node-{id}");
            source.add_text(&path, OsStr::new(&dir), Origin::Default);
        }
        source
    }
}
