//! The plan that brings back a legacy node which an upgrade has replaced, or has begun to. It reads and
//! changes nothing.
//!
//! A legacy node that has stopped never starts on its old redb files: it gets new ones, in SQLite. Both
//! units are guarded until these are in place and a drop-in chooses that backend. The record goes last, so
//! either command can carry on from any step.

use std::path::Path;

use serde_json::json;

use super::PlanUndo;
use super::facts::{BACKEND_VARIABLE, DataFigures, DataState, RollbackFacts};
use crate::host::facts::files::FileListing;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::programs::{SHARED_NAMES, kept_name};
use crate::host::plan::{FactSheet, Plan, Undo, figures};
use crate::host::refusal::Refusal;
use crate::host::service::{LOCAL_UNITS, NODE_PROGRAM, PackagedService, SERVICE_USER, drop_ins};
use crate::host::setup::own_unit;
use crate::host::steps::{DataStep, FileStep, Step, UnitStep, legacy_files};
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::fs::names::{DataDir, KEYS_CLOSED, parent, with_suffix};
use aspen_migration::migration::legacy::limits::limits;
use aspen_migration::rows::kind::FileKind;

pub(super) fn plan(
    facts: &RollbackFacts,
    host: &HostFacts,
    undo: Option<PlanUndo>,
) -> Result<Plan, Refusal> {
    let record = &facts.record;
    let mut plan = describe(record, host);
    if matches!(facts.data, DataState::InUseByLegacyNode) {
        let remark = ": the legacy node runs, and is not restarted";
        figures::add_downtime(&mut plan.found, 0, remark);
        put_files_back(&mut plan, facts);
        plan.add(FileStep::remove_guard(&record.legacy.unit));
    } else {
        plan.add(FileStep::save(
            record,
            false,
            "Note that the rollback has begun",
        ));
        put_programs_back(&mut plan, facts);
        stop_both(&mut plan, record, &facts.files);
        let own_unit = drop_ins::all_of_own_unit(&record.legacy.unit).into_iter();
        plan.add_all(
            own_unit
                .filter(|it| facts.files.has(it))
                .map(FileStep::remove),
        );
        // Once a member has told the others how far it has come, they may convert their data. It must
        // then confirm no further write.
        if record.is_complete {
            undo_steps_so_far(&mut plan, facts, undo);
        }
        if record.keeps_unit() {
            plan.add_all(Step::start_without_node(&record.legacy.unit));
            convert_data(&mut plan, facts)?;
            plan.add(UnitStep::Stop(record.new_unit()));
        } else {
            convert_data(&mut plan, facts)?;
        }
        put_files_back(&mut plan, facts);
        plan.add_all(
            facts
                .files_that_choose_redb
                .iter()
                .cloned()
                .map(FileStep::ChooseSqlite),
        );
        start_legacy_node(&mut plan, facts);
        if record.listed_members() == 1 {
            undo_steps_so_far(&mut plan, facts, undo);
        }
    }
    // The keys are open now, and the next upgrade must leave the clients what they have.
    let marker = record.data_dir.join(KEYS_CLOSED);
    plan.add_all(facts.files.has(&marker).then(|| FileStep::remove(marker)));
    let from = record.file();
    let to = facts.files.unused_name(with_suffix(&from, ".rolled-back"));
    plan.add(FileStep::Rename { from, to });
    Ok(plan)
}

/// Nothing is undone if the operator had stopped the service.
fn undo_steps_so_far(plan: &mut Plan, facts: &RollbackFacts, undo: Option<PlanUndo>) {
    let Some(undo) = undo else {
        return;
    };
    if facts.record.is_complete && !facts.is_service_up {
        return;
    }
    let outcome = format!(
        "{} comes back, and no write is lost",
        successor(&facts.record)
    );
    let unit = facts.record.legacy.unit.clone();
    let undo = Undo::Opposite(Box::new(move || undo(&unit)));
    plan.undo_steps_so_far(undo, outcome);
}

fn successor(record: &UpgradeRecord) -> String {
    if record.keeps_unit() {
        return "this release".to_owned();
    }
    format!("the packaged {}", record.new_unit())
}

/// A plan without steps.
fn describe(record: &UpgradeRecord, host: &HostFacts) -> Plan {
    let legacy = &record.legacy;
    let service = record.new_unit();
    let mut found = FactSheet::new(format!(
        "Found the upgrade of {} to {}.",
        legacy.unit,
        successor(record)
    ));
    let program = legacy.program.display().to_string();
    let text = format!("{program}, as the user {}", legacy.user_name());
    let fields = json!({"unit": legacy.unit, "service": service, "program": program, "user": legacy.user_name()});
    found.add("program", &text, fields);
    let text = format!("id {}, will listen on {}", record.node_id, legacy.listen);
    let fields = json!({"node_id": record.node_id, "listen": legacy.listen});
    found.add("node", &text, fields);
    Plan {
        found,
        after_failure: host.advice_after_failure("rollback", record),
        units: record.units(),
        ..Plan::default()
    }
}

fn put_programs_back(plan: &mut Plan, facts: &RollbackFacts) {
    let mut places = facts.shadowing_paths.clone();
    places.extend(SHARED_NAMES.map(|name| facts.record.legacy.program.with_file_name(name)));
    places.sort();
    places.dedup();
    for to in places {
        let from = kept_name(&to);
        if !facts.files.has(&to) && facts.files.has(&from) {
            plan.add(FileStep::Rename { from, to });
        }
    }
}

fn stop_both(plan: &mut Plan, record: &UpgradeRecord, files: &FileListing) {
    let legacy = &record.legacy.unit;
    let service = record.new_unit();
    plan.add(FileStep::guard(&service));
    if !record.shares_unit_name() && !files.has(&drop_ins::guard_file(legacy)) {
        plan.add(FileStep::guard(legacy));
        plan.add(UnitStep::Stop(legacy.clone()));
    }
    // Until then, a unit of this name is the legacy one.
    if files.has(&drop_ins::data_access_file(&service)) {
        plan.add(UnitStep::Disable(service.clone()));
    }
    plan.add(UnitStep::Stop(service));
}

/// Adds the steps that leave the data in files for the legacy node, and what they cost.
fn convert_data(plan: &mut Plan, facts: &RollbackFacts) -> Result<(), Refusal> {
    let record = &facts.record;
    let dir = DataDir::new(&record.data_dir);
    let cluster = record.cluster_file().filter(|file| file.members.len() > 1);
    match &facts.data {
        DataState::Empty if cluster.is_none() && !record.keeps_unit() => {
            return Err(Refusal::NoData(record.data_dir.clone()));
        }
        DataState::ToConvert {
            is_live_migration: true,
            ..
        } if cluster.is_some() => return Err(Refusal::MemberMigrates),
        DataState::ToConvert {
            figures: Some(figures),
            ..
        } => {
            require_legacy_members(record, cluster.as_ref(), figures)?;
            describe_data(plan, figures, cluster.is_some())?;
        }
        _ => {}
    }
    if !matches!(facts.data, DataState::FitsLegacyNode) {
        match cluster {
            Some(_) if record.has_shared_files() => {}
            Some(file) => plan.add(DataStep::ExchangeLegacyFiles {
                record: Box::new(record.clone()),
                file: Box::new(file),
                silence_timeout: facts.silence_timeout,
            }),
            None if matches!(facts.data, DataState::Swapping) => {}
            None => plan.add(DataStep::ConvertForLegacy {
                dir: dir.clone(),
                node_id: record.node_id,
            }),
        }
        plan.add(DataStep::Swap(dir));
    }
    plan.add(DataStep::give_to_legacy_user(record));
    Ok(())
}

/// Each member needs a legacy node to go back to.
fn require_legacy_members(
    record: &UpgradeRecord,
    cluster: Option<&ClusterFile>,
    data: &DataFigures,
) -> Result<(), Refusal> {
    let members = &data.summary.membership;
    match cluster {
        Some(file) if record.is_complete => {
            let mut ids: Vec<_> = legacy_files::legacy_ids(members, file)
                .into_values()
                .collect();
            ids.sort_unstable();
            if ids.iter().eq(file.members.keys()) {
                return Ok(());
            }
            Err(Refusal::MembersChanged {
                present: members.nodes.keys().copied().collect(),
                former: file.members.keys().copied().collect(),
            })
        }
        None if members.nodes.len() > 1 => Err(Refusal::RollbackOfMember(members.nodes.len())),
        _ => Ok(()),
    }
}

/// Adds the cost of the conversion, and the limits of the legacy release. Fails if the space is short.
fn describe_data(plan: &mut Plan, data: &DataFigures, is_member: bool) -> Result<(), Refusal> {
    figures::add_data(&mut plan.found, &data.summary);
    figures::add_space(&mut plan.found, &data.space)?;
    // The other members receive and verify the result, which takes about as long again.
    let seconds = (data.copies + u64::from(is_member)) * figures::seconds_for_copy(&data.summary);
    figures::add_downtime(&mut plan.found, seconds, "");
    for limit in limits(FileKind::Sqlite, data.shape) {
        plan.warnings.push(format!("{limit}."));
    }
    plan.warnings.push(
        "the legacy release knows no TTLs, tokens or TLS. Every key stays, and its API is open."
            .into(),
    );
    Ok(())
}

/// Sets the service's own files aside, and gives the displaced ones their names again.
fn put_files_back(plan: &mut Plan, facts: &RollbackFacts) {
    let RollbackFacts { record, files, .. } = facts;
    if record.keeps_unit() {
        return;
    }
    let service = record.new_unit();
    let path = drop_ins::data_access_file(&service);
    if files.has(&path) {
        let purpose = "End the packaged service's access to the data".to_owned();
        plan.add(FileStep::Remove { path, purpose });
    }
    let mut own_files = vec![record.service.config_file()];
    if record.shares_unit_name() {
        // The operator may have copied the packaged unit, or put the legacy one back.
        own_files.push(Path::new(LOCAL_UNITS).join(&service));
        for file in files.in_dir(&drop_ins::dir_of(&service)) {
            if file.extension() == Some("conf".as_ref()) && !drop_ins::is_generated(file) {
                own_files.push(file.clone());
            }
        }
    }
    own_files.retain(|file| record.is_of_service(file, files));
    for from in own_files {
        let to = with_suffix(&from, &record.service_suffix());
        plan.add(FileStep::Rename { from, to });
    }
    for file in record.displaced.iter().filter(|file| file.is_aside(files)) {
        plan.add(FileStep::Rename {
            from: file.aside.clone(),
            to: file.path.clone(),
        });
    }
    if let Some(owner) = record.legacy.config_dir_owner {
        let path = parent(&record.service.config_file()).to_owned();
        plan.add(FileStep::GiveDirectory { path, owner });
    }
    if !files.has(&unit_note::file(&record.legacy.unit)) {
        plan.add(own_unit::write_note(&UnitNote {
            unit: record.legacy.unit.clone(),
            data_dir: record.data_dir.clone(),
            service_config: record.service.config_file(),
        }));
    }
}

fn start_legacy_node(plan: &mut Plan, facts: &RollbackFacts) {
    let record = &facts.record;
    let legacy = &record.legacy;
    let unit = &legacy.unit;
    let dir = DataDir::new(&record.data_dir);
    let mut variables = drop_ins::variable_line(BACKEND_VARIABLE, "sqlite");
    for (name, path) in [
        ("ASPEN_SQLITE_SM_PATH", dir.sqlite()),
        ("ASPEN_SQLITE_LOG_PATH", dir.legacy_sqlite_log()),
    ] {
        if legacy.command.variables.contains_key(name) {
            variables += &drop_ins::variable_line(name, &path.to_string_lossy());
        }
    }
    let variables_file = drop_ins::on_sqlite_variables_file(unit);
    let purpose = format!("Choose the backend sqlite in {}", variables_file.display());
    plan.add(FileStep::write(variables_file, variables, &purpose));
    plan.add(FileStep::write(
        drop_ins::on_sqlite_file(unit),
        drop_ins::on_sqlite(unit, &lines_beside_package(facts)),
        &format!("Have {unit} read that file"),
    ));
    if !record.shares_unit_name() {
        plan.add(FileStep::remove_guard(&record.new_unit()));
    }
    plan.add(FileStep::remove_guard(unit));
    if !record.keeps_unit() && (legacy.was_enabled || !legacy.wanted_by.is_empty()) {
        plan.add(UnitStep::Enable {
            unit: unit.clone(),
            wanted_by: legacy.wanted_by.clone(),
        });
    }
    plan.add(UnitStep::Start(unit.clone()));
    plan.add(UnitStep::AwaitLegacy {
        unit: unit.clone(),
        dir,
        listen: legacy.listen,
    });
    plan.add_all(UnitStep::start_again(&record.stopped_units));
}

/// What a legacy unit needs because the package stays installed.
fn lines_beside_package(facts: &RollbackFacts) -> Vec<String> {
    let record = &facts.record;
    let legacy = &record.legacy;
    let packaged = PackagedService::default();
    let mut lines = Vec::new();
    if facts.is_program_overwritten {
        let kept = kept_name(Path::new(NODE_PROGRAM));
        lines.push("# The package has the path of the legacy program.".to_owned());
        lines.push(format!(
            "BindReadOnlyPaths={}:{NODE_PROGRAM}",
            kept.display()
        ));
    }
    if legacy.user.is_empty() || legacy.user == SERVICE_USER {
        return lines;
    }
    let has_packaged_config = legacy.config_file == Some(packaged.config_file());
    if record.data_dir.starts_with(packaged.state_dir()) || has_packaged_config {
        lines.push(
            "# The package has given /var/lib/aspen and /etc/aspen to this group.".to_owned(),
        );
        lines.push(format!("SupplementaryGroups={SERVICE_USER}"));
    }
    if record.data_dir == packaged.state_dir() {
        lines.push("# Each boot gives this directory to the package's user.".to_owned());
        lines.push("StateDirectory=aspen".to_owned());
    }
    lines
}
