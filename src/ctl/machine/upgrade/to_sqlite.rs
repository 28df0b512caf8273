//! The plan for a node of this release on redb: choose SQLite, and restart.

use serde_json::json;

use super::legacy_node;
use crate::config::launch::Launch;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::settings::Backend;
use crate::config::{ConfigError, LoadedConfig};
use crate::ctl::error::CtlError;
use crate::ctl::machine::facts::nodes::FoundNode;
use crate::ctl::machine::facts::read_text;
use crate::ctl::machine::figures;
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::Step;
use crate::ctl::machine::steps::files::text_with_sqlite;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::summary::DataSummary;

/// Whether the node's data is not all in SQLite yet.
pub(super) fn is_due(node: &FoundNode) -> bool {
    let dir = DataDir::new(&node.data_dir);
    node.has_run()
        && (durable::exists(&dir.redb()) || durable::exists(&dir.live_migration_unfinished()))
}

pub(super) fn plan(node: &FoundNode, is_live: bool) -> Result<Plan, CtlError> {
    let unit = &node.unit.name;
    let dir = DataDir::new(&node.data_dir);
    let mut plan = Plan {
        found: FactSheet::new(format!("Found {unit}, which has this release on redb.")),
        after_failure: "No write is lost. Remove the cause, and run the command again.".to_owned(),
        ..Plan::default()
    };
    let loaded = plan_settings(&mut plan, node, is_live)?;
    let text = format!(
        "id {}, listening on {}",
        loaded.settings.node.id, loaded.settings.http.listen
    );
    let fields = json!({"unit": unit, "node_id": loaded.settings.node.id, "listen": loaded.settings.http.listen});
    plan.found.add("node", &text, fields);

    let is_migrating =
        node.unit.sub_state == "start" || durable::exists(&dir.live_migration_unfinished());
    if is_migrating && plan.steps.is_empty() {
        plan.steps.push(Step::Start(unit.clone()));
    } else {
        let data = DataSummary::read(&dir).ok().flatten();
        let obstacles = figures::add_start(&mut plan, &loaded, data.as_ref(), node.unit.is_up());
        if !obstacles.is_empty() {
            return Err(CtlError::Machine(obstacles));
        }
        if data.is_some_and(|it| it.membership.nodes.len() > 1) {
            plan.warnings.push("This node is a member of a cluster. Migrate one member at a time, so that the others serve.".into());
        }
        plan.steps.push(Step::Restart(unit.clone()));
    }
    plan.steps.push(Step::AwaitSqlite {
        unit: unit.clone(),
        settings: Box::new(loaded.settings),
    });
    Ok(plan)
}

/// Adds the steps that choose SQLite in every source, and returns the configuration after them.
fn plan_settings(
    plan: &mut Plan,
    node: &FoundNode,
    is_live: bool,
) -> Result<LoadedConfig, CtlError> {
    let unit = &node.unit.name;
    let refuse = |error: ConfigError| legacy_node::settings_refusal(unit, &error);
    let mut launch = node.launch();
    let (loaded, _) = launch.load(None).map_err(refuse)?;

    for file in node.setting_files() {
        if read_text(&file).is_some_and(|text| text_with_sqlite(text.clone()) != text) {
            plan.steps.push(Step::ChooseSqlite(file));
        }
    }
    choose_sqlite(&mut launch);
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
            let file = file.to_owned();
            plan.steps.push(Step::Configure { file, settings });
        }
        planned = Some((file, changed));
    } else if is_live {
        let why =
            "it has no configuration file for --live; set ASPEN_MIGRATION__MODE=live in its unit"
                .into();
        return Err(Refusal::Settings {
            unit: unit.clone(),
            why,
        }
        .into());
    }
    let planned = planned.as_ref().map(|(file, text)| (*file, text.as_str()));
    let (loaded, conflicts) = launch.load(planned).map_err(refuse)?;
    if !conflicts.is_empty() {
        return Err(refuse(ConfigError::Invalid(conflicts)).into());
    }
    Ok(loaded)
}

/// Changes `launch` as [`Step::ChooseSqlite`] changes the files from which it comes.
fn choose_sqlite(launch: &mut Launch) {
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

pub(super) fn summary(node: &FoundNode) -> FactSheet {
    let mut sheet = FactSheet::new(format!("Done. {} serves from SQLite.", node.unit.name));
    figures::add_migration(&mut sheet, &DataDir::new(&node.data_dir));
    let page = "/usr/share/doc/aspen/docs/by-hand.md";
    sheet.add(
        "way back",
        page,
        json!({"service": node.unit.name, "rollback": page}),
    );
    sheet
}
