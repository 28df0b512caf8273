//! Looks outside the data directory for signs that a node had data: an upgrade, a recorded migration, and
//! nightly backups. They outlive a lost disk and a replaced configuration.
//!
//! A machine may run several nodes, so a sign counts only for the node that it belongs to. A backup belongs
//! to the data directory and the unit that were recorded with it (`BackupOrigin`). An upgrade's drop-in
//! belongs to its unit, and so does a backup without a record, as release 0.8.0 made them.
//!
//! Whatever the node's user cannot read is passed over. That includes the note of an upgrade, so the
//! upgrade's drop-in stands for it.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use super::prior_data::{NIGHTLY_BACKUPS, StateFile, state_file};
use crate::config::backup_origins::{BackupOrigin, ORIGINS_DIR};
use crate::config::rewrite::{recorded_backup, records_migration};
use crate::config::{DEFAULT_FILE, LoadedConfig, Origin};
use crate::format::Kind;
use crate::fs::durable::{self, has_node_data};
use crate::fs::lock;
use crate::fs::names::{self, DataDir};
use crate::os::own_unit;

const DEFAULT_UNIT: &str = "aspen-node";
/// The units that the operator owns.
const LOCAL_UNITS: &str = "/etc/systemd/system";
/// Where the packaged units keep their data by default.
const STATE: &str = "/var/lib";
/// `aspenctl upgrade` writes one of these two drop-ins, and a rollback takes it away.
const UPGRADE_DROP_IN: &str = "10-aspenctl-upgrade.conf";
const KEPT_UNIT_DROP_IN: &str = "zz-aspenctl-keep-unit.conf";
/// More than a drop-in holds.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// The evidence that a node had data. Names of units have no `.service`.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostEvidence {
    /// The drop-in of an upgrade.
    pub(crate) upgrade: Option<PathBuf>,
    /// The unit of that upgrade, if it was made with `--keep-unit`.
    pub(crate) kept_unit: Option<String>,
    /// The configuration file, if it records a migration.
    pub(crate) migration: Option<PathBuf>,
    /// The newest one first.
    pub(crate) backups: Vec<NightlyBackup>,
    /// The data directory that the evidence names, if the node now has another one.
    pub(crate) former_dir: Option<PathBuf>,
    pub(crate) former_dir_has_data: bool,
    /// The packaged service that runs on the examined directory. Advice may name no other unit.
    pub(crate) packaged_unit: Option<String>,
    /// The service that the evidence is about, if a start outside that service has fallen back to the
    /// default directory. The service's own directory was then not examined.
    pub(crate) unexamined_service: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct NightlyBackup {
    pub(crate) path: PathBuf,
    /// Its record, if the node's user cannot get at the file itself.
    unreadable: Option<BackupOrigin>,
}

impl NightlyBackup {
    /// `None` if the file is corrupt or compressed.
    pub(crate) fn state_file(&self) -> Option<StateFile> {
        let Some(origin) = &self.unreadable else {
            return state_file(self.path.clone(), 0);
        };
        Some(StateFile {
            path: self.path.clone(),
            kind: Kind::Sqlite,
            applied: origin.last_applied,
            cluster: origin.cluster_id.clone(),
            has_other_members: origin.has_other_members,
            is_backup: true,
            rank: 0,
        })
    }
}

impl HostEvidence {
    /// For a start by this process. A wrapper script may be its parent, so an enclosing service counts if
    /// that is known to be a node's.
    pub(crate) fn read(config: &LoadedConfig) -> Self {
        let enclosing = own_unit::enclosing_service().filter(|unit| is_unit_of_aspen(unit));
        Self::in_unit(config, enclosing.or(own_unit::own_service()))
    }

    /// For a start with `config` in `unit`, or in a shell.
    pub(crate) fn in_unit(config: &LoadedConfig, unit: Option<&str>) -> Self {
        let own = &config.settings.node.data_dir;
        let mut evidence = Self {
            packaged_unit: unit.filter(|unit| is_packaged(unit)).map(str::to_owned),
            ..Self::default()
        };
        let service = match unit {
            Some(unit) if is_unit_of_aspen(unit) => Some(unit.to_owned()),
            _ => service_of_config(config),
        };
        if unit.is_none() && has_default_data_dir(config) {
            evidence.unexamined_service.clone_from(&service);
        }
        let mut named_dirs = Vec::new();
        if let Some(service) = &service {
            let mut file = drop_in(service, UPGRADE_DROP_IN);
            if is_kept(service) {
                file = drop_in(service, KEPT_UNIT_DROP_IN);
                evidence.kept_unit = Some(service.clone());
            }
            named_dirs.extend(data_dir_in(&text_of(&file)));
            evidence.upgrade = Some(file).filter(|file| durable::exists(file));
        }
        if let Some(file) = config.regular_file()
            && records_migration(file)
        {
            let dir = migrated_dir(file).filter(|dir| !is_same(dir, own));
            if !dir
                .as_ref()
                .is_some_and(|dir| is_of_other_node(dir, file, config))
            {
                evidence.migration = Some(file.to_owned());
                named_dirs.extend(dir);
            }
        }

        let mut records = BackupOrigin::read_all(Path::new(ORIGINS_DIR));
        let mut unrecorded = service.as_deref().map(backups_of).unwrap_or_default();
        unrecorded.retain(|file| !records.iter().any(|record| record.is_of(file)));
        // A unit whose configuration has lost its data directory is still the same node.
        let owner = unit.or(evidence.unexamined_service.as_deref());
        records.retain(|record| {
            is_same(&record.data_dir, own) || owner.is_some() && record.unit.as_deref() == owner
        });
        evidence.backups = newest_first(&records, unrecorded);
        if let Some(newest) = evidence.backups.first()
            && let Some(record) = records.iter().find(|record| record.is_of(&newest.path))
        {
            named_dirs.insert(0, record.data_dir.clone());
            if is_same(&record.data_dir, own) {
                evidence.unexamined_service = None;
            }
        }
        named_dirs.retain(|dir| !is_same(dir, own));
        let with_data = named_dirs.iter().find(|dir| has_node_data(dir));
        evidence.former_dir = with_data.or(named_dirs.first()).cloned();
        evidence.former_dir_has_data = evidence.former_dir.as_deref().is_some_and(has_node_data);
        evidence
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.upgrade.is_none() && self.migration.is_none() && self.backups.is_empty()
    }
}

fn drop_in(unit: &str, file: &str) -> PathBuf {
    format!("{LOCAL_UNITS}/{unit}.service.d/{file}").into()
}

fn is_kept(unit: &str) -> bool {
    durable::exists(&drop_in(unit, KEPT_UNIT_DROP_IN))
}

fn has_packaged_name(unit: &str) -> bool {
    unit.split('@').next() == Some(DEFAULT_UNIT)
}

/// Whether `aspenctl upgrade` or the nightly backup keeps files under the name of `unit`.
fn is_unit_of_aspen(unit: &str) -> bool {
    has_packaged_name(unit) || is_kept(unit)
}

/// The operator's own unit may have the name of a packaged one.
fn is_packaged(unit: &str) -> bool {
    let template = unit.split_inclusive('@').next().unwrap_or(unit);
    let has_local_file = |name| durable::exists(format!("{LOCAL_UNITS}/{name}.service").as_ref());
    has_packaged_name(unit) && !is_kept(unit) && !has_local_file(unit) && !has_local_file(template)
}

/// The packaged service that has this configuration, unless the node was given another data directory.
fn service_of_config(config: &LoadedConfig) -> Option<String> {
    if overrides_data_dir(config) {
        return None;
    }
    Some(service_that_uses(config.file.as_deref()?)?.0)
}

/// The files in the directory into which the packages back `unit` up.
fn backups_of(unit: &str) -> Vec<PathBuf> {
    let mut dir = PathBuf::from(NIGHTLY_BACKUPS);
    if let Some((_, instance)) = unit.split_once('@')
        && !is_kept(unit)
    {
        dir.push(instance);
    }
    let mut names = durable::list(&dir).unwrap_or_default();
    names.retain(|name| {
        let name = name.to_string_lossy();
        name.starts_with("aspen-2") && name.contains(".db") && !name.contains(names::TEMPORARY)
    });
    names.iter().map(|name| dir.join(name)).collect()
}

/// The backups of `records` that were not removed, and the `unrecorded` ones.
fn newest_first(records: &[BackupOrigin], unrecorded: Vec<PathBuf>) -> Vec<NightlyBackup> {
    let mut paths = unrecorded;
    for record in records {
        let files = record.files();
        paths.extend(files.unwrap_or_else(|| vec![record.backup.clone()]));
    }
    let mut backups = Vec::new();
    for path in paths {
        let mut unreadable = None;
        if durable::open(&path).is_err() {
            unreadable = records.iter().find(|record| record.backup == path).cloned();
        }
        backups.push(NightlyBackup { path, unreadable });
    }
    backups.sort_by_cached_key(|backup| Reverse(time_in_name(&backup.path)));
    backups
}

/// Empty for a name that the operator has chosen.
fn time_in_name(backup: &Path) -> String {
    let name = backup.file_name().unwrap_or_default().to_string_lossy();
    name.strip_prefix("aspen-2").unwrap_or_default().to_owned()
}

/// The data directory in the text of an upgrade's drop-in. Later lines come from the legacy unit.
fn data_dir_in(drop_in: &str) -> Option<PathBuf> {
    let mut lines = drop_in.lines();
    let value = lines.find_map(|line| line.strip_prefix("RequiresMountsFor="))?;
    Some(shlex::split(value)?.first()?.replace("%%", "%").into())
}

fn has_default_data_dir(config: &LoadedConfig) -> bool {
    config.origin("node.data_dir") == Origin::Default.to_string()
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
    !has_default_data_dir(config)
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
    fn the_first_mount_of_a_drop_in_is_the_data_directory() {
        let text = "[Unit]\nRequiresMountsFor=\"/srv/5%% \\\"a\\\\\"\nRequiresMountsFor=/other\n";
        assert_eq!(data_dir_in(text), Some("/srv/5% \"a\\".into()));
        for text in ["", "RequiresMountsFor=", "RequiresMountsFor=\"/srv"] {
            assert_eq!(data_dir_in(text), None);
        }
    }
}
