//! Chooses the packaged service that replaces a legacy node.

use std::path::Path;

use crate::error::CtlError;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::refusal::Refusal;
use crate::host::service::{PackagedService, is_packaged_unit};
use crate::host::systemd::UnitFacts;
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::config::legacy_unit::drop_in_of;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::detect::summary::DataSummary;

/// The packaged service that the node moves to. `unit` is the legacy one, with its data in `data_dir`.
pub(super) fn choose(
    unit: &str,
    data_dir: &Path,
    facts: &HostFacts,
) -> Result<PackagedService, CtlError> {
    let taken = taken_units(unit, data_dir, facts);
    let mut service = first_free(unit, &taken);
    // An unused packaged node gives way to a legacy one. Any other keeps the service with its tokens.
    if facts
        .node(unit)
        .is_some_and(|it| it.is_in_own_unit() && !(it.is_legacy && taken.is_empty()))
    {
        service = stood_in_for(unit, data_dir, facts);
    }
    let successor = UnitFacts::of(&service.unit())?;
    if successor.name == unit {
        return Ok(service);
    }
    if successor.is_masked() && taken.is_empty() {
        return Err(Refusal::Masked(successor.name).into());
    }
    let is_shadowed =
        service.instance.is_none() && !successor.file.as_deref().is_some_and(is_packaged_unit);
    if is_shadowed || taken.contains(&successor.name) {
        return Ok(free_instance(unit, &taken));
    }
    Ok(service)
}

/// The packaged service whose tokens the node has in its own unit, and keeps from then on. The only node of a
/// machine gets `aspen-node.service`, which the manual names and `aspenctl` asks by default.
pub(super) fn stood_in_for(unit: &str, data_dir: &Path, facts: &HostFacts) -> PackagedService {
    if let Some(note) = facts.note(unit)
        && durable::exists(&drop_in_of(unit))
    {
        return service_of(note);
    }
    let mut taken = taken_units(unit, data_dir, facts);
    // Two nodes must not share their tokens, even if one has no keys yet.
    let packaged = facts.nodes.iter().filter(|it| is_unused_default_node(it));
    let in_use = packaged.filter(|it| it.unit.is_up() || it.unit.is_enabled);
    taken.extend(in_use.map(|it| it.unit.name.clone()));
    first_free(unit, &taken)
}

fn first_free(unit: &str, taken: &[String]) -> PackagedService {
    let default = PackagedService::default();
    if taken.is_empty() || unit == default.unit() {
        return default;
    }
    free_instance(unit, taken)
}

fn service_of(note: &UnitNote) -> PackagedService {
    PackagedService::with_config(Some(&note.service_config))
}

/// The units that other nodes have, or stand in for.
fn taken_units(unit: &str, data_dir: &Path, facts: &HostFacts) -> Vec<String> {
    let records = facts.records.iter().filter(|it| it.legacy.unit != unit);
    let mut taken: Vec<_> = records.map(UpgradeRecord::new_unit).collect();
    for other in facts.nodes.iter().filter(|it| it.unit.name != unit) {
        let has_own_data = other.has_run && other.data_dir != data_dir;
        if (has_own_data || other.process.is_some()) && !is_unused_default_node(other) {
            taken.push(other.unit.name.clone());
            let note = facts
                .note(&other.unit.name)
                .filter(|_| other.is_in_own_unit());
            taken.extend(note.map(|note| service_of(note).unit()));
        }
    }
    taken
}

fn free_instance(unit: &str, taken: &[String]) -> PackagedService {
    let default = PackagedService::default();
    let name = instance_name(unit);
    let mut service = PackagedService {
        instance: Some(name.clone()),
    };
    for number in 2.. {
        if !taken.contains(&service.unit()) && service.config_file() != default.config_file() {
            break;
        }
        service.instance = Some(format!("{name}-{number}"));
    }
    service
}

/// Whether it is the packaged `aspen-node.service`, which was started as the installation suggests, and
/// has no keys and no other members. Its files stay where they are.
fn is_unused_default_node(node: &FoundNode) -> bool {
    let is_default = !node.is_legacy && node.unit.name == PackagedService::default().unit();
    let has_own_file = node.unit.file.as_deref().is_some_and(is_packaged_unit);
    let is_empty = |data: DataSummary| data.keys == 0 && data.membership.nodes.len() == 1;
    is_default
        && has_own_file
        && DataSummary::read(&DataDir::new(&node.data_dir))
            .is_ok_and(|data| data.is_some_and(is_empty))
}

/// The part of a unit's name that tells it from other nodes, in characters that need no escape.
fn instance_name(unit: &str) -> String {
    let stem = unit.trim_end_matches(".service");
    let own = stem.split_once('@').map_or(stem, |(_, instance)| instance);
    let own = own
        .trim_start_matches("aspen-node-")
        .trim_start_matches("aspen-");
    own.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
}

/// What the operator must know because the service has another name than the legacy unit, or than usual.
pub(super) fn warnings(node: &FoundNode, record: &UpgradeRecord, facts: &HostFacts) -> Vec<String> {
    let mut warnings = Vec::new();
    if !record.shares_unit_name() && !node.unit.dependents.is_empty() {
        warnings.push(format!(
            "These units depend on {}, which no longer starts: {}. Have them name {} instead, or use --keep-unit.",
            node.unit.name,
            node.unit.dependents.join(", "),
            record.service.unit()
        ));
    }
    let service = record.service.unit();
    if record.service.instance.is_some() {
        warnings.push(format!(
            "This node becomes {service}. Without --endpoint {}, aspenctl asks aspen-node.service, and so not \
             this node.",
            record.listen
        ));
    } else if !record.shares_unit_name() && facts.node(&service).is_some_and(is_unused_default_node)
    {
        warnings.push(format!(
            "{service} has been started before, but has no keys. This node takes its place."
        ));
    }
    warnings
}
