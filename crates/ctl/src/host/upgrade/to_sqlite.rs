//! The upgrade of a node of this release on redb: choose SQLite, and restart.

use std::path::PathBuf;

use serde_json::json;

use crate::error::CtlError;
use crate::host::facts::nodes::FoundNode;
use crate::host::facts::start::StartFacts;
use crate::host::plan::{FactSheet, Plan, Undo, figures, summary};
use crate::host::refusal::Refusal;
use crate::host::service::backend_choice::text_with_sqlite;
use crate::host::steps::{ExpectedData, ExpectedNode, FileStep, UnitStep};
use aspen_base::config::launch::Launch;
use aspen_base::config::rewrite::{self, NewSetting, with_settings};
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Backend;
use aspen_base::config::{ConfigError, LoadedConfig};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::detect::summary::DataSummary;

pub(super) struct RedbNodeFacts {
    pub(super) unit: String,
    pub(super) is_up: bool,
    /// Scripts, units and environment files.
    pub(super) files_that_choose_redb: Vec<PathBuf>,
    pub(super) config_change: Option<ConfigChange>,
    /// After these changes.
    pub(super) settings: Settings,
    pub(super) data: Option<DataSummary>,
    /// `None` if the node has begun to migrate, and needs no restart.
    pub(super) start: Option<StartFacts>,
}

/// A configuration file, and the keys to set in it.
type ConfigChange = (PathBuf, Vec<NewSetting>);

/// Whether the node's data is not all in SQLite yet.
pub(super) fn is_due(node: &FoundNode) -> bool {
    let dir = DataDir::new(&node.data_dir);
    node.has_run
        && (durable::exists(&dir.redb()) || durable::exists(&dir.live_migration_unfinished()))
}

impl RedbNodeFacts {
    pub(super) fn read(node: &FoundNode, is_live: bool) -> Result<Self, CtlError> {
        let dir = DataDir::new(&node.data_dir);
        let files_that_choose_redb = node.files_that_choose_redb();
        let (loaded, config_change) = load_with_sqlite(node, is_live)?;
        node.require_data_in(&loaded.settings.node.data_dir)?;
        let is_migrating =
            node.unit.sub_state == "start" || durable::exists(&dir.live_migration_unfinished());
        let data = DataSummary::read(&dir).ok().flatten();
        let mut start = None;
        if !is_migrating || !files_that_choose_redb.is_empty() || config_change.is_some() {
            start = Some(StartFacts::read(&loaded, data.as_ref(), node.unit.is_up()));
        }
        Ok(Self {
            unit: node.unit.name.clone(),
            is_up: node.unit.is_up(),
            files_that_choose_redb,
            config_change,
            settings: loaded.settings,
            data,
            start,
        })
    }
}

/// Reads and changes nothing.
pub(super) fn plan(facts: &RedbNodeFacts) -> Result<Plan, CtlError> {
    let RedbNodeFacts { unit, settings, .. } = facts;
    let mut plan = Plan {
        found: FactSheet::new(format!("Found {unit}, which has this release on redb.")),
        after_failure: "No write is lost. Remove the cause, and run the command again.".to_owned(),
        units: vec![unit.clone()],
        ..Plan::default()
    };
    let text = format!(
        "id {}, listening on {}",
        settings.node.id, settings.http.listen
    );
    let fields = json!({"unit": unit, "node_id": settings.node.id, "listen": settings.http.listen});
    plan.found.add("node", &text, fields);

    plan.add_all(
        facts
            .files_that_choose_redb
            .iter()
            .cloned()
            .map(FileStep::ChooseSqlite),
    );
    if let Some((file, settings)) = facts.config_change.clone() {
        plan.add(FileStep::Configure { file, settings });
    }
    if let Some(start) = &facts.start {
        let data = facts.data.as_ref();
        figures::add_start(&mut plan, start, data, settings.migration.mode)?;
        if data.is_some_and(|data| data.membership.nodes.len() > 1) {
            plan.warnings.push("This node is a member of a cluster. Migrate one member at a time, so that the others serve.".into());
        }
        plan.add(UnitStep::Restart(unit.clone()));
        if facts.is_up {
            // A migration that fails leaves the redb file as it was.
            plan.undo_steps_so_far(Undo::Reverse, format!("{unit} runs again on redb"));
        }
    } else {
        plan.add(UnitStep::Start(unit.clone()));
    }
    plan.add(UnitStep::AwaitNode(Box::new(ExpectedNode {
        unit: unit.clone(),
        settings: settings.clone(),
        data: Some(ExpectedData::of(facts.data.as_ref())),
    })));
    Ok(plan)
}

/// The configuration once every source chooses SQLite, and what its file needs for that.
fn load_with_sqlite(
    node: &FoundNode,
    is_live: bool,
) -> Result<(LoadedConfig, Option<ConfigChange>), CtlError> {
    let unit = &node.unit.name;
    let refuse = |error: ConfigError| Refusal::settings(unit, &error);
    let mut launch = node.launch();
    if node.is_in_own_unit() {
        launch = node.next_launch();
    }
    let (loaded, _) = launch.load(None).map_err(refuse)?;
    choose_sqlite(&mut launch);
    let mut change = None;
    let mut planned = None;
    if let Some(file) = loaded.regular_file() {
        let mut settings = Vec::new();
        if rewrite::names_other_backend(file, Backend::Sqlite) {
            settings.push(NewSetting::text("cluster.storage_backend", "sqlite"));
        }
        if is_live {
            settings.push(NewSetting::text("migration.mode", "live"));
        }
        let text = rewrite::text_of(file);
        let changed = with_settings(&text, &settings)?;
        if changed != text {
            change = Some((file.to_owned(), settings));
        }
        planned = Some((file, changed));
    } else if is_live {
        let unit = unit.clone();
        let reason =
            "it has no configuration file for --live; set ASPEN_MIGRATION__MODE=live in its unit";
        return Err(Refusal::Settings {
            unit,
            reason: reason.into(),
        }
        .into());
    }
    let planned = planned.as_ref().map(|(file, text)| (*file, text.as_str()));
    let (loaded, conflicts) = launch.load(planned).map_err(refuse)?;
    if !conflicts.is_empty() {
        return Err(refuse(ConfigError::Invalid(conflicts)).into());
    }
    Ok((loaded, change))
}

/// Changes `launch` as [`FileStep::ChooseSqlite`] changes the files from which it comes.
pub(super) fn choose_sqlite(launch: &mut Launch) {
    for (name, value) in &mut launch.variables {
        if name.ends_with("STORAGE_BACKEND") {
            "sqlite".clone_into(value);
        }
    }
    let mut follows_flag = false;
    for word in &mut launch.arguments {
        *word = if follows_flag {
            "sqlite".to_owned()
        } else {
            text_with_sqlite(word.clone())
        };
        follows_flag = word == "--storage-backend";
    }
}

/// `rollback` is the command that goes back, if one does.
pub(super) fn summary(node: &FoundNode, rollback: Option<String>) -> FactSheet {
    let mut sheet = FactSheet::new(format!("Done. {} serves from SQLite.", node.unit.name));
    summary::add_migration(&mut sheet, &DataDir::new(&node.data_dir));
    let unit = &node.unit.name;
    let rollback = rollback.unwrap_or("/usr/share/doc/aspen/docs/migrate/by-hand.md".to_owned());
    let fields = json!({"service": unit, "rollback": rollback});
    sheet.add("rollback", &rollback, fields);
    sheet
}
