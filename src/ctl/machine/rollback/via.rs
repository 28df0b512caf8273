//! The rollback of a cluster with `--via`. One command has each member do one stage after another, in the order of
//! [`plan`].

use std::path::Path;

use clap::ValueEnum;
use serde_json::json;

use super::facts::RollbackFacts;
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::file;
use crate::ctl::machine::cluster::via::{MemberReports, RemoteMachines};
use crate::ctl::machine::facts::files::FileListing;
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::note::UpgradeNote;
use crate::ctl::machine::plan::{FactSheet, Plan, Undo};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::reports::{
    has_steps, members_with, plan_of, remote_step, upgrade_arguments,
};
use crate::ctl::machine::service::PackagedService;
use crate::ctl::machine::steps::transfer::{self, StoppedMember};
use crate::ctl::machine::steps::{ClusterStep, DataStep, FileStep, Step, legacy_files};
use crate::fs::names::DataDir;

/// A member's part in the rollback of its cluster.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum RollbackStage {
    /// Says what the whole rollback would do here.
    Check,
    /// Stops the node, discards the files of an earlier attempt, and says how far it has come.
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
        None => match UpgradeNote::read_all()
            .0
            .iter()
            .find_map(UpgradeNote::cluster_file)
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
    read_and_plan(&machines)?.carry_out(consent, json, || {
        FactSheet::new("Done. The legacy nodes run, all with the same data.".to_owned())
    })
}

pub(in crate::ctl::machine) fn read_and_plan(machines: &RemoteMachines) -> Result<Plan, CtlError> {
    Ok(plan(
        machines,
        &machines.dry_run("rollback --stage check")?,
    )?)
}

/// No legacy node starts before all members have the same files. So a member that has them is the source
/// for the others, also in a later run.
fn plan(machines: &RemoteMachines, reports: &MemberReports) -> Result<Plan, Refusal> {
    let mut plan = plan_of(machines, reports, "rollback");
    let with_state = |state: &str| members_with(reports, |it| it["found"]["state"] == state);
    let without_files = with_state("needs_files");
    let with_files = with_state("has_files");
    let is_first_attempt = without_files.len() == reports.len();
    if !without_files.is_empty() {
        if with_files.is_empty() && !is_first_attempt {
            return Err(Refusal::UpgradeUnfinished);
        }
        plan.add(ClusterStep::ShareLegacyFiles {
            machines: Box::new(machines.clone()),
            source: with_files.first().copied(),
            targets: without_files,
        });
    }
    let ids = members_with(reports, has_steps);
    plan.add_all(remote_step(
        machines,
        ids,
        "rollback --stage finish",
        "Start the legacy nodes",
    ));
    if is_first_attempt {
        let machines = machines.clone();
        let undo = Undo::Opposite(Box::new(move || undo(&machines)));
        let outcome = "the cluster runs this release again, unless most legacy nodes have started";
        plan.undo_steps_so_far(undo, outcome.to_owned());
    }
    Ok(plan)
}

/// All members must go forward on the same kind of files. So if one lacks those for the legacy release,
/// the others discard theirs before any node starts. None has begun to swap then.
fn undo(machines: &RemoteMachines) -> Result<Vec<Step>, CtlError> {
    let reports = machines.dry_run("rollback --stage check")?;
    let started = members_with(&reports, |report| {
        !has_steps(report) || report["found"]["state"] == "runs"
    });
    if 2 * started.len() > reports.len() {
        let why = format!(
            "the legacy nodes on {} run already.",
            machines.hosts(&started)
        );
        return Err(CtlError::Transient(why));
    }
    let with_state =
        |state: &str| members_with(&reports, |report| report["found"]["state"] == state);
    let mut steps = Vec::new();
    if !with_state("needs_files").is_empty() {
        let what = "Discard the files for the legacy release";
        let discard = remote_step(
            machines,
            with_state("has_files"),
            "rollback --stage stop",
            what,
        );
        steps.extend(discard.map(Step::from));
    }
    // The cluster has its addresses already, and may no longer take the tokens in the file.
    let arguments = upgrade_arguments(false);
    let ids = members_with(&machines.dry_run(arguments)?, has_steps);
    let start = remote_step(machines, ids, arguments, "Start this release again");
    steps.extend(start.map(Step::from));
    Ok(steps)
}

pub(super) fn run_stage(
    stage: RollbackStage,
    note: &UpgradeNote,
    machine: &MachineFacts,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let dir = DataDir::new(&note.data_dir);
    let mut plan = Plan::default();
    match stage {
        RollbackStage::Check => plan = check(note, machine)?,
        RollbackStage::Stop => {
            let note = &mut note.clone();
            machine.note_bound_units(&note.service.unit(), note)?;
            plan.add(FileStep::save(
                note,
                false,
                "Note that the rollback has begun",
            ));
            let files = FileListing::read(note.directories(&[]));
            super::plan::stop_both(&mut plan, note, &files);
            plan.add(DataStep::DiscardLegacyFiles(dir));
            return plan.carry_out(consent, json, || {
                let mut sheet = FactSheet::default();
                sheet.add_fields(json!(StoppedMember::read(note)));
                sheet
            });
        }
        RollbackStage::Convert => {
            let file = note.cluster_file().ok_or(Refusal::NoUpgrade)?;
            let file = Box::new(file);
            plan.add(DataStep::ConvertForMembers { dir, file });
        }
        RollbackStage::Send => {
            return transfer::send(&dir, &mut std::io::stdout().lock()).map(|()| true);
        }
        RollbackStage::Receive => plan.add(DataStep::ReceiveLegacyFiles(dir)),
        RollbackStage::Finish => {
            let mut note = note.clone();
            if let Some(member) = &mut note.member {
                member.has_shared_files = true;
            }
            // No undo: the command that runs the stages decides for all members.
            plan = super::plan::plan(&RollbackFacts::read(&note, machine)?, machine, None)?;
        }
    }
    plan.carry_out(consent, json, FactSheet::default)
}

fn check(note: &UpgradeNote, machine: &MachineFacts) -> Result<Plan, CtlError> {
    let dir = DataDir::new(&note.data_dir);
    let has_files = legacy_files::is_swapping(&dir) || note.has_shared_files();
    let mut state = if has_files {
        "has_files"
    } else {
        "needs_files"
    };
    if machine.running_legacy_node(&note.legacy.unit).is_some() {
        state = "runs";
    }
    let mut plan = super::plan::plan(&RollbackFacts::read(note, machine)?, machine, None)?;
    plan.found.add_fields(json!({"state": state}));
    Ok(plan)
}
