//! The rollback of a cluster with `--via`. One command has each member do one stage after another, in the order of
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
use crate::ctl::machine::steps::transfer::{self, StoppedMember};
use crate::ctl::machine::steps::{MachineStep, data};
use crate::fs::names::DataDir;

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
        None => match Replacement::read_all()
            .0
            .iter()
            .find_map(Replacement::cluster_file)
        {
            Some(noted) => noted,
            None if !nix::unistd::geteuid().is_root() => {
                let why =
                    "only root can read this member's cluster file; name a copy with --cluster";
                return Err(CtlError::Usage(why.to_owned()));
            }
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
            return plan.carry_out(consent, json, || {
                let mut sheet = FactSheet::default();
                sheet.add_fields(json!(StoppedMember::read(replacement)));
                sheet
            });
        }
        RollbackStage::Convert => {
            let file = replacement
                .cluster_file()
                .ok_or(MachineObstacle::NoUpgrade)?;
            let file = Box::new(file);
            plan.steps
                .push(MachineStep::ConvertForMembers { dir, file });
        }
        RollbackStage::Send => {
            return transfer::send(&dir, &mut std::io::stdout().lock()).map(|()| true);
        }
        RollbackStage::Receive => plan.steps.push(MachineStep::ReceiveLegacyFiles(dir)),
        RollbackStage::Finish => {
            let mut replacement = replacement.clone();
            if let Some(member) = &mut replacement.member {
                member.has_shared_files = true;
            }
            plan = give_back::plan(&replacement, facts)?;
        }
    }
    plan.carry_out(consent, json, FactSheet::default)
}

fn check(replacement: &Replacement, facts: &MachineFacts) -> Result<MachinePlan, CtlError> {
    let dir = DataDir::new(&replacement.data_dir);
    let has_files = data::is_swapping(&dir) || replacement.has_shared_files();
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
    let mut plan = give_back::plan(replacement, facts)?;
    plan.found.add_fields(json!({"state": state}));
    Ok(plan)
}
