//! `aspenctl upgrade --keep-unit`: the record of a node that stays in its own unit.
//!
//! - `program` finds the lines that have the unit run this release.
//! - `variables` has this release read the legacy settings as the legacy release did.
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
mod variables;

use std::path::{Path, PathBuf};

use self::program::Program;
pub(super) use self::program::readiness_lines;
use super::config::{ConfigOrigin, ServiceConfig};
use super::legacy_node::{self, NodeToUpgrade};
use super::{directives, set_up};
use crate::config::launch::Launch;
use crate::config::rewrite::{NewSetting, with_settings};
use crate::config::translate::Translation;
use crate::ctl::error::CtlError;
use crate::ctl::host::cluster::dialled;
use crate::ctl::host::facts::hooks;
use crate::ctl::host::facts::nodes::{FoundNode, HostFacts};
use crate::ctl::host::read_text;
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::service::drop_ins;
use crate::ctl::host::systemd::UnitFacts;
use crate::ctl::host::systemd::unit_file::UnitSettings;
use crate::ctl::host::upgrade_record::{KEPT_UNIT_VERSION, KeptUnit, UpgradeRecord};
use crate::fs::{names, shell_quote};

const NO_FILE: &str = "/dev/null";
const BACKEND_FLAG: &str = "--storage-backend";

pub(super) fn of(node: &FoundNode, host: &HostFacts) -> Result<NodeToUpgrade, CtlError> {
    set_up::require_ordinary(node)?;
    let (translation, mut warnings) = legacy_node::translate(node)?;
    let mut record = legacy_node::first_record(node, &translation)?;
    let settings = own_settings(node);
    if let Some(reason) = problem_of_unit(node, &record, &settings) {
        return Err(Refusal::cannot_keep(&node.unit.name, &reason).into());
    }
    let program = Program::of(node, &settings)?;
    let kept = KeptUnit {
        variables: variables::choose(&program.launch, &record)?,
        lines: program.lines(&node.unit.name, &settings, &mut warnings)?,
        files_with_flag: files_with_flag(node, host)?,
    };
    if kept.variables.contains_key(variables::INSECURE) {
        warnings.push(format!(
            "Other machines can get and set keys at {} without TLS, as they could with the legacy node. If \
             you go on, you accept that: {} is set.",
            record.listen,
            variables::INSECURE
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
    Ok(NodeToUpgrade::new(node, record, translation, warnings))
}

/// The record that an upgrade would have left of a unit which the package has prepared instead. If its
/// rollback fails, the undo gives it the drop-in of a kept unit, with the same lines.
pub(in crate::ctl::host) fn record_of_prepared(
    node: &FoundNode,
) -> Result<UpgradeRecord, CtlError> {
    let (translation, _) = legacy_node::translate(node)?;
    let mut record = legacy_node::first_record(node, &translation)?;
    let drop_in = UnitSettings::read([&drop_ins::prepared_unit_file(&node.unit.name)]);
    // Both drop-ins have the check of the program.
    let lines = drop_in.0.iter().filter(|it| it.name != "ExecStartPre");
    let kept = KeptUnit {
        lines: lines.map(ToString::to_string).collect(),
        variables: variables::for_sqlite(),
        files_with_flag: Vec::new(),
    };
    let program = Program::of(node, &own_settings(node))?;
    keep(&mut record, kept, program, &translation)?;
    record.is_complete = true;
    Ok(record)
}

fn own_settings(node: &FoundNode) -> UnitSettings {
    let files = node.unit.files();
    UnitSettings::read(files.filter(|file| !drop_ins::is_generated(file)))
        .located_at(node.unit.file.as_ref())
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

/// The legacy program ignored this flag, but this release ranks it above all variables.
fn files_with_flag(node: &FoundNode, host: &HostFacts) -> Result<Vec<PathBuf>, Refusal> {
    let mut files = node.files_that_choose_redb();
    files.retain(|file| read_text(file).is_some_and(|text| text.contains(BACKEND_FLAG)));
    for other in host
        .legacy_nodes()
        .filter(|other| other.unit.name != node.unit.name)
    {
        if let Some(file) = other
            .setting_files()
            .iter()
            .find(|file| files.contains(file))
        {
            let reason = format!(
                "{} has {BACKEND_FLAG}, and {} uses that file too. Remove the flag",
                file.display(),
                other.unit.name
            );
            return Err(Refusal::cannot_keep(&node.unit.name, &reason));
        }
    }
    Ok(files)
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
    let backups = if UnitFacts::of("aspen-backup.timer").is_ok_and(|timer| timer.is_enabled) {
        "The nightly backup covers this node."
    } else {
        "There is no nightly backup until you enable aspen-backup.timer."
    };
    format!(
        "In its own unit, the node does without the packaged sandbox, watchdog and log file, and you restart it \
         yourself after a package upgrade. {backups} Other commands need these options:\n    \
         {aspenctl} status\n    {aspenctl} backup FILE\n    systemctl stop {unit}; {}; systemctl start {unit}",
        shell_quote::repair(&record.data_dir)
    )
}

/// The settings that the checks expect of the node. Its own files may exist only while its unit runs.
pub(super) fn expected_config(
    record: &mut UpgradeRecord,
    is_live: bool,
) -> Result<ServiceConfig, CtlError> {
    let mut launch = Launch::default();
    if let Some(kept) = &mut record.kept_unit {
        if is_live {
            kept.variables
                .insert("ASPEN_MIGRATION__MODE".into(), "live".into());
        }
        launch.variables.clone_from(&kept.variables);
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
