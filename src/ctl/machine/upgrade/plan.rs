//! The plan that replaces a legacy node by a packaged service.
//!
//! The legacy unit is guarded before it is stopped. If the service has the same name, that guard stays
//! until the legacy unit's files are aside. So no boot in between starts the legacy program.

use std::path::Path;

use serde_json::json;

use super::legacy_node::{self, NodeToUpgrade};
use super::{config, member};
use crate::config::LoadedConfig;
use crate::ctl::error::CtlError;
use crate::ctl::machine::drop_ins;
use crate::ctl::machine::facts::nodes::{FoundNode, MachineFacts};
use crate::ctl::machine::facts::{programs, read_text};
use crate::ctl::machine::figures;
use crate::ctl::machine::note::{DisplacedFile, UpgradeNote};
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::{self, LOCAL_UNITS, SERVICE_USER};
use crate::ctl::machine::steps::{Step, data};
use crate::ctl::machine::systemd::UnitFacts;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::fs::shell_quote;
use crate::migration::summary::DataSummary;

/// The packaged units wait for it, and nothing else on the machine may have asked for it yet.
const NETWORK: &str = "network-online.target";

/// What the command line chooses.
#[derive(Clone, Copy)]
pub(super) struct UpgradeMode {
    pub(super) is_live: bool,
    /// Whether a member waits for the others, to store its peer address.
    pub(super) stores_address: bool,
}

pub(super) fn plan(
    noted: NodeToUpgrade,
    facts: &MachineFacts,
    mode: UpgradeMode,
) -> Result<Plan, CtlError> {
    let mut note = noted.note;
    let mut plan = Plan {
        found: describe(&note, facts, noted.is_new),
        warnings: noted.warnings,
        after_failure: format!(
            "No write is lost. Remove the cause and run {} again, or go back with {}.",
            command_for("upgrade", &note, facts),
            command_for("rollback", &note, facts)
        ),
        ..Plan::default()
    };
    let config = config::settle(&mut note, noted.is_new, mode.is_live, &mut plan.warnings)?;
    let loaded = config.loaded.with_legacy(noted.legacy_settings);
    figures::add_clients(&mut plan.found, &loaded.settings);
    check_start(&mut plan, &note, &loaded, facts)?;
    if let Some(member) = &mut note.member {
        member.has_shared_files = false;
        member.awaited.clear();
    }

    let service = note.service.unit();
    let has_handed_over = !noted.is_new
        && durable::exists(&drop_ins::data_access_file(&service))
        && !durable::exists(&drop_ins::guard_file(&service));
    if has_handed_over {
        plan.steps.extend(config.steps);
    } else {
        plan.steps.push(Step::save(
            &note,
            false,
            &format!("Note the way back in {}", note.file().display()),
        ));
        plan.steps.push(Step::guard(&note.legacy.unit));
        keep_overwritten_program(&mut plan, &note, facts);
        if note.service.instance.is_some() {
            plan.steps.extend(split_template(facts));
        }
        plan.steps.extend(config.secret_steps);
        plan.steps.extend(config.steps);
        plan.steps.extend(hand_over(&note)?);
    }
    plan.steps.push(Step::Enable(service.clone()));
    plan.steps.push(Step::Start(service.clone()));
    plan.steps.extend(retire_legacy_node(&note, facts));
    let waits = mode.stores_address || note.must_rejoin();
    if let Some(file) = note.cluster_file().filter(|_| waits) {
        plan.steps
            .push(member::add_step(&note, &file, &loaded.settings));
    }
    if let Some(member) = &mut note.member {
        member.rejoins_as = None;
    }
    plan.steps.push(Step::AwaitSqlite {
        unit: service,
        settings: Box::new(loaded.settings),
    });
    plan.steps
        .push(Step::save(&note, true, "Note that the upgrade is complete"));
    Ok(plan)
}

/// The command line that does `verb` for this node.
pub(in crate::ctl::machine) fn command_for(
    verb: &str,
    note: &UpgradeNote,
    facts: &MachineFacts,
) -> String {
    let unit = &note.legacy.unit;
    let has_other_legacy_node = facts.legacy_nodes().any(|it| it.unit.name != *unit);
    if has_other_legacy_node || facts.notes.iter().any(|it| it.legacy.unit != *unit) {
        return format!("aspenctl {verb} --unit {}", shell_quote::word(unit));
    }
    format!("aspenctl {verb}")
}

fn describe(note: &UpgradeNote, facts: &MachineFacts, is_new: bool) -> FactSheet {
    let legacy = &note.legacy;
    let is_running = facts.running_legacy_node(&legacy.unit).is_some();
    let state = if is_running { "running" } else { "stopped" };
    let mut sheet = FactSheet::new(if is_new {
        format!("Found the legacy node {}, which is {state}.", legacy.unit)
    } else {
        format!(
            "Found an unfinished upgrade or rollback of {}.",
            legacy.unit
        )
    });
    let program = legacy.program.display().to_string();
    let text = format!("{program}, as the user {}", legacy.user_name());
    let fields = json!({"unit": legacy.unit, "running": is_running, "program": program, "user": legacy.user_name()});
    sheet.add("program", &text, fields);
    let mut text = format!("id {}, listening on {}", note.node_id, legacy.listen);
    if note.listen != legacy.listen {
        text += &format!("; will listen on {}, for the other members", note.listen);
    }
    let fields = json!({"node_id": note.node_id, "listen": note.listen, "port": note.listen.port(), "is_new": is_new, "service": note.service.unit()});
    sheet.add("node", &text, fields);
    sheet
}

/// Rehearses the start, unless the service runs already, or its files are half swapped.
fn check_start(
    plan: &mut Plan,
    note: &UpgradeNote,
    loaded: &LoadedConfig,
    facts: &MachineFacts,
) -> Result<(), CtlError> {
    service::owner()?;
    let dir = DataDir::new(&note.data_dir);
    let legacy = facts.node(&note.legacy.unit).filter(|it| it.is_legacy);
    let is_legacy_up = legacy.is_some_and(|it| it.unit.is_up());
    let is_service_up = !is_legacy_up && UnitFacts::of(&note.service.unit())?.is_up();
    // If the files cannot be read, the rehearsal says why.
    let data = DataSummary::read(&dir).ok().flatten();
    if let Some(member) = &note.member {
        member::describe(&mut plan.found, member, data.as_ref());
        if member.rejoins_as.is_some() {
            plan.warnings.push(
                "This member has lost writes under the legacy release. Once the others have a leader, its \
                 data is set aside, and it gets theirs."
                    .to_owned(),
            );
            return Ok(());
        }
    }
    if is_service_up || data::is_swapping(&dir) {
        return Ok(());
    }
    let members = data.as_ref().map_or(1, |it| it.membership.nodes.len());
    if members > 1 && loaded.settings.cluster.initial_members.is_empty() {
        return Err(Refusal::MembersNotListed(members).into());
    }
    let is_in_use = is_legacy_up || data::is_catching_up();
    let obstacles = figures::add_start(plan, loaded, data.as_ref(), is_in_use);
    if !obstacles.is_empty() {
        return Err(CtlError::Machine(obstacles));
    }
    Ok(())
}

/// If the legacy program had the packaged one's path, its running process is the only copy.
fn keep_overwritten_program(plan: &mut Plan, note: &UpgradeNote, facts: &MachineFacts) {
    let legacy = &note.legacy;
    if legacy.unit_file.is_none() {
        plan.warnings.push("The package has overwritten the legacy unit, so aspenctl rollback cannot bring it back.".into());
        return;
    }
    let kept = programs::kept_name(Path::new(service::NODE_PROGRAM));
    if !programs::is_packaged_node(&legacy.program) || durable::exists(&kept) {
        return;
    }
    let process = facts
        .running_legacy_node(&legacy.unit)
        .and_then(|it| it.process.as_ref());
    match process.filter(|it| it.lost_program.is_some()) {
        Some(process) => plan.steps.push(Step::KeepProgram {
            pid: process.pid,
            to: kept,
        }),
        None => plan.warnings.push(format!(
            "The package has overwritten the legacy program. aspenctl rollback needs it as {}.",
            kept.display()
        )),
    }
}

/// A legacy template `aspen-node@.service` hides the packaged one. Each of its instances gets a copy,
/// which works as before, and then the template is set aside.
fn split_template(facts: &MachineFacts) -> Vec<Step> {
    let template = Path::new(LOCAL_UNITS).join(service::TEMPLATE);
    let is_instance =
        |node: &&FoundNode| node.is_legacy && node.unit.name.starts_with("aspen-node@");
    let mut steps = Vec::new();
    let mut originals = Vec::new();
    for node in facts.nodes.iter().filter(is_instance) {
        let unit = &node.unit.name;
        for file in node.unit.drop_ins.iter().chain([&template]) {
            let copy = legacy_node::for_instance(file, unit);
            let Some(text) = read_text(file).filter(|_| copy != *file) else {
                continue;
            };
            if !durable::exists(&copy) {
                let purpose = format!("Copy {} for {unit}", file.display());
                steps.push(Step::write(copy, text, &purpose));
            }
            originals.push(file.clone());
        }
    }
    originals.sort();
    originals.dedup();
    steps.extend(
        originals
            .into_iter()
            .filter_map(|file| Step::set_aside(&DisplacedFile::new(file))),
    );
    steps
}

/// The steps from the stop of the legacy node until the service may start.
fn hand_over(note: &UpgradeNote) -> Result<Vec<Step>, CtlError> {
    let legacy = &note.legacy.unit;
    let service = note.service.unit();
    let dir = DataDir::new(&note.data_dir);
    let owner = service::owner()?;
    let mut steps = Vec::new();
    if !UnitFacts::of(NETWORK)?.is_up() {
        steps.push(Step::Start(NETWORK.to_owned()));
    }
    steps.push(Step::Stop(legacy.clone()));
    if !note.shares_unit_name() && UnitFacts::of(&service)?.is_up() {
        steps.push(Step::Stop(service.clone()));
    }
    if data::is_swapping(&dir) {
        steps.push(Step::SwapData(dir.clone()));
    }
    let unit_files = note
        .displaced
        .iter()
        .filter(|it| it.path != note.service.config_file());
    steps.extend(unit_files.filter_map(Step::set_aside));
    for file in [
        drop_ins::on_sqlite_file(legacy),
        drop_ins::on_sqlite_variables_file(legacy),
    ] {
        let purpose = format!("Remove {}", file.display());
        steps.extend(Step::remove_if_present(file, &purpose));
    }
    steps.extend(drop_ins_of_service(note));
    steps.push(Step::GiveData {
        dir,
        user: SERVICE_USER.to_owned(),
        dir_owner: owner,
        file_owner: owner,
    });
    let has_lost_writes = note.must_rejoin();
    if let Some(file) = note.cluster_file().filter(|_| has_lost_writes) {
        steps.extend(member::leave_steps(note, &file));
    }
    steps.push(Step::write(
        drop_ins::data_access_file(&service),
        drop_ins::data_access(&note.service, owner, &note.data_dir, &note.hidden_variables),
        &format!("Let the packaged {service} use the data where it is"),
    ));
    if note.shares_unit_name() || durable::exists(&drop_ins::guard_file(&service)) {
        steps.push(Step::remove_guard(&service));
    }
    Ok(steps)
}

/// Puts back the operator's drop-ins for the service that an unfinished rollback has set aside.
fn drop_ins_of_service(note: &UpgradeNote) -> Vec<Step> {
    let dir = drop_ins::dir_of(&note.service.unit());
    let mut steps = Vec::new();
    for name in durable::list(&dir).unwrap_or_default() {
        if let Some(former) = name.to_string_lossy().strip_suffix(&note.service_suffix()) {
            steps.push(Step::Rename {
                from: dir.join(&name),
                to: dir.join(former),
            });
        }
    }
    steps
}

fn retire_legacy_node(note: &UpgradeNote, facts: &MachineFacts) -> Vec<Step> {
    let legacy = &note.legacy;
    let mut steps = Vec::new();
    // `systemctl disable` would also remove a link to the unit's file. The guard is enough for that one.
    let own_file = durable::metadata(&Path::new(LOCAL_UNITS).join(&legacy.unit));
    let is_linked = own_file.is_ok_and(|it| it.is_symlink());
    if legacy.was_enabled && !note.shares_unit_name() && !is_linked {
        steps.push(Step::Disable(legacy.unit.clone()));
    }
    if facts.legacy_nodes().any(|it| it.unit.name != legacy.unit) {
        return steps;
    }
    for program in programs::hiding_places() {
        let kept = programs::kept_name(&program);
        if durable::exists(&program) && !durable::exists(&kept) {
            steps.push(Step::Rename {
                from: program,
                to: kept,
            });
        }
    }
    steps
}

pub(super) fn summary(note: &UpgradeNote, facts: &MachineFacts) -> FactSheet {
    let service = note.service.unit();
    let mut sheet = FactSheet::new(format!(
        "Done. {service} serves from SQLite on {}.",
        note.listen
    ));
    figures::add_migration(&mut sheet, &DataDir::new(&note.data_dir));
    let config = note.service.config_file().display().to_string();
    let fields = json!({"service": service, "listen": note.listen, "config": config});
    sheet.add("settings", &config, fields);
    let mut rollback = command_for("rollback", note, facts);
    if note.listed_members() > 1 {
        "aspenctl rollback --via 'ssh {host}'".clone_into(&mut rollback);
    }
    sheet.add("way back", &rollback, json!({"rollback": rollback}));
    sheet
}
