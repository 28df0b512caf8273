//! The plan that replaces a legacy node by a packaged service, or only its program. It reads and changes
//! nothing.
//!
//! The order of its steps keeps two things true, wherever the command or the machine dies:
//!
//! - The legacy program never starts on its redb files once it has stopped. So the legacy unit is guarded
//!   before the stop. If the service has the same name, that guard stays until the legacy unit's files
//!   are aside.
//! - A rollback can undo all that was done. So the record is saved before any other change.

use serde_json::json;

use super::config::ConfigOrigin;
use super::facts::{NETWORK, UpgradeFacts};
use super::member;
use super::stage::UpgradeStage;
use crate::error::CtlError;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::programs::kept_name;
use crate::host::plan::{FactSheet, Plan, Undo, figures};
use crate::host::refusal::Refusal;
use crate::host::rollback;
use crate::host::service::{NODE_PROGRAM, SERVICE_USER, drop_ins};
use crate::host::setup::own_unit;
use crate::host::steps::{DataStep, ExpectedData, ExpectedNode, FileStep, Step, UnitStep};
use crate::host::upgrade_record::{DisplacedFile, KeptUnit, UpgradeRecord};
use aspen_base::config::unit_note;
use aspen_base::config::values::MigrationMode;
use aspen_base::fs::names::{DataDir, parent};

/// If `stores_address`, a member waits for the others, to have its peer address stored.
pub(super) fn plan(
    mut facts: UpgradeFacts,
    host: &HostFacts,
    stores_address: bool,
) -> Result<Plan, CtlError> {
    let secrets = std::mem::take(&mut facts.config.secrets);
    let mut record = facts.record.clone();
    if facts.config.origin == ConfigOrigin::Record {
        record.config.clone_from(&facts.config.text);
    }
    if let Some(member) = &mut record.member {
        member.has_shared_files = false;
        member.awaited.clear();
    }
    let service = record.new_unit();
    let settings = &facts.config.loaded.settings;
    let mut plan = describe(&facts, host)?;

    if has_handed_over(&facts) {
        write_config(&mut plan, &facts);
    } else {
        let purpose = format!(
            "Save the settings for a rollback in {}",
            record.file().display()
        );
        plan.add(FileStep::save(&record, false, &purpose));
        plan.add(FileStep::guard(&record.legacy.unit));
        if let Some(kept) = &record.kept_unit {
            change_program(&mut plan, &facts, kept);
        } else {
            split_template(&mut plan, &facts);
            plan.add_all(secrets);
            if !record.ran_this_release {
                write_config(&mut plan, &facts);
            }
            hand_over(&mut plan, &facts);
        }
    }
    if !record.keeps_unit() {
        plan.add(UnitStep::enable(&service));
    }
    plan.add(UnitStep::Start(service));
    let is_alone = record.listed_members() == 1;
    if is_alone {
        undo_steps_so_far(&mut plan, &facts);
    }
    plan.add_all(UnitStep::start_again(&record.stopped_units));
    record.stopped_units.clear();
    retire_legacy_node(&mut plan, &facts, host);
    if let Some(file) = record.cluster_file()
        && (stores_address || record.must_rejoin())
        && facts.stage != UpgradeStage::Disturbed
    {
        plan.add(member::add_step(&record, &file, settings));
    }
    if let Some(member) = &mut record.member {
        member.rejoins_as = None;
    }
    plan.add(await_node(&facts));
    // A node whose live migration has failed serves on. A rollback would need that same migration.
    if is_alone && settings.migration.mode != MigrationMode::Live && !record.ran_this_release {
        undo_steps_so_far(&mut plan, &facts);
    }
    plan.add(FileStep::save(
        &record,
        true,
        "Note that the upgrade is complete",
    ));
    Ok(plan)
}

fn await_node(facts: &UpgradeFacts) -> UnitStep {
    // A member that has lost writes gets the data of the others.
    let data = if facts.record.must_rejoin() {
        None
    } else {
        facts.data.as_ref()
    };
    UnitStep::AwaitNode(Box::new(ExpectedNode {
        unit: facts.record.new_unit(),
        settings: facts.config.loaded.settings.clone(),
        data: Some(ExpectedData::of(data)),
    }))
}

/// The legacy node comes back only if it ran, or if an interrupted command has stopped it.
fn undo_steps_so_far(plan: &mut Plan, facts: &UpgradeFacts) {
    let unit = facts.record.legacy.unit.clone();
    if facts.record.ran_this_release {
        if facts.is_new() && facts.is_up(&unit) {
            plan.undo_steps_so_far(Undo::Reverse, format!("{unit} runs again as it does now"));
        }
        return;
    }
    let was_stopped = facts.is_new() && !facts.is_up(&unit);
    let was_replaced = facts.is_service_up || facts.stage == UpgradeStage::Disturbed;
    if was_replaced || was_stopped || facts.rollback_problem.is_some() {
        return;
    }
    let outcome = format!(
        "the legacy node {unit} comes back, and no write is lost. Once it was stopped, it comes back on SQLite"
    );
    let undo = Undo::Opposite(Box::new(move || rollback::after_failed_upgrade(&unit)));
    plan.undo_steps_so_far(undo, outcome);
    let dir = DataDir::new(&facts.record.data_dir);
    plan.warnings_after_undo = Some(Box::new(move || rollback::legacy_limits(&dir)));
}

/// Whether an earlier run has come so far that the service may start.
fn has_handed_over(facts: &UpgradeFacts) -> bool {
    let service = facts.record.new_unit();
    let is_in_the_way =
        |file: &DisplacedFile| facts.files.has(&file.path) && !file.is_aside(&facts.files);
    // The package writes the same drop-in, but chooses no backend.
    let lacks_backend = facts.record.keeps_unit()
        && !facts
            .files
            .has(&drop_ins::kept_unit_variables_file(&service));
    !facts.is_new()
        && !lacks_backend
        && !facts.record.displaced.iter().any(is_in_the_way)
        && facts.files.has(&facts.record.new_drop_in())
        && !facts.files.has(&drop_ins::guard_file(&service))
}

/// A plan without steps. Fails if the service would not start.
fn describe(facts: &UpgradeFacts, host: &HostFacts) -> Result<Plan, CtlError> {
    let record = &facts.record;
    let settings = &facts.config.loaded.settings;
    let mut plan = Plan {
        found: describe_node(record, host, facts.stage),
        warnings: [&facts.warnings[..], &facts.config.warnings].concat(),
        after_failure: host.advice_after_failure("upgrade", record),
        units: record.units(),
        ..Plan::default()
    };
    if let Some(problem) = &facts.rollback_problem {
        let upgrade = host.command_for("upgrade", &record.legacy.unit);
        plan.after_failure =
            format!("No write is lost. Remove the cause, and run {upgrade} again.");
        plan.warnings.push(format!(
            "aspenctl rollback will not work, so a failed step can leave the node down: {problem}"
        ));
    }
    figures::add_clients(&mut plan.found, settings, true);
    let data = facts.data.as_ref();
    let is_running = host.running_legacy_node(&record.legacy.unit).is_some();
    member::describe(
        &mut plan.found,
        record,
        data,
        facts.stage == UpgradeStage::New,
        is_running,
    );
    if record.must_rejoin() {
        plan.warnings.push(
            "This member has lost writes under the legacy release. Once the others have a leader, its \
             data is set aside, and it gets theirs."
                .to_owned(),
        );
    }
    if let Some(start) = &facts.start {
        let members = data.map_or(1, |data| data.membership.nodes.len());
        if members > 1 && settings.cluster.initial_members.is_empty() {
            return Err(Refusal::MembersNotListed(members).into());
        }
        figures::add_start(&mut plan, start, data, settings.migration.mode)?;
    }
    Ok(plan)
}

fn describe_node(record: &UpgradeRecord, host: &HostFacts, stage: UpgradeStage) -> FactSheet {
    let legacy = &record.legacy;
    let is_running = host
        .node(&legacy.unit)
        .is_some_and(|it| it.process.is_some());
    let state = if is_running { "running" } else { "stopped" };
    let unit = &legacy.unit;
    let mut sheet = FactSheet::new(match stage {
        UpgradeStage::New if record.ran_this_release => {
            format!("Found {unit}, which has this release in its own unit, and is {state}.")
        }
        UpgradeStage::New => format!("Found the legacy node {unit}, which is {state}."),
        UpgradeStage::Unfinished => format!("Found an unfinished upgrade or rollback of {unit}."),
        UpgradeStage::Disturbed => format!(
            "Found the upgrade of {unit}, but its unit or its configuration has been replaced or removed since."
        ),
    });
    let program = legacy.program.display().to_string();
    let text = format!("{program}, as the user {}", legacy.user_name());
    let fields = json!({"unit": legacy.unit, "program": program, "user": legacy.user_name()});
    sheet.add("program", &text, fields);
    let mut text = format!("id {}, listening on {}", record.node_id, legacy.listen);
    if record.listen != legacy.listen {
        text += &format!("; will listen on {}, for the other members", record.listen);
    }
    let fields =
        json!({"node_id": record.node_id, "listen": record.listen, "service": record.new_unit()});
    sheet.add("node", &text, fields);
    let carried_over: Vec<_> = record
        .carried_over
        .iter()
        .map(ToString::to_string)
        .collect();
    for (at, line) in carried_over.iter().enumerate() {
        let label = if at == 0 { "keeps" } else { "" };
        sheet.add(label, line, json!({"carried_over": carried_over}));
    }
    sheet
}

/// All copies are made first, so that no instance is without its unit.
fn split_template(plan: &mut Plan, facts: &UpgradeFacts) {
    for copy in &facts.template.missing_copies {
        let purpose = format!("Copy {} for {}", copy.from.display(), copy.unit);
        plan.add(FileStep::write(
            copy.to.clone(),
            copy.text.clone(),
            &purpose,
        ));
    }
    plan.add_all(facts.template.files.iter().map(FileStep::set_aside));
}

/// This comes before the stop, to keep the downtime short: the legacy node has read its file already. A node
/// of this release stops first, because a restart while the file is aside would lack its tokens.
fn write_config(plan: &mut Plan, facts: &UpgradeFacts) {
    let config = &facts.config;
    let file = facts.record.service.config_file();
    if let Some(mut owner) = facts.record.legacy.config_dir_owner {
        owner.uid = facts.owner.uid;
        plan.add(FileStep::GiveDirectory {
            path: parent(&file).to_owned(),
            owner,
        });
    }
    if let Some(former) = facts.record.displaced(&file)
        && !former.is_aside(&facts.files)
    {
        plan.add(FileStep::set_aside(former));
    }
    match &config.origin {
        ConfigOrigin::Record => {
            let purpose = format!("Write the legacy node's settings to {}", file.display());
            plan.add(FileStep::write_with_mode(
                file,
                config.text.clone(),
                0o640,
                &purpose,
            ));
            return;
        }
        ConfigOrigin::InPlace => {}
        ConfigOrigin::SetAside(aside) => plan.add(FileStep::Rename {
            from: aside.clone(),
            to: file.clone(),
        }),
    }
    if !config.changes.is_empty() {
        let settings = config.changes.clone();
        plan.add(FileStep::Configure { file, settings });
    }
}

/// The steps from the stop of the legacy node until the service may start.
fn hand_over(plan: &mut Plan, facts: &UpgradeFacts) {
    let UpgradeFacts { record, files, .. } = facts;
    let legacy = &record.legacy.unit;
    let service = record.new_unit();
    let dir = DataDir::new(&record.data_dir);
    // Otherwise the node would be down while the service waits for it.
    if !facts.is_up(NETWORK) {
        plan.add(UnitStep::Start(NETWORK.to_owned()));
    }
    if !record.shares_unit_name() && facts.is_up(&service) {
        plan.add(UnitStep::Stop(service.clone()));
    }
    // A member that has stopped can go back only together with all others.
    if facts.is_new() {
        undo_steps_so_far(plan, facts);
    }
    plan.add(UnitStep::Stop(legacy.clone()));
    if record.ran_this_release {
        write_config(plan, facts);
    }
    if facts.is_swapping {
        plan.add(DataStep::Swap(dir.clone()));
    }
    for file in &record.displaced {
        if file.path != record.service.config_file() && !file.is_aside(files) {
            plan.add(FileStep::set_aside(file));
        }
    }
    remove_former_drop_ins(plan, facts);
    let note = unit_note::file(legacy);
    plan.add_all(files.has(&note).then(|| FileStep::remove(note)));
    // An unfinished rollback has set the operator's drop-ins for the service aside.
    for aside in files.in_dir(&drop_ins::dir_of(&service)) {
        if let Some(former) = aside
            .to_string_lossy()
            .strip_suffix(&record.service_suffix())
        {
            plan.add(FileStep::Rename {
                from: aside.clone(),
                to: former.into(),
            });
        }
    }
    let mut dir_owner = facts.owner;
    // If its state directory had another group, systemd would take every file in it.
    if record.data_dir != record.service.state_dir() {
        dir_owner = dir_owner.taking_from(record.legacy.dir_owner);
    }
    plan.add(DataStep::Give {
        dir,
        user: SERVICE_USER.to_owned(),
        dir_owner,
        file_owner: facts.owner.taking_from(record.legacy.file_owner),
    });
    if let Some(file) = record.cluster_file()
        && record.must_rejoin()
    {
        plan.add_all(member::leave_steps(record, &file));
    }
    // The links that the packaged unit has had so far would start the node at another time.
    if !record.shares_unit_name()
        && record
            .carried_over
            .iter()
            .any(|setting| setting.section == "Install")
    {
        plan.add(UnitStep::Disable(service.clone()));
    }
    // A later run takes this file as proof that all steps above are done.
    plan.add(FileStep::write(
        drop_ins::data_access_file(&service),
        facts.drop_in.clone(),
        &format!("Let the packaged {service} use the data where it is"),
    ));
    if record.shares_unit_name() || files.has(&drop_ins::guard_file(&service)) {
        plan.add(FileStep::remove_guard(&service));
    }
}

/// Like [`hand_over`], for a node that stays in its unit.
fn change_program(plan: &mut Plan, facts: &UpgradeFacts, kept: &KeptUnit) {
    let unit = &facts.record.legacy.unit;
    plan.add(UnitStep::Stop(unit.clone()));
    remove_former_drop_ins(plan, facts);
    // An unfinished rollback may have left the files half exchanged, on a disk that is not mounted now.
    if facts.stage == UpgradeStage::Unfinished {
        plan.add_all(Step::start_without_node(unit));
        plan.add(DataStep::Swap(DataDir::new(&facts.record.data_dir)));
        plan.add(DataStep::give_to_legacy_user(&facts.record));
        plan.add(UnitStep::Stop(unit.clone()));
    }
    plan.add_all(
        kept.files_with_flag
            .iter()
            .cloned()
            .map(FileStep::ChooseSqlite),
    );
    let file = drop_ins::kept_unit_variables_file(unit);
    let purpose = format!("Choose the backend sqlite in {}", file.display());
    let lines = kept
        .variables
        .iter()
        .map(|(name, value)| drop_ins::variable_line(name, value));
    plan.add(FileStep::write(file, lines.collect(), &purpose));
    plan.add_all(facts.note.as_ref().map(own_unit::write_note));
    plan.add(FileStep::write(
        facts.record.new_drop_in(),
        facts.drop_in.clone(),
        &format!("Have {unit} read that file, and run {NODE_PROGRAM}"),
    ));
    plan.add(FileStep::remove_guard(unit));
}

/// Removes what a rollback, or the package, has added to the legacy unit.
fn remove_former_drop_ins(plan: &mut Plan, facts: &UpgradeFacts) {
    let unit = &facts.record.legacy.unit;
    let of_rollback = [
        drop_ins::on_sqlite_file(unit),
        drop_ins::on_sqlite_variables_file(unit),
    ];
    for path in of_rollback
        .into_iter()
        .chain(drop_ins::all_of_own_unit(unit))
    {
        if facts.files.has(&path) {
            plan.add(FileStep::remove(path));
        }
    }
}

fn retire_legacy_node(plan: &mut Plan, facts: &UpgradeFacts, host: &HostFacts) {
    let legacy = &facts.record.legacy;
    // `systemctl disable` would also remove a link to the unit's file. The guard is enough for that one.
    if legacy.was_enabled && !facts.record.shares_unit_name() && !facts.is_unit_linked {
        plan.add(UnitStep::Disable(legacy.unit.clone()));
    }
    // The wrapper of a kept unit needs the path of the legacy program.
    if facts.record.keeps_unit()
        || host.kept_units().any(|(unit, _)| *unit != legacy.unit)
        || host
            .legacy_nodes()
            .any(|node| node.unit.name != legacy.unit)
    {
        return;
    }
    for program in &facts.shadowing_paths {
        if facts.files.has(program) {
            plan.add(FileStep::Rename {
                from: program.clone(),
                to: facts.files.unused_name(kept_name(program)),
            });
        }
    }
}
