//! A node that stays in its own unit. The package sets such a unit up if it has replaced the program, and
//! `aspenctl upgrade --keep-unit` does for any program. The command also chooses SQLite.
//!
//! `program` finds the lines that have the unit run this release.
//!
//! The unit stays the operator's, which has these consequences:
//!
//! - A need for a redb file is noticed only if a condition or a hook names the file in the unit itself. A
//!   hook's script that uses the file makes the start fail, also after a rollback or an undo.
//! - The new program lacks any capability that `setcap` gave to the legacy one. A dry run does not check
//!   that.
//! - A `SystemCallFilter=` should allow `fchown` and `quotactl_fd`. Without the first, a node that runs as
//!   root cannot give new files to the directory's owner. Without the second, a migration notices a quota
//!   only when a write fails. The node survives a blocked call, but the kernel may log it.
//! - A unit with start hooks keeps its `TimeoutStartSec=`. If that is `infinity`, nothing ends a hook that
//!   hangs. Otherwise a `daemon-reload` can end a migration that has run for longer, which loses no data.
//! - Behind a wrapper script, `systemctl start` does not wait until the node is ready.
//! - Restoring the redb backup and choosing redb in the configuration is no rollback, because the drop-in
//!   still selects this release and SQLite.

mod program;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use self::program::Program;
use super::config::{ConfigOrigin, ServiceConfig};
use super::legacy_node::{self, NodeToUpgrade};
use super::{directives, service_choice, set_up, to_sqlite};
use crate::error::CtlError;
use crate::host::cluster::dialled;
use crate::host::facts::hooks;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins::{self, quoted, settings_of_operator};
use crate::host::setup::own_unit;
use crate::host::systemd::unit_file::UnitSettings;
use crate::host::upgrade_record::{KEPT_UNIT_VERSION, KeptUnit, UpgradeRecord};
use aspen_base::config::launch::Launch;
use aspen_base::config::legacy_unit::{self, NO_DATA};
use aspen_base::config::rewrite::{NewSetting, with_settings};
use aspen_base::config::translate::Translation;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::config::{ConfigError, LoadedConfig, without_conflicts};
use aspen_base::fs::{durable, names, shell_quote};

const NO_FILE: &str = "/dev/null";
const INSECURE: &str = "ASPEN_HTTP__INSECURE";

pub(super) fn of(node: &FoundNode, host: &HostFacts) -> Result<NodeToUpgrade, CtlError> {
    set_up::require_ordinary(node)?;
    let unit = &node.unit.name;
    let (translation, mut warnings) = legacy_node::translate(node)?;
    let mut record = legacy_node::first_record(node, &translation)?;
    let settings = settings_of_operator(&node.unit);
    if let Some(reason) = problem_of_unit(node, &record, &settings) {
        return Err(Refusal::cannot_keep(unit, &reason).into());
    }
    let program = Program::of(node, &settings)?;
    let lines = match own_unit::own_lines(unit) {
        Some(lines) if !node.is_legacy => lines,
        _ => [
            variable_lines(node),
            program.lines(node, &settings, &mut warnings)?,
        ]
        .concat(),
    };
    let mut kept = on_sqlite(lines);
    kept.variables
        .extend(to_stay_same_node(node, host, &record)?);
    if !record.listen.ip().to_canonical().is_loopback() {
        warnings.push(format!(
            "Other machines can get and set keys at {} without TLS, as they could with the legacy node.",
            record.listen
        ));
    }
    if hooks::words(&settings, "Exec")
        .iter()
        .any(|word| word == "node-info")
    {
        warnings.push("A hook asks for /node-info, which this release refuses. Change it to /health, or the start may fail.".to_owned());
    }
    warnings.push(how_to_operate(node, &record));
    keep(&mut record, kept, program, &translation)?;
    NodeToUpgrade::new(node, record, translation, warnings)
}

/// The record that `--keep-unit` would have left of a unit which the package has set up instead.
pub(in crate::host) fn record_of_prepared(node: &FoundNode) -> Result<UpgradeRecord, CtlError> {
    let (translation, _) = legacy_node::translate(node)?;
    let mut record = legacy_node::first_record(node, &translation)?;
    let kept = on_sqlite(own_unit::own_lines(&node.unit.name).unwrap_or_default());
    let program = Program::of(node, &settings_of_operator(&node.unit))?;
    keep(&mut record, kept, program, &translation)?;
    record.is_complete = true;
    Ok(record)
}

/// The lines of the drop-in for a unit whose program the package has replaced.
pub(in crate::host) fn lines_of_replaced(node: &FoundNode) -> Vec<String> {
    [variable_lines(node), program::readiness_lines(node)].concat()
}

pub(in crate::host) fn note_of(unit: &str, data_dir: &Path, host: &HostFacts) -> UnitNote {
    UnitNote {
        unit: unit.to_owned(),
        data_dir: data_dir.to_owned(),
        service_config: service_choice::stood_in_for(unit, data_dir, host).config_file(),
    }
}

/// The variables with which this release reads the legacy settings, and lets in those whom the legacy node
/// lets in. None if only this release's rules lead to data, as in a unit that needs the default configuration.
fn variables(node: &FoundNode) -> BTreeMap<String, String> {
    let mut found_in = NO_DATA.to_owned();
    if node.has_run {
        found_in = node.data_dir.display().to_string();
        found_in.retain(|character| !character.is_control());
    } else if let Ok((loaded, _)) = node.launch().load(None)
        && loaded.service_config.is_none()
        && durable::has_node_data(&loaded.settings.node.data_dir)
    {
        return BTreeMap::new();
    }
    let mut variables = BTreeMap::from([(legacy_unit::VARIABLE.to_owned(), found_in)]);
    let listen = legacy_node::translate(node).map(|(translation, _)| translation.listen);
    if node.has_run && listen.is_ok_and(|it| !it.ip().to_canonical().is_loopback()) {
        variables.insert(INSECURE.to_owned(), "true".to_owned());
    }
    variables
}

fn variable_lines(node: &FoundNode) -> Vec<String> {
    let line = |(name, value)| format!("Environment={}", quoted(&format!("{name}={value}")));
    variables(node).into_iter().map(line).collect()
}

/// A wrapper may set the short name of the backend again, and the long one overrides it.
fn on_sqlite(lines: Vec<String>) -> KeptUnit {
    let names = ["ASPEN_STORAGE_BACKEND", "ASPEN_CLUSTER__STORAGE_BACKEND"];
    KeptUnit {
        lines,
        variables: names.map(|name| (name.into(), "sqlite".into())).into(),
        files_with_flag: Vec::new(),
    }
}

/// The settings that the node would have in its own unit, on SQLite.
pub(super) fn load_on_sqlite(
    node: &FoundNode,
    host: &HostFacts,
) -> Result<LoadedConfig, ConfigError> {
    let mut launch = node.next_launch();
    if !node.is_in_own_unit() {
        launch = node.launch();
        launch.variables.extend(variables(node));
        let config = note_of(&node.unit.name, &node.data_dir, host).service_config;
        let name = legacy_unit::SERVICE_VARIABLE.to_owned();
        launch.variables.insert(name, config.display().to_string());
    }
    to_sqlite::choose_sqlite(&mut launch);
    launch.variables.extend(on_sqlite(Vec::new()).variables);
    without_conflicts(launch.load(None)?)
}

/// The variables that keep the ID, the directory and the address of a node whose settings have been
/// changed since it has read them.
fn to_stay_same_node(
    node: &FoundNode,
    host: &HostFacts,
    record: &UpgradeRecord,
) -> Result<Vec<(String, String)>, Refusal> {
    let loaded =
        load_on_sqlite(node, host).map_err(|it| Refusal::settings(&node.unit.name, &it))?;
    let settings = &loaded.settings;
    let mut variables = Vec::new();
    if settings.node.id != record.node_id {
        variables.push(("ASPEN_NODE__ID".into(), record.node_id.to_string()));
    }
    if !durable::is_same_dir(&settings.node.data_dir, &record.data_dir) {
        let dir = record.data_dir.display().to_string();
        variables.push(("ASPEN_NODE__DATA_DIR".into(), dir));
    }
    if settings.http.listen != record.listen {
        variables.push(("ASPEN_HTTP__LISTEN".into(), record.listen.to_string()));
    }
    Ok(variables)
}

fn keep(
    record: &mut UpgradeRecord,
    kept: KeptUnit,
    program: Program,
    translation: &Translation,
) -> Result<(), CtlError> {
    let mut expected = vec![
        NewSetting::number("node.id", record.node_id),
        NewSetting::path("node.data_dir", &record.data_dir),
        NewSetting::text("http.listen", &record.listen.to_string()),
    ];
    let is_open = !record.listen.ip().to_canonical().is_loopback();
    expected.push(NewSetting::boolean("http.insecure", is_open));
    expected.extend_from_slice(&translation.others);
    record.config = with_settings("", &expected)?;
    record.legacy.program = program.path;
    record.version = KEPT_UNIT_VERSION;
    record.kept_unit = Some(kept);
    Ok(())
}

fn problem_of_unit(
    node: &FoundNode,
    record: &UpgradeRecord,
    settings: &UnitSettings,
) -> Option<String> {
    if record.legacy.unit_file.is_none() {
        return Some("its file has been overwritten or removed".to_owned());
    }
    let guard = drop_ins::guard_file(&node.unit.name);
    let is_later = |file: &&PathBuf| {
        let sets = |name| UnitSettings::read([*file]).last(name).is_some();
        !drop_ins::is_generated(file)
            && file.file_name() > guard.file_name()
            && ["ExecStart", "EnvironmentFile", "Type"]
                .into_iter()
                .any(sets)
    };
    if let Some(file) = node.unit.drop_ins.iter().find(is_later) {
        return Some(format!(
            "{} would override the upgrade. Give that file a name that sorts before zz",
            file.display()
        ));
    }
    for setting in directives::sort(&node.unit.name, settings, record.listen.ip()).refused {
        // A process shows whether a mount concerns its data.
        let may_move_data = node.process.is_none() && setting.value.contains(':');
        if setting.name.starts_with("Root") || may_move_data {
            return Some(format!(
                "with {setting}, the node sees other files than this command"
            ));
        }
    }
    let check = hooks::needing(
        settings,
        [names::STATE_MACHINE_REDB, names::LEGACY_SQLITE_LOG],
    )?;
    Some(format!(
        "\"{check}\" needs a file that is gone after the migration. Remove that line"
    ))
}

/// What the node does without, and the options that other commands need for it.
fn how_to_operate(node: &FoundNode, record: &UpgradeRecord) -> String {
    let unit = shell_quote::word(&node.unit.name);
    let address = dialled(record.listen);
    let mut aspenctl = format!("aspenctl --endpoint {address}");
    let has_own_network = node
        .process
        .as_ref()
        .is_some_and(|process| process.has_own_network);
    if has_own_network {
        aspenctl = format!("nsenter -n -t $(systemctl show -P MainPID {unit}) {aspenctl}");
    }
    format!(
        "In its own unit, the node does without the packaged sandbox, watchdog and log file, and you restart it \
         yourself after a package upgrade. Other commands need these options:\n    \
         {aspenctl} status\n    {aspenctl} backup FILE\n    systemctl stop {unit} && {} && systemctl start {unit}",
        shell_quote::repair(&record.data_dir)
    )
}

/// The settings that the checks expect of the node. Its own files may exist only while its unit runs.
pub(super) fn expected_config(
    record: &mut UpgradeRecord,
    note: &UnitNote,
    is_live: bool,
) -> Result<ServiceConfig, CtlError> {
    let mut launch = Launch::default();
    let config = note.service_config.display().to_string();
    let name = legacy_unit::SERVICE_VARIABLE.to_owned();
    launch.variables.insert(name, config);
    if let Some(kept) = &mut record.kept_unit {
        if is_live {
            kept.variables
                .insert("ASPEN_MIGRATION__MODE".into(), "live".into());
        }
        launch.variables.extend(kept.variables.clone());
    }
    Ok(ServiceConfig {
        loaded: launch.load(Some((Path::new(NO_FILE), &record.config)))?.0,
        origin: ConfigOrigin::InPlace,
        text: record.config.clone(),
        changes: Vec::new(),
        secrets: Vec::new(),
        warnings: Vec::new(),
    })
}
