//! The plan of `repair`. It reads and changes nothing.

use indicatif::HumanCount;
use serde_json::json;

use super::facts::{Base, CorruptionFacts};
use crate::host::plan::{FactSheet, Plan, figures};
use crate::host::refusal::Refusal;
use crate::host::setup::own_service::OwnService;
use crate::host::steps::{DataStep, ExpectedNode, UnitStep};
use crate::output;
use aspen_base::fs::names::DataDir;
use aspen_node::recovery::rebuild::Rebuild;
use aspen_node::recovery::salvage::{Loss, Salvage};

/// The text of a plan lists at most so many lost keys, and as many unverified ones.
const MAX_LISTED: usize = 500;

const KEYS_LOST: &str = "The lost keys will no longer exist. To go back to an older backup instead, which \
    loses the later writes, use `aspenctl restore`.";
const NEW_CLUSTER: &str =
    "As after a restore, the node begins a new cluster, so watchers must read their keys again.";
const EDIT_UNDONE: &str = "If you have edited the database on purpose, this does not keep your edit; \
    `aspenctl scrub --accept` does.";

/// `own` is the service whose data is in `dir`. Without one, the operator stops and starts the node.
pub(super) fn plan(
    dir: &DataDir,
    own: Option<&OwnService>,
    corruption: Option<CorruptionFacts>,
) -> Result<Plan, Refusal> {
    let found = match &corruption {
        Some(corruption) => describe(dir, corruption)?,
        None if own.is_some_and(|own| !own.is_up) => {
            FactSheet::new("Found no corruption, but the node does not run.".to_owned())
        }
        None => return Ok(Plan::nothing_to_do("the state machine is not corrupt")),
    };
    let mut plan = Plan {
        found,
        after_failure: "Nothing was deleted. Remove the cause, and run the command again.".into(),
        ..Plan::default()
    };
    if let Some(own) = own {
        plan.add(UnitStep::Stop(own.service.unit()));
    }
    if let Some(corruption) = corruption {
        let keeps_all = matches!(&corruption.base, Base::Salvage(it, _) if it.loss.lost.is_empty());
        if corruption.cause.may_be_edit && !keeps_all {
            plan.warnings.push(EDIT_UNDONE.to_owned());
        }
        let (backup, salvage) = match corruption.base {
            Base::Nothing => (None, None),
            Base::Backup(backup) => (Some(backup.path), None),
            Base::Salvage(salvage, _) => {
                if !salvage.loss.lost.is_empty() {
                    plan.warnings.push(KEYS_LOST.to_owned());
                }
                plan.warnings.push(NEW_CLUSTER.to_owned());
                plan.warnings.extend_from_slice(&salvage.loss.warnings);
                (Some(Salvage::rows_file(dir)), Some(salvage))
            }
        };
        plan.add(DataStep::Rebuild(Rebuild {
            dir: dir.clone(),
            backup,
            salvage,
            cause: corruption.cause.text,
            aside: corruption.aside,
        }));
    }
    if let Some(own) = own {
        plan.add(UnitStep::Start(own.service.unit()));
        plan.units.push(own.service.unit());
        own.undo_steps_so_far(&mut plan);
        plan.add_all(UnitStep::start_again(&own.bound_units));
        if let Some(loaded) = &own.loaded {
            plan.add(UnitStep::AwaitNode(Box::new(ExpectedNode {
                unit: own.service.unit(),
                settings: loaded.settings.clone(),
                data: None,
            })));
        }
    }
    Ok(plan)
}

/// Fails if the space is short.
fn describe(dir: &DataDir, corruption: &CorruptionFacts) -> Result<FactSheet, Refusal> {
    let mut found = FactSheet::new(format!(
        "Found corruption in {}.",
        corruption.state.display()
    ));
    let fields = json!({"damage": corruption.cause.text, "data_dir": dir.path()});
    found.add("cause", &corruption.cause.text, fields);
    if let Base::Salvage(salvage, space) = &corruption.base {
        figures::add_space(&mut found, space)?;
        add_loss(&mut found, &salvage.loss);
        return Ok(found);
    }
    let mut first = 0;
    let mut since = "";
    if let Base::Backup(backup) = &corruption.base {
        first = backup.applied + 1;
        since = " since";
        let text = format!(
            "{} in {}",
            output::keys(HumanCount(backup.keys)),
            backup.path.display()
        );
        found.add("backup", &text, json!({"backup": backup.path}));
        figures::add_space(&mut found, &backup.space)?;
    }
    let entries = corruption.last_log_index.map_or(0, |last| last + 1 - first);
    let text = match entries {
        0 => format!("has no entry{since}, so no write is lost"),
        1 => format!("has the one entry{since}, so no write is lost"),
        _ => format!(
            "has all {} entries{since}, so no write is lost",
            HumanCount(entries)
        ),
    };
    found.add("Raft log", &text, json!({"entries": entries}));
    Ok(found)
}

fn add_loss(found: &mut FactSheet, loss: &Loss) {
    let (all, verified) = (loss.kept_keys, loss.verified_keys);
    let kept = output::keys(HumanCount(all));
    let unverified = all.saturating_sub(verified);
    let kept = match unverified {
        0 => format!("{kept}, all verified"),
        _ if verified == 0 => format!("{kept}, all unverified"),
        _ => format!("{kept}, {} of them unverified:", HumanCount(unverified)),
    };
    let counts =
        json!({"kept_keys": all, "verified_keys": verified, "unverified_keys": unverified});
    found.add("kept", &kept, counts);
    found.add_fields(json!({"unverified": loss.unverified}));
    add_list(found, loss.unverified.iter().map(|key| format!("{key:?}")));
    found.add("lost", &count_of_lost(loss), json!({"lost": loss.lost}));
    add_list(found, loss.lost.iter().map(ToString::to_string));
}

fn add_list(found: &mut FactSheet, mut lines: impl Iterator<Item = String>) {
    for line in lines.by_ref().take(MAX_LISTED) {
        found.add("", &line, json!({}));
    }
    if lines.next().is_some() {
        found.add("", "and more; --dry-run --json lists all", json!({}));
    }
}

fn count_of_lost(loss: &Loss) -> String {
    let named = loss.lost.iter().filter(|keys| keys.is_one()).count();
    match (named, loss.lost.len() - named) {
        (0, 0) => "no key".to_owned(),
        (_, 0) => format!("{}:", output::keys(named)),
        (0, _) => "the keys that cannot be read in these ranges:".to_owned(),
        _ => format!(
            "{}, and those that cannot be read in these ranges:",
            output::keys(named)
        ),
    }
}
