//! Looks outside the data directory for a sign that a node without data has had some.
//!
//! If the node has a [`ClusterRecord`], that record decides. A node has no record if it has only run
//! earlier releases, or cannot write one. The sign is then any other file that outlives the data's disk:
//! the list of known members, a scheduled backup, a migration that the configuration file records, or the
//! systemd drop-in of an upgrade.

use std::path::{Path, PathBuf};

use aspen_base::config::backup_origins::{BackupOrigin, ORIGINS_DIR};
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::rewrite::{recorded_backup, records_migration};
use aspen_base::config::{DEFAULT_FILE, LoadedConfig, legacy_unit};
use aspen_base::fs::durable::{self, has_node_data};
use aspen_base::fs::lock;
use aspen_base::fs::names::DataDir;
use aspen_base::os::own_unit;

const DEFAULT_UNIT: &str = "aspen-node";
/// The directory of the systemd units that the operator owns.
const LOCAL_UNITS: &str = "/etc/systemd/system";
/// Where the packaged units keep their data by default.
const STATE: &str = "/var/lib";
/// `aspenctl upgrade` writes one of these two drop-ins, and a rollback removes it.
const UPGRADE_DROP_IN: &str = "10-aspenctl-upgrade.conf";
const KEPT_UNIT_DROP_IN: &str = "zz-aspenctl-keep-unit.conf";

/// The evidence that a node had data. Names of units have no `.service`.
#[derive(Clone, Debug, Default)]
pub struct HostEvidence {
    /// The file that shows that the node had data; `None` if there is no evidence.
    pub(crate) sign: Option<PathBuf>,
    /// Whether the node's cluster record says that the cluster has other members.
    pub(crate) has_other_members: bool,
    /// The node's scheduled backups, the newest one first.
    pub(crate) backups: Vec<BackupOrigin>,
    /// The data directory that the sign names, if the node now has another one.
    pub(crate) former_dir: Option<PathBuf>,
    pub(crate) former_dir_has_data: bool,
    /// The packaged service that runs on the examined directory. Advice may name no other unit.
    pub(crate) packaged_unit: Option<String>,
    /// The service that the evidence is about, if a start outside that service has fallen back to the
    /// default directory. The service's own directory was then not examined.
    pub(crate) unexamined_service: Option<String>,
}

impl HostEvidence {
    /// Collects the evidence for a start by this process.
    pub(crate) fn read(config: &LoadedConfig) -> Self {
        let kept = own_unit::enclosing_service().filter(|unit| is_kept(unit));
        Self::in_unit(config, kept.or(own_unit::node_service()))
    }

    /// Collects the evidence for a start with `config` in the systemd service `unit`. `unit` is `None`
    /// for a start from a shell.
    pub(crate) fn in_unit(config: &LoadedConfig, unit: Option<&str>) -> Self {
        let own = &config.settings.node.data_dir;
        let of_config = service_of_config(config);
        let unexamined = if unit.is_none() && config.has_default_data_dir() {
            of_config.as_deref()
        } else {
            None
        };
        // Match by unit as well as by directory: a unit whose configuration has lost the setting for the
        // data directory is still the same node.
        let owner = unit.or(unexamined);
        let mut backups = BackupOrigin::read_all(Path::new(ORIGINS_DIR));
        backups.retain(|backup| {
            is_same(&backup.data_dir, own) || owner.is_some() && backup.unit.as_deref() == owner
        });
        let mut evidence = Self {
            packaged_unit: unit.filter(|unit| is_packaged(unit)).map(str::to_owned),
            backups: BackupOrigin::newest_first(backups),
            ..Self::default()
        };
        let found = match ClusterRecord::in_unit(config, owner) {
            Some(record) => {
                evidence.has_other_members = record.has_other_members;
                match record.files.into_iter().next() {
                    Some(file) if record.has_data => Some((file, Some(record.data_dir))),
                    _ => None,
                }
            }
            None => evidence.sign_without_record(config, unit.or(of_config.as_deref())),
        };
        if let Some((sign, dir)) = found {
            if !dir.as_ref().is_some_and(|dir| is_same(dir, own)) {
                evidence.unexamined_service = unexamined.map(str::to_owned);
                evidence.former_dir_has_data = dir.as_deref().is_some_and(has_node_data);
                evidence.former_dir = dir;
            }
            evidence.sign = Some(sign);
        }
        evidence
    }

    /// For a node without a cluster record: a file that shows that the node had data, and the data
    /// directory that this file names, if any.
    fn sign_without_record(
        &self,
        config: &LoadedConfig,
        unit: Option<&str>,
    ) -> Option<(PathBuf, Option<PathBuf>)> {
        if let Some(newest) = self.backups.first() {
            return Some((newest.backup.clone(), Some(newest.data_dir.clone())));
        }
        let file = config.regular_file();
        if let Some(file) = file.filter(|file| records_migration(file)) {
            let dir = migrated_dir(file);
            let other = dir
                .as_ref()
                .filter(|dir| !is_same(dir, &config.settings.node.data_dir));
            if !other.is_some_and(|dir| is_of_other_node(dir, file, config)) {
                return Some((file.to_owned(), dir));
            }
        }
        let unit = unit.filter(|unit| has_packaged_name(unit) || is_kept(unit))?;
        let drop_ins = [UPGRADE_DROP_IN, KEPT_UNIT_DROP_IN].map(|name| drop_in(unit, name));
        let mut signs = drop_ins.into_iter().chain(file.map(KnownMembers::path));
        Some((signs.find(|sign| durable::exists(sign))?, None))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sign.is_none()
    }
}

/// The directory in which the node with `config` has last run, if that is another one and still has data.
pub fn former_data_dir(config: &LoadedConfig) -> Option<PathBuf> {
    let of_config = service_of_config(config);
    let unit = own_unit::node_service().or(of_config.as_deref());
    let evidence = HostEvidence::in_unit(config, unit);
    evidence.former_dir.filter(|_| evidence.former_dir_has_data)
}

fn drop_in(unit: &str, file: &str) -> PathBuf {
    format!("{LOCAL_UNITS}/{unit}.service.d/{file}").into()
}

fn is_kept(unit: &str) -> bool {
    let names = [legacy_unit::DROP_IN, KEPT_UNIT_DROP_IN];
    names
        .iter()
        .any(|name| durable::exists(&drop_in(unit, name)))
}

fn has_packaged_name(unit: &str) -> bool {
    unit.split('@').next() == Some(DEFAULT_UNIT)
}

/// Whether `unit` comes from the package. The name alone does not tell, because the operator's own unit
/// may have the name of a packaged one.
pub fn is_packaged(unit: &str) -> bool {
    let template = unit.split_inclusive('@').next().unwrap_or(unit);
    let has_local_file = |name| durable::exists(format!("{LOCAL_UNITS}/{name}.service").as_ref());
    has_packaged_name(unit) && !is_kept(unit) && !has_local_file(unit) && !has_local_file(template)
}

/// The packaged service that has this configuration, unless the node was given another data directory.
pub fn service_of_config(config: &LoadedConfig) -> Option<String> {
    if overrides_data_dir(config) {
        return None;
    }
    Some(service_that_uses(config.file.as_deref()?)?.0)
}

/// The data directory of the migration that the configuration `file` records.
fn migrated_dir(file: &Path) -> Option<PathBuf> {
    std::path::absolute(recorded_backup(file)?.parent()?).ok()
}

/// Whether the migration that the configuration `file` records belongs to another node, whose data
/// directory is `migrated`. This node may share the file with that node, or have a copy of it.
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
    !config.has_default_data_dir()
        && !of_file.is_some_and(|dir| is_same(&dir, &config.settings.node.data_dir))
}

/// Whether `a` and `b` are the same directory. The directories need not exist.
fn is_same(a: &Path, b: &Path) -> bool {
    std::path::absolute(a).ok() == std::path::absolute(b).ok() || durable::is_same_dir(a, b)
}

/// Like [`service_of`], but first resolves the directory of `file`.
pub fn service_that_uses(file: &Path) -> Option<(String, PathBuf)> {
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
}
