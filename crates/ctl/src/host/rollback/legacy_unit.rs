//! Asks systemd whether the legacy unit could start again, before the service is stopped for it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::host::facts::files::FileListing;
use crate::host::facts::{hooks, wrapper};
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins::{self, for_instance};
use crate::host::systemd::unit_file::UnitSettings;
use crate::host::systemd::{UnitFacts, trial};
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::config::translate::Translation;
use aspen_base::fs::{durable, names};

/// Returns where the legacy node is going to listen.
pub(super) fn check(record: &UpgradeRecord, files: &FileListing) -> Result<SocketAddr, Refusal> {
    let legacy = &record.legacy;
    let broken = |reason| Refusal::BrokenUnit {
        unit: legacy.unit.clone(),
        reason,
    };
    let unit = UnitFacts::of(&legacy.unit).map_err(|error| broken(error.to_string()))?;
    if unit.is_masked() {
        return Err(Refusal::Masked(unit.name));
    }
    if unit.has_bad_setting() && !record.shares_unit_name() {
        return Err(Refusal::bad_setting(&unit.name));
    }
    let unit_files = unit_files(record, &unit, files);
    let settings = UnitSettings::read(&unit_files).located_at(unit_files.first());
    if let Some(check) = hooks::needing(&settings, [names::STATE_MACHINE_REDB, names::RAFT_LOG]) {
        let files = Vec::from_iter(unit_files.iter().map(|file| file.to_string_lossy()));
        return Err(broken(format!(
            "\"{check}\" needs a redb file, but the legacy node comes back on SQLite. Remove that line from {}",
            files.join(" or ")
        )));
    }
    let config = legacy
        .config_file
        .as_ref()
        .and_then(|file| record.present_place(file, files));
    // Settings that a start renders cannot be read before it. The rollback checks the node once it runs.
    let mut is_rendered = settings
        .values("EnvironmentFile")
        .iter()
        .any(|file| hooks::is_made_at_start(Path::new(file.trim_start_matches('-')), &settings));
    if let Some(file) = &legacy.config_file
        && config.is_none()
    {
        if !hooks::is_made_at_start(file, &settings) {
            return Err(Refusal::LegacyFileGone(file.clone()));
        }
        is_rendered = true;
    }
    let is_unmounted = record.keeps_unit() && !durable::has_node_data(&record.data_dir);
    if is_rendered || is_unmounted {
        return Ok(legacy.listen);
    }
    let mut command = trial::launch_of(&legacy.unit, &settings).map_err(broken)?;
    command.directory.clone_from(&legacy.command.directory);
    // The trial cannot enter it: it may be the data directory, which belongs to the service now.
    let needs_directory = settings
        .last("WorkingDirectory")
        .is_some_and(|it| !it.value.starts_with('-'));
    let is_made_at_start = command.directory.starts_with("/run");
    if needs_directory && !is_made_at_start && !durable::is_dir(&command.directory) {
        return Err(Refusal::LegacyFileGone(command.directory));
    }

    // What a wrapper does is only a guess.
    let wrapped = wrapper::follow(&command, &|text| text);
    let first_word = command.arguments.first();
    if !wrapped.is_understood || !first_word.is_some_and(|word| legacy.program.ends_with(word)) {
        return Ok(legacy.listen);
    }
    if config.is_some() {
        command = command.with_config(config.as_deref());
    }
    let translation =
        Translation::of(&command).map_err(|error| Refusal::settings(&legacy.unit, &error))?;
    if !durable::is_same_dir(&translation.data_dir, &record.data_dir) {
        return Err(Refusal::DataMoved {
            former: translation.data_dir,
            present: record.data_dir.clone(),
        });
    }
    Ok(translation.listen)
}

/// The legacy unit's files, where they are now.
fn unit_files(record: &UpgradeRecord, unit: &UnitFacts, files: &FileListing) -> Vec<PathBuf> {
    if !record.shares_unit_name() || record.keeps_unit() {
        return unit
            .files()
            .filter(|file| !drop_ins::is_generated(file))
            .cloned()
            .collect();
    }
    let legacy = &record.legacy;
    let recorded = legacy.unit_file.iter().chain(&legacy.drop_ins);
    let own = recorded.filter(|file| !drop_ins::is_generated(file));
    // An upgrade may have given the unit a copy of its template.
    let place = |file: &PathBuf| {
        let copy = record.present_place(&for_instance(file, &legacy.unit), files);
        copy.or_else(|| record.present_place(file, files))
    };
    own.filter_map(place).collect()
}
