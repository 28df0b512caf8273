//! The plan that brings back a legacy node which an upgrade has replaced, or has begun to.
//!
//! A legacy node that has stopped never starts on its old redb files: it gets new ones, in SQLite. Both
//! units are guarded until these are in place.

use std::path::{Path, PathBuf};

use serde_json::json;

use crate::config::cluster_file::ClusterFile;
use crate::ctl::error::CtlError;
use crate::ctl::machine::drop_ins;
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::facts::{programs, read_text, wrapper};
use crate::ctl::machine::figures;
use crate::ctl::machine::note::{LegacyNode, UpgradeNote};
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::{NODE_PROGRAM, PackagedService, SERVICE_USER};
use crate::ctl::machine::steps::files::text_with_sqlite;
use crate::ctl::machine::steps::{Step, data};
use crate::ctl::machine::upgrade::legacy_node::for_instance;
use crate::ctl::machine::upgrade::plan::command_for;
use crate::format::Kind;
use crate::format::entry::{Entry, Payload, Request};
use crate::fs::durable;
use crate::fs::names::{DataDir, with_suffix};
use crate::migration::legacy::limits::{DataShape, limits};
use crate::migration::planner::stored_log::StoredLog;
use crate::migration::summary::DataSummary;
use crate::storage::log;

const BACKEND_VARIABLE: &str = "ASPEN_STORAGE_BACKEND";

pub(super) fn plan(note: &UpgradeNote, facts: &MachineFacts) -> Result<Plan, CtlError> {
    let legacy = &note.legacy;
    let service = note.service.unit();
    let mut plan = Plan {
        found: FactSheet::new(format!(
            "Found the upgrade of {} to the packaged {service}.",
            legacy.unit
        )),
        after_failure: format!(
            "No write is lost. Remove the cause and run {} again, or go forward with {}.",
            command_for("rollback", note, facts),
            command_for("upgrade", note, facts)
        ),
        ..Plan::default()
    };
    let program = legacy.program.display().to_string();
    let text = format!("{program}, as the user {}", legacy.user_name());
    let fields = json!({"unit": legacy.unit, "service": service, "program": program, "user": legacy.user_name()});
    plan.found.add("program", &text, fields);
    let text = format!("id {}, will listen on {}", note.node_id, legacy.listen);
    plan.found.add(
        "node",
        &text,
        json!({"node_id": note.node_id, "listen": legacy.listen}),
    );

    if facts.running_legacy_node(&legacy.unit).is_some() {
        figures::add_downtime(
            &mut plan.found,
            0,
            ": the legacy node runs, and is not restarted",
        );
        plan.steps.extend(put_files_back(note));
        plan.steps.push(Step::remove_guard(&legacy.unit));
    } else {
        require_legacy_files(note)?;
        require_same_data(note, facts)?;
        let backend_files = files_that_choose_redb(note, facts)?;
        plan.steps
            .push(Step::save(note, false, "Note that the rollback has begun"));
        plan.steps.extend(put_programs_back(legacy));
        plan.steps.extend(stop_both(note));
        plan_data(&mut plan, note)?;
        plan.steps.extend(put_files_back(note));
        plan.steps
            .extend(backend_files.into_iter().map(Step::ChooseSqlite));
        plan.steps.extend(start_legacy_node(note));
    }
    let from = note.file();
    let to = durable::unused_name(with_suffix(&from, ".rolled-back"));
    plan.steps.push(Step::Rename { from, to });
    Ok(plan)
}

/// Where a file of the legacy node is now.
fn present_place(note: &UpgradeNote, path: &Path) -> Option<PathBuf> {
    let place = match note.displaced(path) {
        Some(file) if file.is_aside() || note.is_complete => &file.aside,
        _ => path,
    };
    durable::exists(place).then(|| place.to_owned())
}

fn require_legacy_files(note: &UpgradeNote) -> Result<(), Refusal> {
    let legacy = &note.legacy;
    let unit_file = legacy
        .unit_file
        .as_ref()
        .ok_or(Refusal::Overwritten("unit"))?;
    // An upgrade may have given the unit a copy of its template.
    let copy = for_instance(unit_file, &legacy.unit);
    if present_place(note, unit_file)
        .or(present_place(note, &copy))
        .is_none()
    {
        return Err(Refusal::LegacyFileGone(unit_file.clone()));
    }
    if let Some(file) = legacy
        .config_file
        .as_ref()
        .filter(|it| present_place(note, it).is_none())
    {
        return Err(Refusal::LegacyFileGone(file.clone()));
    }
    let program = &legacy.program;
    if programs::is_packaged_node(program) {
        let kept = programs::kept_name(Path::new(NODE_PROGRAM));
        if !durable::exists(&kept) {
            return Err(Refusal::LegacyFileGone(kept));
        }
    } else if !durable::exists(program) && !durable::exists(&programs::kept_name(program)) {
        return Err(Refusal::LegacyFileGone(program.clone()));
    }
    Ok(())
}

/// What is left in the former directory of a service that has moved may be old.
fn require_same_data(note: &UpgradeNote, facts: &MachineFacts) -> Result<(), Refusal> {
    let service = facts.node(&note.service.unit());
    let Some(service) = service.filter(|it| note.is_complete && it.has_run()) else {
        return Ok(());
    };
    if durable::is_same_dir(&service.data_dir, &note.data_dir) {
        return Ok(());
    }
    Err(Refusal::DataMoved {
        former: note.data_dir.clone(),
        present: service.data_dir.clone(),
    })
}

/// The files that must be edited, because they would override the backend that a drop-in chooses.
fn files_that_choose_redb(
    note: &UpgradeNote,
    facts: &MachineFacts,
) -> Result<Vec<PathBuf>, Refusal> {
    let legacy = &note.legacy;
    let mut command = legacy.command.clone();
    command
        .variables
        .insert(BACKEND_VARIABLE.into(), "sqlite".into());
    let is_on_sqlite = |node: &wrapper::WrappedNode| {
        let backend = node.launch.variables.get(BACKEND_VARIABLE);
        backend.is_some_and(|it| it.to_ascii_lowercase().starts_with("sql"))
    };
    if is_on_sqlite(&wrapper::follow(&command, &|text| text)) {
        return Ok(Vec::new());
    }
    let edited = wrapper::follow(&command, &text_with_sqlite);
    let fixed = |file: &PathBuf, other| Refusal::FixedBackend {
        unit: legacy.unit.clone(),
        file: file.clone(),
        other,
    };
    let mut files = edited.scripts.clone();
    if command
        .arguments
        .iter()
        .any(|word| word.contains(BACKEND_VARIABLE))
    {
        files.extend(legacy.unit_file.iter().chain(&legacy.drop_ins).cloned());
    }
    if let Some(file) = files.first().filter(|_| !is_on_sqlite(&edited)) {
        return Err(fixed(file, None));
    }
    files.retain(|file| {
        let text = present_place(note, file).and_then(|place| read_text(&place));
        text.is_some_and(|text| text_with_sqlite(text.clone()) != text)
    });
    for other in facts.legacy_nodes() {
        if let Some(file) = other.setting_files().iter().find(|it| files.contains(it)) {
            return Err(fixed(file, Some(other.unit.name.clone())));
        }
    }
    Ok(files)
}

fn put_programs_back(legacy: &LegacyNode) -> Vec<Step> {
    let mut places = programs::hiding_places();
    places.extend(programs::SHARED_NAMES.map(|name| legacy.program.with_file_name(name)));
    places.sort();
    places.dedup();
    places.retain(|it| !durable::exists(it) && durable::exists(&programs::kept_name(it)));
    let steps = places.into_iter().map(|to| Step::Rename {
        from: programs::kept_name(&to),
        to,
    });
    steps.collect()
}

pub(super) fn stop_both(note: &UpgradeNote) -> Vec<Step> {
    let legacy = &note.legacy.unit;
    let service = note.service.unit();
    let mut steps = vec![Step::guard(&service)];
    if !note.shares_unit_name() && !durable::exists(&drop_ins::guard_file(legacy)) {
        steps.push(Step::guard(legacy));
        steps.push(Step::Stop(legacy.clone()));
    }
    // Until then, a unit of this name is the legacy one.
    if durable::exists(&drop_ins::data_access_file(&service)) {
        steps.push(Step::Disable(service.clone()));
    }
    steps.push(Step::Stop(service));
    steps
}

/// Adds the steps that leave the data in files for the legacy node, what they cost, and that release's limits.
fn plan_data(plan: &mut Plan, note: &UpgradeNote) -> Result<(), CtlError> {
    let dir = DataDir::new(&note.data_dir);
    let cluster = note.cluster_file().filter(|it| it.members.len() > 1);
    let is_swapping = data::is_swapping(&dir);
    if is_swapping || !data::suits_legacy_node(&dir) {
        if !is_swapping {
            check_present_data(plan, &dir, note, cluster.as_ref())?;
        }
        match cluster {
            Some(_) if note.has_shared_files() => {}
            Some(file) => plan.steps.push(Step::ExchangeLegacyFiles {
                note: Box::new(note.clone()),
                file: Box::new(file),
            }),
            None if is_swapping => {}
            None => plan.steps.push(Step::ConvertForLegacy {
                dir: dir.clone(),
                node_id: note.node_id,
            }),
        }
        plan.steps.push(Step::SwapData(dir.clone()));
    }
    let legacy = &note.legacy;
    plan.steps.push(Step::GiveData {
        dir,
        user: legacy.user_name().to_owned(),
        dir_owner: legacy.dir_owner,
        file_owner: legacy.file_owner,
    });
    Ok(())
}

fn check_present_data(
    plan: &mut Plan,
    dir: &DataDir,
    note: &UpgradeNote,
    cluster: Option<&ClusterFile>,
) -> Result<(), Refusal> {
    if cluster.is_none() && !durable::has_node_data(dir.path()) {
        return Err(Refusal::NoData(note.data_dir.clone()));
    }
    if cluster.is_some() && durable::exists(&dir.live_migration_unfinished()) {
        return Err(Refusal::MemberMigrates);
    }
    // A start that is migrating may rename the files at this moment. The conversion checks again.
    let Ok(Some(data)) = DataSummary::read(dir) else {
        return Ok(());
    };
    let members = &data.membership;
    match cluster {
        Some(file) if note.is_complete => {
            let mut ids: Vec<_> = data::legacy_ids(members, file).into_values().collect();
            ids.sort_unstable();
            if !ids.iter().eq(file.members.keys()) {
                return Err(Refusal::MembersChanged {
                    present: members.nodes.keys().copied().collect(),
                    former: file.members.keys().copied().collect(),
                });
            }
        }
        None if members.nodes.len() > 1 => {
            return Err(Refusal::RollbackOfMember(members.nodes.len()));
        }
        _ => {}
    }
    check_data(plan, dir, &data)
}

fn check_data(plan: &mut Plan, dir: &DataDir, data: &DataSummary) -> Result<(), Refusal> {
    figures::add_data(&mut plan.found, data);
    // The writes of a live migration reach a state machine only with its copy.
    let copies = 1 + u64::from(durable::exists(&dir.live_migration_unfinished()));
    if let Some(shortage) =
        figures::add_space(&mut plan.found, dir.path(), copies * data.bytes_for_copy())
    {
        return Err(shortage);
    }
    figures::add_downtime(
        &mut plan.found,
        copies * figures::seconds_for_copy(data),
        "",
    );
    let shape = DataShape {
        snapshot_bytes: data.legacy_snapshot_bytes(),
        members: data.membership.nodes.len(),
        most_pairs: most_pairs_in(&data.log),
    };
    let limits = limits(Kind::Sqlite, shape);
    plan.warnings
        .extend(limits.iter().map(|limit| format!("{limit}.")));
    plan.warnings.push(
        "the legacy release knows no ttls, tokens or TLS. Every key stays, and its API is open."
            .into(),
    );
    Ok(())
}

/// The pairs of the largest `SetMulti` in a Raft log, as far as it can be read beside its node.
fn most_pairs_in(path: &Path) -> usize {
    let Ok(stored) = StoredLog::peek(path) else {
        return 0;
    };
    let mut most = 0;
    let mut count = |entry: Entry| {
        if let Payload::Normal(Request::SetMulti { pairs }) = &entry.payload {
            most = most.max(pairs.len());
        }
    };
    let _ = stored.for_each_entry(0, &mut count);
    let in_wal = log::entries_in_wal(path, &stored.records, stored.last);
    in_wal.into_iter().flatten().for_each(count);
    most
}

/// Sets the service's own files aside, and gives the displaced ones their names again.
fn put_files_back(note: &UpgradeNote) -> Vec<Step> {
    let service = note.service.unit();
    let mut own_files = vec![note.service.config_file()];
    if note.shares_unit_name() {
        let dir = drop_ins::dir_of(&service);
        let files = durable::list(&dir)
            .unwrap_or_default()
            .into_iter()
            .map(|name| dir.join(name));
        own_files.extend(
            files.filter(|it| {
                it.extension() == Some("conf".as_ref()) && !drop_ins::is_generated(it)
            }),
        );
    }
    own_files.retain(|file| note.is_of_service(file));
    let access = drop_ins::data_access_file(&service);
    let mut steps = Vec::from_iter(Step::remove_if_present(
        access,
        "End the packaged service's access to the data",
    ));
    for from in own_files {
        let to = with_suffix(&from, &note.service_suffix());
        steps.push(Step::Rename { from, to });
    }
    for file in note.displaced.iter().filter(|file| file.is_aside()) {
        steps.push(Step::Rename {
            from: file.aside.clone(),
            to: file.path.clone(),
        });
    }
    steps
}

fn start_legacy_node(note: &UpgradeNote) -> Vec<Step> {
    let legacy = &note.legacy;
    let unit = &legacy.unit;
    let dir = DataDir::new(&note.data_dir);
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
    let drop_in = drop_ins::on_sqlite(unit, &lines_beside_package(note));
    let mut steps = vec![
        Step::write(variables_file, variables, &purpose),
        Step::write(
            drop_ins::on_sqlite_file(unit),
            drop_in,
            &format!("Have {unit} read that file"),
        ),
    ];
    if !note.shares_unit_name() {
        steps.push(Step::remove_guard(&note.service.unit()));
    }
    steps.push(Step::remove_guard(unit));
    if legacy.was_enabled {
        steps.push(Step::Enable(unit.clone()));
    }
    steps.push(Step::Start(unit.clone()));
    steps.push(Step::AwaitLegacy {
        unit: unit.clone(),
        dir,
        listen: legacy.listen,
    });
    steps
}

/// What a legacy unit needs because the package stays installed.
fn lines_beside_package(note: &UpgradeNote) -> Vec<String> {
    let legacy = &note.legacy;
    let packaged = PackagedService::default();
    let mut lines = Vec::new();
    if programs::is_packaged_node(&legacy.program) {
        let kept = programs::kept_name(Path::new(NODE_PROGRAM));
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
    if note.data_dir.starts_with(packaged.state_dir()) || has_packaged_config {
        lines.push(
            "# The package has given /var/lib/aspen and /etc/aspen to this group.".to_owned(),
        );
        lines.push(format!("SupplementaryGroups={SERVICE_USER}"));
    }
    if note.data_dir == packaged.state_dir() {
        lines.push("# Each boot gives this directory to the package's user.".to_owned());
        lines.push("StateDirectory=aspen".to_owned());
    }
    lines
}

pub(super) fn summary(note: &UpgradeNote, facts: &MachineFacts) -> FactSheet {
    let unit = &note.legacy.unit;
    let mut sheet = FactSheet::new(format!(
        "Done. The legacy node {unit} serves on {}.",
        note.legacy.listen
    ));
    if facts.running_legacy_node(unit).is_none() {
        figures::add_result(&mut sheet, &DataDir::new(&note.data_dir));
    }
    let upgrade = command_for("upgrade", note, facts);
    sheet.add(
        "forward",
        &upgrade,
        json!({"unit": unit, "listen": note.legacy.listen, "upgrade": upgrade}),
    );
    sheet
}
