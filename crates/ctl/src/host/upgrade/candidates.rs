//! Which nodes of the machine an upgrade could work on, or why there is none.

use serde_json::json;

use super::member::MemberUpgradeFacts;
use super::stage::{is_disturbed, require_usable_config};
use super::{legacy_node, set_up, to_sqlite};
use crate::error::CtlError;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::plan::Plan;
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins;
use crate::host::systemd::UnitFacts;
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::config::values::Backend;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::os::exit::Exit;

/// A node that is not yet where an upgrade leads.
pub(super) enum Upgradable<'a> {
    /// It is in its legacy unit, on either release.
    Legacy(&'a FoundNode),
    /// An upgrade or a rollback has begun.
    Unfinished(&'a UpgradeRecord),
    /// An upgrade was complete, but the service has lost its configuration file, or the legacy unit is back.
    Disturbed(&'a UpgradeRecord),
    OnRedb(&'a FoundNode),
}

impl Upgradable<'_> {
    pub(super) fn unit(&self) -> &str {
        match self {
            Self::Legacy(node) | Self::OnRedb(node) => &node.unit.name,
            Self::Unfinished(record) | Self::Disturbed(record) => &record.legacy.unit,
        }
    }

    pub(super) fn id(&self) -> Option<u64> {
        match self {
            Self::Legacy(node) => legacy_node::translate(node)
                .ok()
                .map(|(translation, _)| legacy_node::node_id(node, &translation)),
            Self::Unfinished(record) | Self::Disturbed(record) => Some(record.node_id),
            Self::OnRedb(node) => Some(node.launch().load(None).ok()?.0.settings.node.id),
        }
    }

    fn is_named(&self, unit: &str) -> bool {
        match self {
            Self::Unfinished(record) | Self::Disturbed(record) => record.concerns(unit),
            _ => self.unit() == unit,
        }
    }
}

/// Those in `unit`, if one is named. A node that serves this release from its own unit is a candidate only if
/// it is to leave that unit, and only after all others.
pub(super) fn candidates<'a>(
    facts: &'a HostFacts,
    unit: Option<&str>,
    keeps_unit: bool,
) -> Vec<Upgradable<'a>> {
    let is_meant = |it: &Upgradable<'_>| unit.is_none_or(|unit| it.is_named(unit));
    let mut found = unfinished(facts, keeps_unit);
    found.retain(is_meant);
    if found.is_empty() && !keeps_unit {
        let own = facts
            .nodes
            .iter()
            .filter(|it| it.is_in_own_unit() && it.has_run);
        found.extend(own.map(Upgradable::Legacy).filter(is_meant));
    }
    found
}

fn unfinished(facts: &HostFacts, keeps_unit: bool) -> Vec<Upgradable<'_>> {
    let mut found: Vec<_> = facts.legacy_nodes().map(Upgradable::Legacy).collect();
    let mut taken_dirs: Vec<_> = facts.legacy_nodes().map(|node| &node.data_dir).collect();
    for record in &facts.records {
        let unit = &record.legacy.unit;
        // With the service's drop-in, the unit is no longer the legacy one, whatever runs in it.
        let is_free = !durable::exists(&drop_ins::guard_file(unit))
            && !durable::exists(&drop_ins::data_access_file(unit))
            && !durable::exists(&drop_ins::kept_unit_variables_file(unit));
        // Nothing of the earlier attempt is in effect, and the node's settings may have changed since.
        if let Some(node) = facts.running_legacy_node(unit)
            && is_free
        {
            found.push(Upgradable::Legacy(node));
        } else if !record.is_complete {
            found.push(Upgradable::Unfinished(record));
        } else if is_disturbed(record, facts) {
            found.push(Upgradable::Disturbed(record));
        } else {
            continue;
        }
        taken_dirs.push(&record.data_dir);
    }
    let own = facts
        .nodes
        .iter()
        .filter(|node| !node.is_legacy && !taken_dirs.contains(&&node.data_dir));
    for node in own.filter(|node| to_sqlite::is_due(node)) {
        let is_on_sqlite = || {
            let loaded = node.next_launch().load(None);
            loaded.is_ok_and(|(it, _)| it.settings.cluster.storage_backend == Backend::Sqlite)
        };
        if !node.is_in_own_unit() || keeps_unit && is_on_sqlite() {
            found.push(Upgradable::OnRedb(node));
        } else {
            found.push(Upgradable::Legacy(node));
        }
    }
    found
}

/// "Nothing to do" must not hide that an upgraded node is down, or will be after its next start.
pub(super) fn require_upgrades_work(facts: &HostFacts, unit: Option<&str>) -> Result<(), Refusal> {
    let is_meant = |record: &&UpgradeRecord| unit.is_none_or(|unit| record.concerns(unit));
    for record in facts.records.iter().filter(is_meant) {
        let Some(node) = facts.node(&record.new_unit()) else {
            continue;
        };
        if node.unit.has_failed() {
            let name = shell_quote::word(&node.unit.name);
            let reason = format!(
                "{name} is upgraded, but has failed. It says:\n    {}\nRemove the cause, and run: \
                 systemctl reset-failed {name} && systemctl restart {name}",
                node.unit.recent_journal_lines().replace('\n', "\n    ")
            );
            return Err(Refusal::Start {
                reason,
                exit: Exit::Config,
            });
        }
        // The files of a kept unit may exist only while it runs.
        if !record.keeps_unit() {
            require_usable_config(node)?;
        }
    }
    Ok(())
}

/// Says why there is nothing to upgrade. That is no error if the upgrade is done.
pub(super) fn without_candidate(facts: &HostFacts, unit: Option<&str>) -> Result<Plan, CtlError> {
    let mut unsupervised = facts.unsupervised.iter();
    if let Some(process) = unsupervised.find(|it| unit.is_none() || it.unit.as_deref() == unit) {
        let data_dir = process.data_dir.clone();
        return Err(Refusal::Unsupervised {
            pid: process.pid,
            data_dir,
        }
        .into());
    }
    let mut broken = facts.broken_units.iter();
    let broken = broken
        .find(|(name, _)| unit.is_none_or(|unit| unit == name))
        .cloned();
    let replaced = facts
        .records
        .iter()
        .find(|it| unit.is_some_and(|unit| it.concerns(unit)));
    let unit = replaced
        .map(UpgradeRecord::new_unit)
        .or(unit.map(str::to_owned));
    let is_meant = |node: &&FoundNode| unit.as_ref().is_none_or(|unit| node.unit.name == *unit);
    let upgraded = facts
        .nodes
        .iter()
        .filter(is_meant)
        .filter(|node| !node.is_legacy && node.has_run);
    let states: Vec<_> = upgraded
        .map(|node| {
            let state = if node.unit.is_up() {
                ""
            } else {
                ", and is stopped"
            };
            format!("{} has this release on SQLite{state}", node.unit.name)
        })
        .collect();
    if !states.is_empty() {
        return Ok(Plan::nothing_to_do(&states.join("; ")));
    }
    if let Some((unit, reason)) = broken {
        return Err(Refusal::BrokenUnit { unit, reason }.into());
    }
    let mut legacy = facts
        .nodes
        .iter()
        .filter(is_meant)
        .filter(|node| node.is_legacy);
    let refusal = match (legacy.next(), unit.clone()) {
        (Some(node), _) => {
            // Its settings may be what hides its data.
            let (translation, _) = legacy_node::translate(node)?;
            set_up::sort_directives(node, &translation, &mut Vec::new())?;
            Refusal::NoNodeInUnit {
                unit: node.unit.name.clone(),
                looked_in: Some(node.data_dir.clone()),
            }
        }
        (None, Some(unit)) if UnitFacts::of(&unit)?.is_masked() => Refusal::Masked(unit),
        (None, Some(unit)) if UnitFacts::of(&unit)?.load_state == "not-found" => {
            Refusal::NoSuchUnit(unit)
        }
        (None, Some(unit)) => Refusal::NoNodeInUnit {
            unit,
            looked_in: None,
        },
        (None, None) => Refusal::NoNode,
    };
    Err(refusal.into())
}

/// Like [`without_candidate`], for the node `id`. `other_id` is that of a node which could be upgraded.
pub(super) fn without_id(
    facts: &HostFacts,
    id: u64,
    other_id: Option<u64>,
) -> Result<Plan, CtlError> {
    let done = facts.records.iter().find(|record| record.node_id == id);
    if let (None, Some(found)) = (done, other_id) {
        return Err(Refusal::OtherId { wanted: id, found }.into());
    }
    let mut plan = without_candidate(facts, done.map(|record| record.legacy.unit.as_str()))?;
    let port = done.map(|record| record.listen.port());
    plan.found.add_fields(json!(MemberUpgradeFacts {
        port,
        ..MemberUpgradeFacts::default()
    }));
    Ok(plan)
}
