//! Makes the record of a legacy node: all that an upgrade must know of it before it is stopped.

use std::collections::BTreeSet;
use std::path::Path;

use super::stage::{UpgradeStage, has_former_config_again, has_legacy_unit_again, is_lost};
use super::{config, dependencies, running_node, service_choice, set_up};
use crate::error::CtlError;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins::{self, for_instance};
use crate::host::service::{LOCAL_UNITS, PackagedService, owner};
use crate::host::time_stamp;
use crate::host::upgrade_record::{DisplacedFile, FORMAT_VERSION, LegacyNode, UpgradeRecord};
use aspen_base::config::ConfigError;
use aspen_base::config::legacy::LegacySettings;
use aspen_base::config::translate::Translation;
use aspen_base::fs::durable::{self, system_files::FileOwner};
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::detect::standalone;
use aspen_migration::migration::detect::summary::has_served;

/// A record, and what only the first look at its legacy node shows.
pub(super) struct NodeToUpgrade {
    pub(super) record: UpgradeRecord,
    pub(super) stage: UpgradeStage,
    pub(super) legacy_settings: LegacySettings,
    /// The names of the legacy node's variables.
    pub(super) legacy_variables: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl NodeToUpgrade {
    pub(super) fn new(
        node: &FoundNode,
        record: UpgradeRecord,
        translation: Translation,
        mut warnings: Vec<String>,
    ) -> Result<Self, CtlError> {
        if !translation.lost_protection.is_empty() {
            let error = ConfigError::Invalid(translation.lost_protection);
            return Err(Refusal::settings(&node.unit.name, &error).into());
        }
        if !translation.skipped.is_empty() {
            let names = translation.skipped.join(", ");
            warnings.push(format!(
                "These settings are left out, because neither release can read them: {names}."
            ));
        }
        Ok(Self {
            record,
            stage: UpgradeStage::New,
            legacy_settings: translation.legacy,
            legacy_variables: node.launch().variables.into_keys().collect(),
            warnings,
        })
    }

    /// Each file of the legacy node that is back in the service's way is displaced once more.
    pub(super) fn disturbed(record: &UpgradeRecord, facts: &HostFacts) -> Self {
        let mut node = Self::earlier(record);
        node.stage = UpgradeStage::Disturbed;
        if record.keeps_unit() {
            return node;
        }
        let config = record.service.config_file();
        let has_legacy_config = has_former_config_again(record);
        if has_legacy_config || is_lost(&config) {
            node.warnings.push(format!(
                "{} is written as it was at the upgrade. If you have changed it since, do that again.",
                config.display()
            ));
        }
        let mut returned = Vec::new();
        if let Some(found) = facts.node(&record.legacy.unit)
            && has_legacy_unit_again(record, facts)
        {
            returned = displaced_files(found, &record.service);
            // Drop-ins that the legacy unit never had are the operator's, for the service.
            let is_legacy = |file: &DisplacedFile| {
                record.displaced(&file.path).is_some() || file.path.ends_with(&record.legacy.unit)
            };
            returned.retain(|file| file.path != config && is_legacy(file));
        }
        if has_legacy_config {
            returned.push(DisplacedFile::new(config));
        }
        let displaced = &mut node.record.displaced;
        displaced.retain(|former| returned.iter().all(|file| file.path != former.path));
        displaced.extend(returned);
        node
    }

    pub(super) fn earlier(record: &UpgradeRecord) -> Self {
        Self {
            record: record.clone(),
            stage: UpgradeStage::Unfinished,
            legacy_settings: LegacySettings::default(),
            legacy_variables: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// The node's settings, and warnings about them.
pub(super) fn translate(node: &FoundNode) -> Result<(Translation, Vec<String>), Refusal> {
    match &node.process {
        Some(process) => running_node::translate(node, process),
        None if !node.wrapped.is_understood => Err(Refusal::UnknownWrapper(node.unit.name.clone())),
        None => match Translation::of(&node.launch()) {
            Ok(translation) => Ok((translation, Vec::new())),
            Err(error) => Err(Refusal::settings(&node.unit.name, &error)),
        },
    }
}

/// For an upgrade to the packaged service.
pub(super) fn of(node: &FoundNode, facts: &HostFacts) -> Result<NodeToUpgrade, CtlError> {
    set_up::require_ordinary(node)?;
    set_up::require_movable(node)?;
    let (translation, mut warnings) = translate(node)?;
    let carried_over = set_up::sort_directives(node, &translation, &mut warnings)?;
    let mut record = first_record(node, &translation)?;
    // The unit of a node that was kept no longer shows its legacy program.
    if let Some(kept) = facts
        .record(&node.unit.name)
        .filter(|_| record.ran_this_release)
    {
        record.legacy.command.clone_from(&kept.legacy.command);
        record.legacy.program.clone_from(&kept.legacy.program);
    }
    record.service = service_choice::choose(&node.unit.name, &node.data_dir, facts)?;
    require_own_config(node, &record.service, facts)?;
    record.make_stamp_unique();
    record.carried_over = [carried_over, dependencies::read(&record)?].concat();
    record.displaced = displaced_files(node, &record.service);
    let config_dir = durable::resolved_dir(durable::parent(&record.service.config_file()));
    if let Ok(dir) = config_dir.and_then(|dir| durable::metadata(&dir))
        && FileOwner::of(&dir).uid != owner()?.uid
    {
        record.legacy.config_dir_owner = Some(FileOwner::of(&dir));
    }
    record.config = config::first_text(&record, &translation, &mut warnings)?;
    warnings.extend(service_choice::warnings(node, &record, facts));
    warnings.extend(set_up::tmpfiles_warnings(&record.data_dir));
    NodeToUpgrade::new(node, record, translation, warnings)
}

/// A record that says nothing of the node's future unit yet.
pub(super) fn first_record(
    node: &FoundNode,
    translation: &Translation,
) -> Result<UpgradeRecord, CtlError> {
    set_up::require_data_on_disk(node, translation)?;
    Ok(UpgradeRecord {
        version: FORMAT_VERSION,
        is_complete: false,
        stamp: time_stamp(),
        legacy: legacy_node(node, translation)?,
        node_id: node_id(node, translation),
        listen: translation.listen,
        data_dir: node.data_dir.clone(),
        config: String::new(),
        hidden_variables: Vec::new(),
        carried_over: Vec::new(),
        stopped_units: BTreeSet::new(),
        displaced: Vec::new(),
        member: None,
        kept_unit: None,
        ran_this_release: !node.is_legacy && has_served(&DataDir::new(&node.data_dir)),
        service: PackagedService::default(),
    })
}

pub(super) fn node_id(node: &FoundNode, translation: &Translation) -> u64 {
    let stored = || standalone::legacy_id(&DataDir::new(&node.data_dir));
    translation.id.or_else(stored).unwrap_or(1)
}

/// The service's configuration is about to be replaced, so no other legacy node may read it.
fn require_own_config(
    node: &FoundNode,
    service: &PackagedService,
    facts: &HostFacts,
) -> Result<(), Refusal> {
    let config_file = service.config_file();
    for other in facts
        .legacy_nodes()
        .filter(|it| it.unit.name != node.unit.name)
    {
        if translate(other).is_ok_and(|(other, _)| other.file.as_ref() == Some(&config_file)) {
            let other = other.unit.name.clone();
            return Err(Refusal::SharedConfig {
                file: config_file,
                other,
            });
        }
    }
    Ok(())
}

fn legacy_node(node: &FoundNode, translation: &Translation) -> Result<LegacyNode, CtlError> {
    let dir = DataDir::new(&node.data_dir);
    let owner_of = |path: &Path| durable::metadata(path).map(|it| FileOwner::of(&it));
    let mut dir_owner = owner_of(dir.path()).map_err(CtlError::file("read", dir.path()))?;
    let file_owner = owner_of(&dir.legacy_metadata()).unwrap_or(dir_owner);
    // The package may have given this directory to its own user.
    if dir.path() == PackagedService::default().state_dir() {
        dir_owner = file_owner;
    }
    Ok(LegacyNode {
        unit: node.unit.name.clone(),
        unit_file: set_up::lasting_unit_file(node)?,
        drop_ins: node.unit.drop_ins.clone(),
        was_enabled: node.unit.is_enabled,
        wanted_by: wanted_by(&node.unit.name),
        user: node.unit.user.clone(),
        command: node.command.clone(),
        program: node.wrapped.program.clone(),
        listen: translation.listen,
        config_file: translation.file.clone(),
        dir_owner,
        file_owner,
        config_dir_owner: None,
    })
}

/// `systemctl disable` removes all links to a unit, but `enable` makes only those that the unit names.
fn wanted_by(unit: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for name in durable::list(Path::new(LOCAL_UNITS)).unwrap_or_default() {
        if let Some((target, "wants" | "requires")) = name.to_string_lossy().rsplit_once('.')
            && durable::exists(&Path::new(LOCAL_UNITS).join(&name).join(unit))
        {
            targets.push(target.to_owned());
        }
    }
    targets
}

fn displaced_files(node: &FoundNode, service: &PackagedService) -> Vec<DisplacedFile> {
    let mut paths = Vec::from_iter(Some(service.config_file()).filter(|it| durable::exists(it)));
    let unit = &node.unit;
    if unit.name == service.unit() {
        let own_file = set_up::lasting_unit_file(node).unwrap_or_default();
        let drop_ins = unit
            .drop_ins
            .iter()
            .filter(|file| !drop_ins::is_generated(file));
        let files = own_file
            .iter()
            .chain(drop_ins)
            .map(|file| for_instance(file, &unit.name));
        // Other drop-ins are for all services.
        let own_dir = format!("{}.d", unit.name);
        paths.extend(
            files.filter(|it| it.ends_with(&unit.name) || durable::parent(it).ends_with(&own_dir)),
        );
    }
    paths.sort();
    paths.dedup();
    paths.into_iter().map(DisplacedFile::new).collect()
}
