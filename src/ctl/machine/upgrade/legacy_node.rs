//! Gathers what an upgrade must know of a legacy node, and chooses the service that replaces it.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::User;

use super::candidates::has_legacy_unit_again;
use super::{directives, running_node};
use crate::ctl::machine::systemd::unit_file::{Directive, UnitSettings};

use crate::config::ConfigError;
use crate::config::legacy::LegacySettings;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::settings::Backend;
use crate::config::translate::{self, Translation};
use crate::ctl::error::CtlError;
use crate::ctl::machine::drop_ins;
use crate::ctl::machine::facts::nodes::{FoundNode, MachineFacts};
use crate::ctl::machine::note::{
    DisplacedFile, FORMAT_VERSION, LegacyNode, SERVICE_SUFFIX, UpgradeNote,
};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::{
    self, LOCAL_UNITS, PackagedService, SERVICE_USER, is_packaged_unit,
};
use crate::ctl::machine::summary::modified;
use crate::ctl::machine::systemd::UnitFacts;
use crate::ctl::machine::time_stamp;
use crate::fs::durable::{self, system_files::FileOwner};
use crate::fs::names::DataDir;
use crate::migration::planner::lone_file;
use crate::migration::summary::DataSummary;

/// The configuration that the packages install.
pub(in crate::ctl::machine) const PACKAGED_CONFIG: &str =
    include_str!("../../../../packaging/config.toml");

/// A replacement, and what only the first look at its legacy node shows.
pub(super) struct NodeToUpgrade {
    pub(super) note: UpgradeNote,
    pub(super) stage: UpgradeStage,
    pub(super) legacy_settings: LegacySettings,
    /// The names of the legacy node's variables.
    pub(super) legacy_variables: Vec<String>,
    pub(super) warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpgradeStage {
    /// No command has begun on this node.
    New,
    /// An upgrade or a rollback has begun.
    Unfinished,
    /// The upgrade was complete, and something else has undone a part of it.
    Disturbed,
}

impl NodeToUpgrade {
    /// Each file of the legacy node that is back in the service's way is displaced once more.
    pub(super) fn disturbed(note: &UpgradeNote, facts: &MachineFacts) -> Self {
        let mut node = Self::earlier(note);
        node.stage = UpgradeStage::Disturbed;
        let config = note.service.config_file();
        let has_legacy_config =
            durable::exists(&config) && translate::is_legacy_file(&rewrite::text_of(&config));
        if has_legacy_config || !durable::exists(&config) {
            node.warnings.push(format!(
                "{} is written as it was at the upgrade. If you have changed it since, do that again.",
                config.display()
            ));
        }
        let mut returned = Vec::new();
        if let Some(found) = facts.node(&note.legacy.unit)
            && has_legacy_unit_again(note, facts)
        {
            returned = displaced_files(found, &note.service);
            // Drop-ins that the legacy unit never had are the operator's, for the service.
            let is_legacy = |file: &DisplacedFile| {
                note.displaced(&file.path).is_some() || file.path.ends_with(&note.legacy.unit)
            };
            returned.retain(|file| file.path != config && is_legacy(file));
        }
        if has_legacy_config {
            returned.push(DisplacedFile::new(config));
        }
        let displaced = &mut node.note.displaced;
        displaced.retain(|former| returned.iter().all(|file| file.path != former.path));
        displaced.extend(returned);
        node
    }

    pub(super) fn earlier(note: &UpgradeNote) -> Self {
        Self {
            note: note.clone(),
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
        None => match Translation::of(&node.launch()) {
            Ok(translation) => Ok((translation, Vec::new())),
            Err(error) => Err(settings_refusal(&node.unit.name, &error)),
        },
    }
}

pub(in crate::ctl::machine) fn settings_refusal(unit: &str, error: &ConfigError) -> Refusal {
    let why = match error {
        // The advice of that error is for a node's own start.
        ConfigError::Invalid(problems) => problems.iter().map(|it| format!("\n    {it}")).collect(),
        error => crate::telemetry::Chain(error).to_string(),
    };
    let unit = unit.to_owned();
    Refusal::Settings { unit, why }
}

pub(super) fn of(node: &FoundNode, facts: &MachineFacts) -> Result<NodeToUpgrade, CtlError> {
    require_ordinary_set_up(node)?;
    let (translation, mut warnings) = translate(node)?;
    let carried_over = sort_directives(node, &translation, &mut warnings)?;
    require_data_on_disk(node, &translation)?;
    let service = choose_service(node, facts)?;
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
            }
            .into());
        }
    }
    let mut note = UpgradeNote {
        version: FORMAT_VERSION,
        is_complete: false,
        stamp: time_stamp(),
        legacy: former_node(node, &translation)?,
        node_id: node_id(node, &translation),
        listen: translation.listen,
        data_dir: node.data_dir.clone(),
        config: String::new(),
        hidden_variables: Vec::new(),
        carried_over,
        stopped_units: BTreeSet::new(),
        displaced: displaced_files(node, &service),
        member: None,
        service,
    };
    note.config = config_text(&note, &translation, &mut warnings)?;
    warnings.extend(warnings_about_name(node, &note, facts));
    if !translation.skipped.is_empty() {
        let names = translation.skipped.join(", ");
        warnings.push(format!(
            "These settings are left out, because neither release can read them: {names}."
        ));
    }
    Ok(NodeToUpgrade {
        note,
        stage: UpgradeStage::New,
        legacy_settings: translation.legacy,
        legacy_variables: node.launch().variables.into_keys().collect(),
        warnings,
    })
}

/// What the operator must know because the service has another name than the legacy unit, or than usual.
fn warnings_about_name(node: &FoundNode, note: &UpgradeNote, facts: &MachineFacts) -> Vec<String> {
    let mut warnings = Vec::new();
    if !note.shares_unit_name() && !node.unit.dependents.is_empty() {
        warnings.push(format!(
            "These units depend on {}, which no longer starts: {}. Have them name {} instead.",
            node.unit.name,
            node.unit.dependents.join(", "),
            note.service.unit()
        ));
    }
    let service = note.service.unit();
    if note.service.instance.is_some() {
        warnings.push(format!(
            "This node becomes {service}. The nightly backup, and aspenctl without --endpoint {}, use \
             aspen-node.service, and so not this node.",
            note.listen
        ));
    } else if !note.shares_unit_name() && facts.node(&service).is_some_and(is_unused_default_node) {
        warnings.push(format!(
            "{service} has been started before, but has no keys. This node takes its place."
        ));
    }
    warnings
}

/// Returns the settings of the node's unit that are carried over, and warns of those that are not.
pub(super) fn sort_directives(
    node: &FoundNode,
    translation: &Translation,
    warnings: &mut Vec<String>,
) -> Result<Vec<Directive>, Refusal> {
    let unit = &node.unit.name;
    // The drop-ins in `service.d` are for all services, and so for the packaged one too.
    let is_own = |file: &&PathBuf| {
        !drop_ins::is_generated(file)
            && !is_packaged_unit(file)
            && !durable::parent(file).ends_with("service.d")
    };
    let settings = UnitSettings::read(node.unit.files().filter(is_own));
    let sorted = directives::sort(unit, &settings, translation.listen.ip());
    if !sorted.refused.is_empty() {
        return Err(Refusal::UnitSettings {
            unit: unit.clone(),
            lines: sorted.refused.iter().map(ToString::to_string).collect(),
        });
    }
    let mut lines = Vec::new();
    if node.unit.file.as_deref().is_none_or(is_packaged_unit) {
        lines.push("all that its own file had, which has been overwritten or removed".to_owned());
    }
    for directive in &sorted.named {
        // The value of a credential is a secret.
        if directive.name.contains("Credential") {
            lines.push(format!("{}=", directive.name));
        } else {
            lines.push(directive.to_string());
        }
    }
    let variables = directives::other_variables(node.command.variables.keys());
    if !variables.is_empty() {
        lines.push(format!("the variables {}", variables.join(", ")));
    }
    if !lines.is_empty() {
        warnings.push(format!(
            "These settings of {unit} are not carried over. Add those that you still need with systemctl \
             edit, after the upgrade:\n    {}",
            lines.join("\n    ")
        ));
    }
    Ok(sorted.carried_over)
}

pub(super) fn node_id(node: &FoundNode, translation: &Translation) -> u64 {
    let stored = || lone_file::legacy_id(&DataDir::new(&node.data_dir));
    translation.id.or_else(stored).unwrap_or(1)
}

fn require_ordinary_set_up(node: &FoundNode) -> Result<(), Refusal> {
    let unit = node.unit.name.clone();
    let data_dir = node.data_dir.clone();
    if node.unit.is_masked() {
        return Err(Refusal::Masked(unit));
    }
    if data_dir
        .to_str()
        .is_none_or(|path| path.contains(char::is_control))
    {
        return Err(Refusal::UnusablePath(data_dir));
    }
    if let Some(why) = other_use_of(&data_dir) {
        return Err(Refusal::SharedDirectory { data_dir, why });
    }
    match &node.process {
        Some(process) if !process.has_data_in(&data_dir) => {
            Err(Refusal::OwnViewOfData { unit, data_dir })
        }
        Some(process) if process.has_own_network => Err(Refusal::OwnNetwork(unit)),
        _ => Ok(()),
    }
}

/// Why `dir` must keep its owner, if it must. sshd, for one, refuses the keys in a home that is another's.
fn other_use_of(dir: &Path) -> Option<String> {
    const STICKY: u32 = 0o1000;
    const SYSTEM_DIRS: [&str; 9] = [
        "/",
        "/etc",
        "/home",
        "/opt",
        "/srv",
        "/usr/local",
        "/usr/local/bin",
        "/var",
        "/var/lib",
    ];
    let metadata = durable::metadata(dir).ok()?;
    if metadata.mode() & STICKY != 0
        || SYSTEM_DIRS
            .iter()
            .any(|it| durable::is_same_dir(Path::new(it), dir))
    {
        return Some("other programs use it too".to_owned());
    }
    let owner = User::from_uid(metadata.uid().into()).ok()??;
    let has_shell = !["nologin", "false"]
        .iter()
        .any(|name| owner.shell.ends_with(name));
    // `useradd --system` gives a shell to a service's user too.
    let is_system_user = (1..1000).contains(&owner.uid.as_raw()) && !owner.dir.starts_with("/home");
    let logs_in = has_shell && !is_system_user || durable::exists(&dir.join(".ssh"));
    let is_home = durable::is_same_dir(&owner.dir, dir) && owner.name != SERVICE_USER;
    (is_home && logs_in).then(|| format!("it is the home directory of {}", owner.name))
}

fn require_data_on_disk(node: &FoundNode, translation: &Translation) -> Result<(), Refusal> {
    let has_files_elsewhere = translation
        .legacy
        .files
        .iter()
        .any(|it| durable::exists(&it.path));
    let has_files = match &node.process {
        // A node that has only begun to start has none open yet.
        Some(process) if translation.backend.is_none() => process.has_data_open(),
        _ => durable::has_node_data(&node.data_dir),
    };
    if translation.backend != Some(Backend::Memory) && (has_files || has_files_elsewhere) {
        return Ok(());
    }
    if node.process.is_some() {
        return Err(Refusal::InMemory(node.unit.name.clone()));
    }
    Err(Refusal::NoData(node.data_dir.clone()))
}

/// The only node of a machine gets `aspen-node.service`, which `aspenctl` asks by default.
fn choose_service(node: &FoundNode, facts: &MachineFacts) -> Result<PackagedService, CtlError> {
    let unit = &node.unit.name;
    let notes = facts.notes.iter().filter(|it| it.legacy.unit != *unit);
    let mut taken: Vec<_> = notes.map(|it| it.service.unit()).collect();
    for other in facts.nodes.iter().filter(|it| it.unit.name != *unit) {
        let has_own_data = other.has_run && other.data_dir != node.data_dir;
        if (has_own_data || other.process.is_some()) && !is_unused_default_node(other) {
            taken.push(other.unit.name.clone());
        }
    }
    let default = PackagedService::default();
    let default_unit = UnitFacts::of(&default.unit())?;
    if *unit == default.unit() {
        return Ok(default);
    }
    if taken.is_empty() && default_unit.is_masked() {
        return Err(Refusal::Masked(default.unit()).into());
    }
    if taken.is_empty() && default_unit.file.as_deref().is_some_and(is_packaged_unit) {
        return Ok(default);
    }
    let name = instance_name(unit);
    let mut service = PackagedService {
        instance: Some(name.clone()),
    };
    for number in 2.. {
        if !taken.contains(&service.unit()) && service.config_file() != default.config_file() {
            break;
        }
        service.instance = Some(format!("{name}-{number}"));
    }
    Ok(service)
}

/// Whether it is the packaged `aspen-node.service`, which was started as the installation suggests, and
/// has no keys and no other members. Its files stay where they are.
fn is_unused_default_node(node: &FoundNode) -> bool {
    let is_default = !node.is_legacy && node.unit.name == PackagedService::default().unit();
    let has_own_file = node.unit.file.as_deref().is_some_and(is_packaged_unit);
    let is_empty = |data: DataSummary| data.keys == 0 && data.membership.nodes.len() == 1;
    is_default
        && has_own_file
        && DataSummary::read(&DataDir::new(&node.data_dir))
            .is_ok_and(|data| data.is_some_and(is_empty))
}

/// The part of a unit's name that tells it from other nodes, in characters that need no escape.
fn instance_name(unit: &str) -> String {
    let stem = unit.trim_end_matches(".service");
    let own = stem.split_once('@').map_or(stem, |(_, instance)| instance);
    let own = own
        .trim_start_matches("aspen-node-")
        .trim_start_matches("aspen-");
    own.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
}

fn former_node(node: &FoundNode, translation: &Translation) -> Result<LegacyNode, CtlError> {
    let dir = DataDir::new(&node.data_dir);
    let owner_of = |path: &Path| durable::metadata(path).map(|it| FileOwner::of(&it));
    let mut dir_owner = owner_of(dir.path()).map_err(CtlError::file("read", dir.path()))?;
    let file_owner = owner_of(&dir.legacy_metadata()).unwrap_or(dir_owner);
    // The installation of the package has given this directory to its own user.
    if dir.path() == PackagedService::default().state_dir() {
        dir_owner = file_owner;
    }
    Ok(LegacyNode {
        unit: node.unit.name.clone(),
        unit_file: node
            .unit
            .file
            .clone()
            .filter(|file| !is_packaged_unit(file)),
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
        let own_file = unit.file.iter().filter(|file| !is_packaged_unit(file));
        let drop_ins = unit
            .drop_ins
            .iter()
            .filter(|file| !drop_ins::is_generated(file));
        let files = own_file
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

/// The path that a file of the legacy template `aspen-node@.service` has once it is copied for `unit`.
/// Other files keep theirs.
pub(in crate::ctl::machine) fn for_instance(file: &Path, unit: &str) -> PathBuf {
    if file == Path::new(LOCAL_UNITS).join(service::TEMPLATE) {
        return file.with_file_name(unit);
    }
    match file.strip_prefix(drop_ins::dir_of(service::TEMPLATE)) {
        Ok(name) => drop_ins::dir_of(unit).join(name),
        Err(_) => file.to_owned(),
    }
}

/// The legacy node's settings in the file that the service has now, which may hold the operator's TLS
/// and tokens. If it is the legacy node's own file, they go into the packaged one.
fn config_text(
    note: &UpgradeNote,
    translation: &Translation,
    warnings: &mut Vec<String>,
) -> Result<String, CtlError> {
    let service = &note.service;
    let file = service.config_file();
    let mut settings = Vec::new();
    let mut text = rewrite::text_of(&file);
    let is_legacy = translate::is_legacy_file(&text) || translation.file.as_ref() == Some(&file);
    // The tokens of the service have outlived a rollback, so its TLS must too.
    let former = rolled_back_config(&file).filter(|it| is_legacy || modified(it) > modified(&file));
    if let Some(former) = former {
        text = rewrite::text_of(&former);
        warnings.push(format!(
            "The service gets its former settings again, from {}.",
            former.display()
        ));
    } else if text.is_empty() || is_legacy {
        text = PACKAGED_CONFIG.to_owned();
        settings.push(NewSetting::path("log.file", &service.log_file()));
    }
    settings.extend([
        NewSetting::number("node.id", note.node_id),
        NewSetting::path("node.data_dir", &note.data_dir),
        NewSetting::text("http.listen", &note.listen.to_string()),
        NewSetting::text("cluster.storage_backend", "sqlite"),
    ]);
    settings.extend_from_slice(&translation.others);
    with_settings(&text, &settings).map_err(|error| {
        let why = format!("{}: {error}", file.display());
        Refusal::Settings {
            unit: service.unit(),
            why,
        }
        .into()
    })
}

/// The configuration that the last rollback has set aside.
fn rolled_back_config(file: &Path) -> Option<PathBuf> {
    let dir = durable::parent(file);
    let prefix = format!("{}{SERVICE_SUFFIX}", file.file_name()?.display());
    let names = durable::list(dir).ok()?.into_iter();
    let newest = names
        .filter(|name| name.to_string_lossy().starts_with(&prefix))
        .max()?;
    Some(dir.join(newest))
}
