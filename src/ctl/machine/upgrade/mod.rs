//! `aspenctl upgrade`: chooses the node, and the procedure that fits it.

mod config;
pub(super) mod legacy_node;
pub(super) mod member;
pub(super) mod plan;
mod to_sqlite;
mod via;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::plan::UpgradeMode;
use crate::config::visible_path;
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::via::{RemoteMachines, parse_template};
use crate::ctl::machine::cluster::{file, reports};
use crate::ctl::machine::drop_ins;
use crate::ctl::machine::facts::nodes::{FoundNode, MachineFacts};
use crate::ctl::machine::note::UpgradeNote;
use crate::ctl::machine::plan::{FactSheet, Plan, take_machine};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::full_unit_name;
use crate::ctl::machine::systemd::UnitFacts;
use crate::fs::durable;

/// Options of `aspenctl upgrade`.
#[derive(Args, Debug)]
pub(crate) struct UpgradeOptions {
    /// The unit of the node, if this machine has several
    #[arg(long, value_name = "NAME")]
    unit: Option<String>,
    /// Serve while the data is migrated
    #[arg(long)]
    live: bool,
    /// The cluster file, for a member of a cluster; - is standard input
    #[arg(long, value_name = "FILE", value_parser = visible_path())]
    cluster: Option<PathBuf>,
    /// Do it on every member, through this command, such as 'ssh {host}'
    #[arg(long, value_name = "COMMAND", value_parser = parse_template, requires = "cluster", conflicts_with_all = ["unit", "id"])]
    via: Option<String>,
    /// The id of the node, if this machine has several
    #[arg(long)]
    id: Option<u64>,
    /// This member was down while members changed, so its own list may differ from the file's
    #[arg(long, requires = "cluster")]
    missed_change: bool,
    /// --via has checked the members, and is going to store their addresses
    #[arg(long, hide = true)]
    with_others: bool,
    #[command(flatten)]
    consent: ConsentOptions,
}

/// A node that is not yet where an upgrade leads.
enum Upgradable<'a> {
    Legacy(&'a FoundNode),
    /// An upgrade or a rollback has begun.
    Unfinished(&'a UpgradeNote),
    OnRedb(&'a FoundNode),
}

impl Upgradable<'_> {
    fn unit(&self) -> &str {
        match self {
            Self::Legacy(node) | Self::OnRedb(node) => &node.unit.name,
            Self::Unfinished(note) => &note.legacy.unit,
        }
    }

    fn id(&self) -> Option<u64> {
        match self {
            Self::Legacy(node) => legacy_node::translate(node)
                .ok()
                .map(|it| legacy_node::node_id(node, &it)),
            Self::Unfinished(note) => Some(note.node_id),
            Self::OnRedb(node) => Some(node.launch().load(None).ok()?.0.settings.node.id),
        }
    }

    fn is_named(&self, unit: &str) -> bool {
        match self {
            Self::Unfinished(note) => note.concerns(unit),
            _ => self.unit() == unit,
        }
    }
}

pub(crate) fn run(options: &UpgradeOptions, json: bool) -> Result<bool, CtlError> {
    let consent = &options.consent;
    let cluster = options.cluster.as_deref().map(file::read).transpose()?;
    if let (Some(template), Some(file)) = (options.via.clone(), cluster.clone()) {
        let mut machines = RemoteMachines { template, file };
        let plan = via::plan(&mut machines, options.live)?;
        return plan.carry_out(consent, json, || reports::summary(&machines.file));
    }
    let _lock = take_machine(consent)?;
    let mut unit = options.unit.as_deref().map(full_unit_name);
    if let Some(name) = &unit {
        // It may be an alias.
        unit = Some(UnitFacts::of(name)?.name);
    }
    let facts = MachineFacts::read(unit.as_ref())?;
    facts.require_readable_notes()?;
    let mut candidates = candidates(&facts);
    candidates.retain(|it| unit.as_ref().is_none_or(|unit| it.is_named(unit)));
    if let Some(id) = options.id {
        let other_id = candidates.first().and_then(Upgradable::id);
        candidates.retain(|it| it.id() == Some(id));
        if candidates.is_empty() {
            return without_id(&facts, id, other_id)?.carry_out(consent, json, FactSheet::default);
        }
    }
    let mode = UpgradeMode {
        is_live: options.live,
        stores_address: !options.with_others,
    };
    match candidates.as_slice() {
        [] => {
            without_candidate(&facts, unit.as_deref())?.carry_out(consent, json, FactSheet::default)
        }
        [Upgradable::Legacy(node)] => {
            let mut noted = legacy_node::of(node, &facts)?;
            if let Some(file) = cluster {
                member::note(
                    &mut noted.note,
                    file,
                    options.missed_change || options.with_others,
                )?;
            }
            let note = noted.note.clone();
            let plan = plan::plan(noted, &facts, mode)?;
            plan.carry_out(consent, json, || plan::summary(&note, &facts))
        }
        [Upgradable::Unfinished(note)] => {
            let noted_secret = note.cluster_file().map(|it| it.secret);
            if cluster.is_some_and(|file| Some(file.secret) != noted_secret) {
                return Err(Refusal::OtherClusterFile.into());
            }
            let plan = plan::plan(legacy_node::NodeToUpgrade::earlier(note), &facts, mode)?;
            plan.carry_out(consent, json, || plan::summary(note, &facts))
        }
        [Upgradable::OnRedb(node)] => {
            to_sqlite::plan(node, options.live)?
                .carry_out(consent, json, || to_sqlite::summary(node))
        }
        _ => {
            let units = candidates.iter().map(|it| it.unit().to_owned()).collect();
            Err(Refusal::SeveralNodes {
                command: "upgrade",
                units,
            }
            .into())
        }
    }
}

fn candidates(facts: &MachineFacts) -> Vec<Upgradable<'_>> {
    let mut found: Vec<_> = facts.legacy_nodes().map(Upgradable::Legacy).collect();
    let mut taken_dirs: Vec<_> = facts.legacy_nodes().map(|node| &node.data_dir).collect();
    for note in &facts.notes {
        let unit = &note.legacy.unit;
        let is_free = !durable::exists(&drop_ins::guard_file(unit));
        // Nothing of the earlier attempt is in effect, and the node's settings may have changed since.
        if let Some(node) = facts.running_legacy_node(unit).filter(|_| is_free) {
            found.push(Upgradable::Legacy(node));
        } else if !note.is_complete {
            found.push(Upgradable::Unfinished(note));
        } else {
            continue;
        }
        taken_dirs.push(&note.data_dir);
    }
    let own = facts
        .nodes
        .iter()
        .filter(|node| !node.is_legacy && !taken_dirs.contains(&&node.data_dir));
    found.extend(
        own.filter(|node| to_sqlite::is_due(node))
            .map(Upgradable::OnRedb),
    );
    found
}

/// Says why there is nothing to upgrade. That is no error if the upgrade is done.
fn without_candidate(facts: &MachineFacts, unit: Option<&str>) -> Result<Plan, CtlError> {
    let mut unsupervised = facts.unsupervised.iter();
    if let Some(process) = unsupervised.find(|it| unit.is_none() || it.unit.as_deref() == unit) {
        let data_dir = process.data_dir.clone();
        return Err(Refusal::Unsupervised {
            pid: process.pid,
            data_dir,
        }
        .into());
    }
    let replaced = facts
        .notes
        .iter()
        .find(|it| unit.is_some_and(|unit| it.concerns(unit)));
    let unit = replaced
        .map(|it| it.service.unit())
        .or(unit.map(str::to_owned));
    let is_meant = |node: &&FoundNode| unit.as_ref().is_none_or(|unit| node.unit.name == *unit);
    let upgraded = facts
        .nodes
        .iter()
        .filter(is_meant)
        .filter(|node| !node.is_legacy && node.has_run());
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
    let mut legacy = facts
        .nodes
        .iter()
        .filter(is_meant)
        .filter(|node| node.is_legacy);
    let obstacle = match (legacy.next(), unit.clone()) {
        (Some(node), _) => {
            // Its settings may be what hides its data.
            legacy_node::translate(node)?;
            Refusal::NoNodeInUnit {
                unit: node.unit.name.clone(),
                looked_in: Some(node.data_dir.clone()),
            }
        }
        (None, Some(unit)) if UnitFacts::of(&unit)?.load_state == "not-found" => {
            Refusal::NoSuchUnit(unit)
        }
        (None, Some(unit)) => Refusal::NoNodeInUnit {
            unit,
            looked_in: None,
        },
        (None, None) => Refusal::NoNode,
    };
    Err(obstacle.into())
}

/// Like [`without_candidate`], for the node `id`. `other_id` is that of a node which could be upgraded.
fn without_id(facts: &MachineFacts, id: u64, other_id: Option<u64>) -> Result<Plan, CtlError> {
    if let Some(done) = facts.notes.iter().find(|it| it.node_id == id) {
        let mut plan = without_candidate(facts, Some(&done.legacy.unit))?;
        plan.found.add_fields(json!({"port": done.listen.port()}));
        return Ok(plan);
    }
    match other_id {
        Some(found) => Err(Refusal::OtherId { wanted: id, found }.into()),
        None => without_candidate(facts, None),
    }
}
