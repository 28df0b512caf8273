//! `aspenctl upgrade`.
//!
//! - `candidates` finds the node to work on, and `stage` says how far it has come.
//! - `legacy_node` makes the record of a legacy node. `set_up` checks it, `directives` sorts the
//!   settings of its unit, and `running_node` corrects the others by what its process does.
//!   `service_choice` names its successor, `dependencies` places that among the other units, and
//!   `member` adds what a cluster needs.
//! - `kept_unit` makes the record of a node that stays in its own unit.
//! - `verdict` says what each node's next start would do, and which commands finish its upgrade.
//! - `facts` reads the rest, with `config` for the service's settings and `sandbox` for its unit.
//! - `plan` decides the steps.
//! - `to_sqlite` does both for a node of this release on redb, and `remote` for all members of a cluster.
//!
//! A dry run runs no hook, and does not check that `/etc` is writable. If it is not, the first step fails,
//! before anything stops. With systemd 257, a data directory whose path has quotes is refused, also before
//! anything stops.
//!
//! A legacy unit with `StateDirectory=aspen` and another user takes ownership of all of `/var/lib/aspen` at
//! each start, so all nodes that have their data there must be upgraded.

mod candidates;
mod config;
mod dependencies;
pub(super) mod directives;
mod facts;
pub(super) mod kept_unit;
mod legacy_node;
mod member;
mod plan;
mod remote;
mod running_node;
pub(super) mod sandbox;
mod service_choice;
pub(super) mod set_up;
mod stage;
#[cfg(test)]
mod tests;
mod to_sqlite;
pub(super) mod verdict;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::candidates::{
    Upgradable, candidates, require_upgrades_work, without_candidate, without_id,
};
use self::facts::UpgradeFacts;
use self::legacy_node::NodeToUpgrade;
use self::to_sqlite::RedbNodeFacts;
use super::cluster::file;
use super::cluster::remote::parse_template;
use super::facts::nodes::{FoundNode, HostFacts};
use super::lock::take_host;
use super::plan::{FactSheet, summary};
use super::refusal::Refusal;
use super::rollback;
use super::service::full_unit_name;
use super::setup::reverted_unit;
use super::steps::Step;
use super::systemd::UnitFacts;
use super::upgrade_record::UpgradeRecord;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::output;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::fs::names::DataDir;
use aspen_base::input::path::visible_path;

/// Options of `aspenctl upgrade`.
#[derive(Args, Debug)]
pub(crate) struct UpgradeOptions {
    /// The unit of the node, if this machine has several
    #[arg(long, value_name = "NAME")]
    unit: Option<String>,
    /// Serve while the data is migrated
    #[arg(long)]
    live: bool,
    /// Leave a single node in its own unit, and change only its program and its backend
    #[arg(long, conflicts_with_all = ["cluster", "via", "missed_change"])]
    keep_unit: bool,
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
    /// --via undoes a rollback, with a cluster file whose credentials may have been revoked since
    #[arg(long, hide = true)]
    keep_credentials: bool,
    #[command(flatten)]
    consent: ConsentOptions,
}

pub(crate) fn run(options: &UpgradeOptions, json: bool) -> Result<bool, CtlError> {
    let consent = &options.consent;
    // An undo keeps the member's own CA, and must not fail for a wrong clock.
    let read = if options.keep_credentials {
        file::read
    } else {
        file::read_to_apply
    };
    let cluster = options.cluster.as_deref().map(read).transpose()?;
    if let (Some(template), Some(file)) = (&options.via, cluster.clone()) {
        return remote::run_on_all(template, file, options.live, consent, json);
    }
    let _lock = take_host(consent)?;
    let mut unit = options.unit.as_deref().map(full_unit_name);
    if let Some(name) = &unit {
        // It may be an alias.
        unit = Some(UnitFacts::of(name)?.name);
    }
    if consent.dry_run && !json && !output::is_report() {
        for verdict in verdict::of_all(&HostFacts::read(unit.as_ref())?) {
            if unit.as_ref().is_none_or(|unit| *unit == verdict.unit) {
                output::line(&format!("{verdict}\n"))?;
            }
        }
    }
    let Some(host) = reverted_unit::read_host(unit.as_ref(), consent, json)? else {
        return Ok(true);
    };
    let mut candidates = candidates(&host, unit.as_deref(), options.keep_unit);
    if let Some(id) = options.id {
        let other_id = candidates.first().and_then(Upgradable::id);
        candidates.retain(|it| it.id() == Some(id));
        if candidates.is_empty() {
            let plan = without_id(&host, id, other_id)?;
            return plan.carry_out(consent, json, FactSheet::default);
        }
    }
    let node = match candidates.as_slice() {
        [] => {
            require_upgrades_work(&host, unit.as_deref())?;
            let plan = without_candidate(&host, unit.as_deref())?;
            return plan.carry_out(consent, json, FactSheet::default);
        }
        [Upgradable::Legacy(found)] if options.keep_unit => kept_unit::of(found, &host)?,
        [Upgradable::Legacy(found)] => {
            let mut node = legacy_node::of(found, &host)?;
            if let Some(mut file) = cluster {
                if options.keep_credentials {
                    file::take_credentials_of(&node.record.service, &mut file);
                }
                let may_be_behind = options.missed_change || options.with_others;
                member::record(&mut node.record, file, may_be_behind)?;
            }
            node
        }
        [Upgradable::Unfinished(record)] => {
            // The member's copy has the secret of the last rotation.
            let own_files = [record.cluster_file(), file::copy_of(&record.service)];
            let is_own = |file: &ClusterFile| {
                own_files
                    .iter()
                    .flatten()
                    .any(|own| own.secret == file.secret)
            };
            if cluster.is_some_and(|file| !is_own(&file)) {
                return Err(Refusal::OtherClusterFile.into());
            }
            NodeToUpgrade::earlier(record)
        }
        [Upgradable::Disturbed(record)] => NodeToUpgrade::disturbed(record, &host),
        [Upgradable::OnRedb(found)] => {
            let mut plan = to_sqlite::plan(&RedbNodeFacts::read(found, options.live)?)?;
            if options.with_others {
                plan.found
                    .add_fields(json!(member::MemberUpgradeFacts::default()));
            }
            let summary = || to_sqlite::summary(found, rollback_command(found, &host));
            return plan.carry_out(consent, json, summary);
        }
        _ => {
            let units = candidates
                .iter()
                .map(|node| node.unit().to_owned())
                .collect();
            let command = "upgrade";
            return Err(Refusal::SeveralNodes { command, units }.into());
        }
    };
    replace(node, &host, options, json)
}

fn replace(
    node: NodeToUpgrade,
    host: &HostFacts,
    options: &UpgradeOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let record = node.record.clone();
    if options.keep_unit && !record.keeps_unit() {
        let reason = "its upgrade began without that option, so run aspenctl rollback first";
        return Err(Refusal::cannot_keep(&record.legacy.unit, reason).into());
    }
    let mut facts = UpgradeFacts::read(node, host, options.live)?;
    facts.read_checks(host)?;
    let can_roll_back = facts.rollback_problem.is_none();
    let mut plan = plan::plan(facts, host, !options.with_others)?;
    if options.consent.dry_run && json {
        let mut verdicts = verdict::of_all(host).into_iter();
        let verdict = verdicts.find(|it| it.unit == record.legacy.unit);
        plan.found.add_fields(json!({"verdict": verdict}));
    }
    if options.with_others {
        super::plan::reports::MEMBER_FAILURE.clone_into(&mut plan.after_failure);
    }
    super::setup::nightly_backups::add_to(plan).carry_out(&options.consent, json, || {
        summary(&record, host, can_roll_back)
    })
}

/// `None` unless the node is in its legacy unit, and could go back.
fn rollback_command(node: &FoundNode, host: &HostFacts) -> Option<String> {
    let works = node.is_in_own_unit()
        && kept_unit::record_of_prepared(node)
            .is_ok_and(|record| rollback::problem(&record, host).is_none());
    works.then(|| host.command_for("rollback", &node.unit.name))
}

/// The steps that undo a failed rollback of the legacy unit `unit`.
pub(super) fn after_failed_rollback(unit: &String) -> Result<Vec<Step>, CtlError> {
    let host = HostFacts::read(Some(unit))?;
    let Some(record) = host.record(unit).filter(|record| !record.is_complete) else {
        return Ok(Vec::new());
    };
    let facts = UpgradeFacts::read(NodeToUpgrade::earlier(record), &host, false)?;
    Ok(plan::plan(facts, &host, false)?.steps)
}

fn summary(record: &UpgradeRecord, host: &HostFacts, can_roll_back: bool) -> FactSheet {
    let service = record.new_unit();
    let mut sheet = FactSheet::new(format!(
        "Done. {service} serves from SQLite on {}.",
        record.listen
    ));
    summary::add_migration(&mut sheet, &DataDir::new(&record.data_dir));
    let config = if record.keeps_unit() {
        record.new_drop_in()
    } else {
        record.service.config_file()
    };
    let config = config.display().to_string();
    let fields = json!({"service": service, "listen": record.listen, "config": config});
    sheet.add("settings", &config, fields);
    if !can_roll_back {
        sheet.add_fields(json!({"rollback": null}));
        return sheet;
    }
    let mut rollback = host.command_for("rollback", &record.legacy.unit);
    if record.listed_members() > 1 {
        "aspenctl rollback --via 'ssh {host}'".clone_into(&mut rollback);
    }
    sheet.add("rollback", &rollback, json!({"rollback": rollback}));
    sheet
}
