//! `aspenctl rollback`: `facts` reads the machine, `legacy_unit` tries that unit, and `plan` decides the
//! steps. `remote` has all members of a cluster go back, and `leader` asks how they fare then.

mod facts;
mod leader;
mod legacy_unit;
mod plan;
pub(super) mod remote;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::facts::RollbackFacts;
pub(super) use self::facts::legacy_limits;
use self::remote::RollbackPart;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::cluster::remote::parse_template;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::lock;
use crate::host::plan::{FactSheet, Plan, summary};
use crate::host::refusal::Refusal;
use crate::host::service::full_unit_name;
use crate::host::setup::reverted_unit;
use crate::host::steps::{DataStep, Step};
use crate::host::systemd::systemctl;
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::fs::names::DataDir;
use aspen_base::input::path::visible_path;
use aspen_migration::migration::detect::standalone;

const NEEDS_OTHERS: &str = "all members go back together. This node stays down until aspenctl rollback \
    runs on each of the others, too. With --via 'ssh {host}', one command does that.";

/// Options of `aspenctl rollback`.
#[derive(Args, Debug)]
pub(crate) struct RollbackOptions {
    /// The unit of the node, legacy or packaged, if this machine has several
    #[arg(long, value_name = "NAME")]
    unit: Option<String>,
    /// Do it on every member of a cluster, through this command, such as 'ssh {host}'
    #[arg(long, value_name = "COMMAND", value_parser = parse_template, conflicts_with_all = ["unit", "id"])]
    via: Option<String>,
    /// The cluster file, if this machine is not a member
    #[arg(long, value_name = "FILE", value_parser = visible_path(), requires = "via")]
    cluster: Option<PathBuf>,
    /// The id of the node, if this machine has several
    #[arg(long)]
    id: Option<u64>,
    /// The part that --via has this member do
    #[arg(long, hide = true)]
    part: Option<RollbackPart>,
    #[command(flatten)]
    consent: ConsentOptions,
}

/// Plans the steps that undo a failed rollback of the given legacy unit.
pub(super) type PlanUndo = fn(&String) -> Result<Vec<Step>, CtlError>;

/// Makes the record of a node that the package and a restart have upgraded.
type MakeRecord = fn(&FoundNode) -> Result<UpgradeRecord, CtlError>;

pub(super) fn run(
    options: &RollbackOptions,
    json: bool,
    undo: PlanUndo,
    make_record: MakeRecord,
) -> Result<bool, CtlError> {
    if let Some(template) = &options.via {
        return remote::run_on_all(template, options.cluster.as_deref(), &options.consent, json);
    }
    let _lock = lock::share_host(&options.consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let Some(mut host) = reverted_unit::read_host(unit.as_ref(), &options.consent, json)? else {
        return Ok(true);
    };
    for node in &host.nodes {
        let name = &node.unit.name;
        // Only single nodes are upgraded by a restart, and only members get a part.
        let is_named = options.part.is_none() && unit.as_ref().is_none_or(|unit| unit == name);
        let is_replaced =
            node.is_in_own_unit() && node.has_run && host.running_legacy_node(name).is_none();
        if is_named && is_replaced && host.record(name).is_none() {
            host.records.push(make_record(node)?);
        }
    }
    let is_meant = |it: &&UpgradeRecord| unit.as_ref().is_none_or(|unit| it.concerns(unit));
    let mut candidates: Vec<_> = host.records.iter().filter(is_meant).collect();
    candidates.retain(|it| options.id.is_none_or(|id| it.node_id == id));
    match candidates.as_slice() {
        [] => {
            let named = host
                .legacy_nodes()
                .filter(|node| unit.as_ref().is_none_or(|unit| *unit == node.unit.name));
            // Members may share a host.
            let legacy = named.min_by_key(|node| {
                standalone::legacy_id(&DataDir::new(&node.data_dir)) != options.id
            });
            let legacy = legacy.ok_or(Refusal::NoUpgrade)?;
            let mut plan = Plan::nothing_to_do(&format!("{} is a legacy node", legacy.unit.name));
            let mut has_leader = None;
            if options.part == Some(RollbackPart::Leader) {
                let mut addresses = legacy
                    .process
                    .iter()
                    .flat_map(|process| &process.listens_on);
                has_leader = addresses
                    .find_map(leader::RaftMetrics::of)
                    .map(|node| node.leads());
            } else if options.part == Some(RollbackPart::Limits) {
                plan.warnings = legacy_limits(&DataDir::new(&legacy.data_dir));
            }
            remote::report_legacy_node(&mut plan, has_leader);
            plan.carry_out(&options.consent, json, FactSheet::default)
        }
        [record] => {
            let _lock = lock::take_node(&record.legacy.unit, &options.consent)?;
            if let Some(part) = options.part {
                let plan = remote::plan_of_part(part, record, &host)?;
                return plan.carry_out(&options.consent, json, FactSheet::default);
            }
            let facts = RollbackFacts::read(record, &host)?;
            let mut plan = plan::plan(&facts, &host, Some(undo))?;
            let needs_others =
                |step: &Step| matches!(step, Step::Data(DataStep::ExchangeLegacyFiles { .. }));
            if plan.steps.iter().any(needs_others) {
                plan.warnings.push(NEEDS_OTHERS.to_owned());
            }
            plan.carry_out(&options.consent, json, || summary(&facts.record, &host))
        }
        _ => {
            let units = candidates.iter().map(|it| it.legacy.unit.clone()).collect();
            Err(Refusal::SeveralNodes {
                command: "rollback",
                units,
            }
            .into())
        }
    }
}

/// The steps that undo a failed upgrade of the legacy unit `unit`.
pub(super) fn after_failed_upgrade(unit: &String) -> Result<Vec<Step>, CtlError> {
    // systemd finds the saved copy of a transient unit only at a reload.
    systemctl(&["daemon-reload"])?;
    let host = HostFacts::read(Some(unit))?;
    let Some(record) = host.record(unit) else {
        return Ok(Vec::new());
    };
    Ok(plan::plan(&RollbackFacts::read(record, &host)?, &host, None)?.steps)
}

/// Why the legacy node of `record` could not be brought back after its upgrade, if it could not.
pub(super) fn problem(record: &UpgradeRecord, host: &HostFacts) -> Option<String> {
    let mut facts = RollbackFacts::read_files(record, host);
    let refusal = facts.read_legacy_unit(host).err()?;
    Some(refusal.to_string())
}

fn summary(record: &UpgradeRecord, host: &HostFacts) -> FactSheet {
    let unit = &record.legacy.unit;
    let listen = record.legacy.listen;
    let mut sheet = FactSheet::new(format!("Done. The legacy node {unit} serves on {listen}."));
    if record.listed_members() > 1 && leader::stays_missing_for(record) {
        sheet = leader::without_leader(&format!("The legacy node {unit} runs on {listen}"));
    }
    if host.running_legacy_node(unit).is_none() {
        summary::add_result(&mut sheet, &DataDir::new(&record.data_dir));
    }
    let mut upgrade = host.command_for("upgrade", unit);
    if record.keeps_unit() {
        upgrade += " --keep-unit";
    }
    sheet.add(
        "forward",
        &upgrade,
        json!({"unit": unit, "listen": record.legacy.listen, "upgrade": upgrade}),
    );
    sheet
}
