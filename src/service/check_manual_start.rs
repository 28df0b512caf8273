//! A node that is started by hand on the configuration of a service.
//!
//! The service manager sets the service's data directory, but a shell does not. So an operator who
//! starts the node in a shell, perhaps to see why the service fails, would get an empty node that
//! listens on the service's address and looks healthy.

use std::path::{Path, PathBuf};

use super::error::NodeError;
use crate::config::{self, Loaded, Origin};
use crate::fs::durable;
use crate::fs::names::DataDir;

/// Where the units keep their data.
const STATE: &str = "/var/lib";

/// Fails if this node would start empty although the service with the same configuration has data.
/// Never fails if `node.data_dir` is set explicitly.
pub(super) fn require_data_of_service(loaded: &Loaded) -> Result<(), NodeError> {
    let file = loaded.file.as_deref();
    let service = file.and_then(|file| {
        let dir = durable::resolved_dir(durable::parent(file)).ok()?;
        service_of(&dir.join(file.file_name()?))
    });
    let is_explicit = loaded.origin("node.data_dir") != Origin::Default.to_string();
    let Some((unit, data)) = service.filter(|_| !is_explicit) else {
        return Ok(());
    };
    let own = &loaded.settings.node.data_dir;
    match has_data(&data) && !has_data(own) {
        true => Err(NodeError::ManualStart {
            unit,
            data,
            own: own.clone(),
        }),
        false => Ok(()),
    }
}

/// The unit that uses `file` as its configuration, and that unit's data directory. `None` if `file`
/// is not in the directory of the default configuration file.
fn service_of(file: &Path) -> Option<(String, PathBuf)> {
    let (default, state) = (Path::new(config::DEFAULT_FILE), Path::new(STATE));
    if file == default {
        return Some(("aspen-node".to_owned(), state.join("aspen")));
    }
    let name = file.file_stem()?.to_str()?;
    let is_instance = file.parent() == default.parent();
    is_instance.then(|| {
        let data = state.join(format!("aspen-{name}"));
        (format!("aspen-node@{name}"), data)
    })
}

fn has_data(dir: &Path) -> bool {
    let dir = DataDir::new(dir);
    let files = [
        dir.sqlite(),
        dir.redb(),
        dir.memory_snapshot(),
        dir.raft_log(),
    ];
    files.iter().any(|file| durable::exists(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_belongs_to_a_service_only_in_the_directory_of_the_packages() {
        let of = |file: &str| service_of(Path::new(file));
        let service = |unit: &str, data: &str| Some((unit.to_owned(), data.into()));
        let plain = service("aspen-node", "/var/lib/aspen");
        assert_eq!(of("/etc/aspen/config.toml"), plain);
        let instance = service("aspen-node@a", "/var/lib/aspen-a");
        assert_eq!(of("/etc/aspen/a.toml"), instance);
        assert_eq!(of("/srv/node/config.toml"), None);
    }
}
