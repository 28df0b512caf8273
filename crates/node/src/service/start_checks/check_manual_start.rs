//! A node that is started by hand on the configuration of a service, or of other data.
//!
//! The service manager sets the service's data directory, but a shell does not. So an operator who
//! starts the node in a shell, perhaps to see why the service fails, would get an empty node that
//! listens on the service's address and looks healthy.

use std::path::{Path, PathBuf};

use crate::service::error::NodeError;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::durable::{self, has_node_data};
use aspen_migration::migration::detect::facts::host_evidence::service_that_uses;

/// Fails if this node would start empty although the service with the same configuration has data.
/// Never fails if `node.data_dir` is set explicitly.
pub(in crate::service) fn ensure_service_data_dir(loaded: &LoadedConfig) -> Result<(), NodeError> {
    let Some((unit, data)) = data_dir_of_service(loaded) else {
        return Ok(());
    };
    let own = loaded.settings.node.data_dir.clone();
    Err(NodeError::ManualStart { unit, data, own })
}

/// The service with the same configuration, and its data directory, if only that one has data.
pub(super) fn data_dir_of_service(loaded: &LoadedConfig) -> Option<(String, PathBuf)> {
    let (unit, data) = service_that_uses(loaded.file.as_deref()?)?;
    let is_empty = loaded.has_default_data_dir() && !has_node_data(&loaded.settings.node.data_dir);
    (is_empty && has_node_data(&data)).then_some((unit, data))
}

/// The configuration file, unless it names other data than this node's: a trial run on a copy must
/// not switch the backend of the original.
pub(in crate::service) fn config_file_to_rewrite(loaded: &LoadedConfig) -> Option<&Path> {
    let file = loaded.regular_file()?;
    let is_own = |dir: &Path| durable::is_same_dir(dir, &loaded.settings.node.data_dir);
    let mut may_name = Vec::new();
    match loaded.data_dir_in_file() {
        Some(dir) if !is_own(&dir) => return None,
        Some(dir) => may_name.push(dir),
        // The file may always be used with `--data-dir`. Only data at a default place tells otherwise.
        None => {
            let variables: Vec<_> = std::env::vars_os().collect();
            may_name.extend(loaded.default_data_dir_of_file(&variables));
            may_name.extend(service_that_uses(file).map(|(_, data)| data));
        }
    }
    // A relative path is usually meant for a start in the directory of the file.
    let beside_file = may_name.iter().map(|dir| durable::parent(file).join(dir));
    let named = may_name.iter().cloned().chain(loaded.given_data_dirs());
    let mut all = beside_file.chain(named);
    all.all(|dir| is_own(&dir) || !has_node_data(&dir))
        .then_some(file)
}
