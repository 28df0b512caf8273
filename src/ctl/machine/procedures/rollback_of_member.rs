//! The rollback of a cluster. One command has each member do one stage after another, in the order of
//! `whole_cluster::rollback`.

use std::path::Path;

use clap::ValueEnum;
use serde_json::json;

use super::{give_back, whole_cluster};
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::file;
use crate::ctl::machine::cluster::via::RemoteMachines;
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::obstacle::MachineObstacle;
use crate::ctl::machine::plan::{FactSheet, MachinePlan};
use crate::ctl::machine::replacement::Replacement;
use crate::ctl::machine::service::PackagedService;
use crate::ctl::machine::steps::{MachineStep, data, transfer};
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::planner::stored_log::StoredLog;
use crate::migration::summary::DataSummary;

/// A member's part in the rollback of its cluster.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum RollbackStage {
    /// Says what the whole rollback would do here.
    Check,
    /// Stops the node, and says how far it has come.
    Stop,
    Convert,
    Send,
    Receive,
    /// Starts the legacy node on the files that all members have.
    Finish,
}

pub(super) fn run_on_all(
    template: String,
    file: Option<&Path>,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let file = match file {
        Some(path) => file::read(path)?,
        // The note has the legacy members. It is gone once this member is back.
        None => match Replacement::read_all()?
            .iter()
            .find_map(Replacement::cluster_file)
        {
            Some(noted) => noted,
            None => file::read(&PackagedService::default().cluster_file())?,
        },
    };
    let machines = RemoteMachines { template, file };
    whole_cluster::rollback(&machines)?.carry_out(consent, json, || {
        FactSheet::new("Done. The legacy nodes run, all with the same data.".to_owned())
    })
}

pub(super) fn run_stage(
    stage: RollbackStage,
    replacement: &Replacement,
    facts: &MachineFacts,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let dir = DataDir::new(&replacement.data_dir);
    let mut plan = MachinePlan::default();
    match stage {
        RollbackStage::Check => plan = check(replacement, facts)?,
        RollbackStage::Stop => {
            plan.steps.push(MachineStep::save(
                replacement,
                false,
                "Note that the rollback has begun",
            ));
            plan.steps.extend(give_back::stop_both(replacement));
            return plan.carry_out(consent, json, || progress_of(replacement));
        }
        RollbackStage::Convert => plan.steps.push(MachineStep::ConvertForMembers(dir)),
        RollbackStage::Send => return transfer::send(&dir).map(|()| true),
        RollbackStage::Receive => plan.steps.push(MachineStep::ReceiveLegacyFiles(dir)),
        RollbackStage::Finish => {
            let mut replacement = replacement.clone();
            if let Some(member) = &mut replacement.member {
                member.has_shared_files = true;
            }
            plan = give_back::plan(&replacement, facts, false)?;
        }
    }
    plan.carry_out(consent, json, FactSheet::default)
}

fn check(replacement: &Replacement, facts: &MachineFacts) -> Result<MachinePlan, CtlError> {
    let dir = DataDir::new(&replacement.data_dir);
    let has_files = data::is_swapping(&dir)
        || replacement
            .member
            .as_ref()
            .is_some_and(|it| it.has_shared_files);
    let mut state = if has_files {
        "has_files"
    } else {
        "needs_files"
    };
    if facts
        .running_legacy_node(&replacement.legacy.unit)
        .is_some()
    {
        state = "runs";
    }
    if durable::exists(&dir.live_migration_unfinished()) && !has_files {
        return Err(MachineObstacle::MemberMigrates.into());
    }
    if replacement.is_complete
        && let (Some(file), Ok(Some(data))) = (replacement.cluster_file(), DataSummary::read(&dir))
        && !data.membership.nodes.keys().eq(file.members.keys())
    {
        let present = data.membership.nodes.into_keys().collect();
        let former = file.members.into_keys().collect();
        return Err(MachineObstacle::MembersChanged { present, former }.into());
    }
    let mut plan = give_back::plan(replacement, facts, true)?;
    plan.found.add_fields(json!({"state": state}));
    Ok(plan)
}

/// How far a stopped member has come, and whether its state machine has all that it has applied.
fn progress_of(replacement: &Replacement) -> FactSheet {
    let dir = DataDir::new(&replacement.data_dir);
    let has_lost_writes = replacement.must_rejoin();
    let mut sheet = FactSheet::default();
    if has_lost_writes && data::is_setting_aside(&dir) || !durable::has_node_data(dir.path()) {
        sheet.add_fields(json!({"is_closed": true}));
    } else if let Ok(Some(data)) = DataSummary::read(&dir) {
        let log = StoredLog::peek(&data.log);
        let is_legacy = log.as_ref().is_ok_and(StoredLog::is_legacy);
        // The position of a member that has lost writes is far too high.
        let applied = data.applied.filter(|_| !(has_lost_writes && is_legacy));
        let is_closed = log.is_ok_and(|log| log.wal_mark().is_none());
        sheet.add_fields(json!({"is_closed": is_closed, "applied": applied.map(|id| id.index)}));
    }
    sheet
}
