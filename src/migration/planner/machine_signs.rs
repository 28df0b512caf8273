//! Looks outside the data directory for signs that a node had data: an upgrade, a recorded migration, and
//! nightly backups. They outlive a lost disk and a replaced configuration.
//!
//! A machine may run several nodes, so a sign counts only for the node that it belongs to. Whatever the
//! node's user cannot read is passed over. That includes the note of an upgrade, so the upgrade's drop-in
//! stands for it.

use std::path::{Path, PathBuf};

use super::signs_of_data::NIGHTLY_BACKUPS;
use crate::config::rewrite::{recorded_backup, records_migration};
use crate::config::{DEFAULT_FILE, LoadedConfig, Origin};
use crate::fs::durable::{self, has_node_data};
use crate::fs::lock;
use crate::fs::names::{self, DataDir};

const DEFAULT_UNIT: &str = "aspen-node";
/// Where the packaged units keep their data by default.
const STATE: &str = "/var/lib";
/// `aspenctl upgrade` writes one of these two drop-ins, and a rollback takes it away.
const UPGRADE_DROP_IN: &str = "10-aspenctl-upgrade.conf";
const KEPT_UNIT_DROP_IN: &str = "zz-aspenctl-keep-unit.conf";
/// More than a drop-in or a list of cgroups holds.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// What was found.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineSigns {
    /// The drop-in of an upgrade.
    pub(super) upgrade: Option<PathBuf>,
    /// The configuration file, if it records a migration.
    pub(super) migration: Option<PathBuf>,
    /// The newest one first.
    pub(super) backups: Vec<PathBuf>,
    /// The data directory that the upgrade or the migration names, if the node now has another one.
    pub(super) former_dir: Option<PathBuf>,
    pub(super) former_dir_has_data: bool,
    pub(super) unit: Option<NodeUnit>,
}

/// The name of a node's unit, without `.service`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NodeUnit {
    Packaged(String),
    /// By `aspenctl upgrade --keep-unit`.
    Kept(String),
}

impl MachineSigns {
    pub(super) fn read(config: &LoadedConfig) -> Self {
        let own = &config.settings.node.data_dir;
        let mut signs = Self::default();
        let mut named_dirs = Vec::new();
        if let Some(unit) = NodeUnit::of(config) {
            signs.upgrade = Some(unit.drop_in()).filter(|file| durable::exists(file));
            named_dirs.extend(data_dir_in(&text_of(&unit.drop_in())));
            signs.backups = backups_in(&unit.backup_dir());
            signs.unit = Some(unit);
        }
        if let Some(file) = config.regular_file()
            && records_migration(file)
        {
            let dir = migrated_dir(file).filter(|dir| !is_same(dir, own));
            if !dir
                .as_ref()
                .is_some_and(|dir| is_of_other_node(dir, file, config))
            {
                signs.migration = Some(file.to_owned());
                named_dirs.extend(dir);
            }
        }
        signs.former_dir = named_dirs.into_iter().find(|dir| !is_same(dir, own));
        signs.former_dir_has_data = signs.former_dir.as_deref().is_some_and(has_node_data);
        signs
    }

    pub(super) fn is_empty(&self) -> bool {
        self.upgrade.is_none() && self.migration.is_none() && self.backups.is_empty()
    }
}

impl NodeUnit {
    /// The unit of this process. A dry run in a shell has none, and goes by its configuration file.
    fn of(config: &LoadedConfig) -> Option<Self> {
        let cgroups = text_of(Path::new("/proc/self/cgroup"));
        if let Some(unit) = system_unit_in(&cgroups).and_then(Self::named) {
            return Some(unit);
        }
        if overrides_data_dir(config) {
            return None;
        }
        Self::named(&service_that_uses(config.file.as_deref()?)?.0)
    }

    fn named(name: &str) -> Option<Self> {
        let kept = Self::Kept(name.to_owned());
        if durable::exists(&kept.drop_in()) {
            return Some(kept);
        }
        (name.split('@').next() == Some(DEFAULT_UNIT)).then(|| Self::Packaged(name.to_owned()))
    }

    fn drop_in(&self) -> PathBuf {
        let (unit, file) = match self {
            Self::Packaged(unit) => (unit, UPGRADE_DROP_IN),
            Self::Kept(unit) => (unit, KEPT_UNIT_DROP_IN),
        };
        format!("/etc/systemd/system/{unit}.service.d/{file}").into()
    }

    fn backup_dir(&self) -> PathBuf {
        if let Self::Packaged(unit) = self
            && let Some((_, instance)) = unit.split_once('@')
        {
            return Path::new(NIGHTLY_BACKUPS).join(instance);
        }
        NIGHTLY_BACKUPS.into()
    }
}

/// The outermost service in `/proc/self/cgroup`. For a user's own unit, that is `user@UID`.
fn system_unit_in(cgroups: &str) -> Option<&str> {
    let mut parts = cgroups.split(['/', '\n']);
    parts.find_map(|part| part.strip_suffix(".service"))
}

/// The data directory in the text of an upgrade's drop-in. Later lines come from the legacy unit.
fn data_dir_in(drop_in: &str) -> Option<PathBuf> {
    let mut lines = drop_in.lines();
    let value = lines.find_map(|line| line.strip_prefix("RequiresMountsFor="))?;
    Some(shlex::split(value)?.first()?.replace("%%", "%").into())
}

/// The time in their names orders them.
fn backups_in(dir: &Path) -> Vec<PathBuf> {
    let mut names = durable::list(dir).unwrap_or_default();
    names.retain(|name| {
        let name = name.to_string_lossy();
        name.starts_with("aspen-2") && name.contains(".db") && !name.contains(names::TEMPORARY)
    });
    names.sort_unstable();
    names.iter().rev().map(|name| dir.join(name)).collect()
}

/// The data directory of the migration that the configuration `file` records.
fn migrated_dir(file: &Path) -> Option<PathBuf> {
    std::path::absolute(recorded_backup(file)?.parent()?).ok()
}

/// Whether this node only shares `file` with the node in `migrated`, or has a copy of that node's file.
fn is_of_other_node(migrated: &Path, file: &Path, config: &LoadedConfig) -> bool {
    let is_instance = service_that_uses(file).is_some_and(|(unit, _)| unit != DEFAULT_UNIT);
    overrides_data_dir(config)
        || is_instance && migrated_dir(Path::new(DEFAULT_FILE)).as_deref() == Some(migrated)
        || lock::require_unused(&DataDir::new(migrated)).is_err()
}

/// Whether a flag or a variable chooses another data directory than the configuration file would.
fn overrides_data_dir(config: &LoadedConfig) -> bool {
    let of_service = || Some(service_that_uses(config.file.as_deref()?)?.1);
    let of_file = config.data_dir_in_file().or_else(of_service);
    config.origin("node.data_dir") != Origin::Default.to_string()
        && !of_file.is_some_and(|dir| is_same(&dir, &config.settings.node.data_dir))
}

/// The directories need not exist.
fn is_same(a: &Path, b: &Path) -> bool {
    std::path::absolute(a).ok() == std::path::absolute(b).ok() || durable::is_same_dir(a, b)
}

fn text_of(file: &Path) -> String {
    let bytes = durable::read_regular_following_links(file, MAX_TEXT_BYTES);
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// See [`service_of`].
pub(crate) fn service_that_uses(file: &Path) -> Option<(String, PathBuf)> {
    let dir = durable::resolved_dir(durable::parent(file)).ok()?;
    service_of(&dir.join(file.file_name()?))
}

/// The unit that uses `file` as its configuration, and that unit's data directory. `None` if `file`
/// is not in the directory of the default configuration file.
fn service_of(file: &Path) -> Option<(String, PathBuf)> {
    let (default, state) = (Path::new(DEFAULT_FILE), Path::new(STATE));
    if file == default {
        return Some((DEFAULT_UNIT.to_owned(), state.join("aspen")));
    }
    let name = file.file_stem()?.to_str()?;
    let is_instance = file.parent() == default.parent();
    is_instance.then(|| {
        let data = state.join(format!("aspen-{name}"));
        (format!("aspen-node@{name}"), data)
    })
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

    #[test]
    fn a_users_own_unit_is_not_taken_for_the_system_unit_of_that_name() {
        for (cgroups, unit) in [
            ("0::/system.slice/aspen-node.service\n", Some("aspen-node")),
            (
                "2:cpu:/\n1:name=systemd:/a.slice/kv@a.service\n",
                Some("kv@a"),
            ),
            (
                "0::/user.slice/user@7.service/aspen-node.service\n",
                Some("user@7"),
            ),
            ("0::/\n", None),
        ] {
            assert_eq!(system_unit_in(cgroups), unit);
        }
    }

    #[test]
    fn the_first_mount_of_a_drop_in_is_the_data_directory() {
        let text = "[Unit]\nRequiresMountsFor=\"/srv/5%% \\\"a\\\\\"\nRequiresMountsFor=/other\n";
        assert_eq!(data_dir_in(text), Some("/srv/5% \"a\\".into()));
        for text in ["", "RequiresMountsFor=", "RequiresMountsFor=\"/srv"] {
            assert_eq!(data_dir_in(text), None);
        }
    }
}
