//! The rollback of a cluster with `--via`. All members run the ordinary rollback at the same time, and pass
//! the data among themselves.
//!
//! They pause before they put the new files in place, until all have them. Up to then, a failure of one
//! member is undone without a change to the data of any.
//!
//! If a member fails before it stops, the others stay down for 30 s before the rollback is undone.

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::facts::{DataState, RollbackFacts};
use super::leader;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::host::cluster::file;
use crate::host::cluster::remote::{MemberReports, RemoteHosts};
use crate::host::facts::nodes::HostFacts;
use crate::host::plan::reports::{
    MEMBER_FAILURE, has_steps, members_with, plan_of, remote_step, upgrade_arguments,
};
use crate::host::plan::{FactSheet, Plan, Undo};
use crate::host::refusal::Refusal;
use crate::host::service::PackagedService;
use crate::host::steps::{ClusterStep, DataStep, FileStep, Step, legacy_files};
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::fs::names::DataDir;

/// All members begin together, so one that is silent for longer than a stop takes has failed. The cluster
/// is down meanwhile.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// What `--via` has a member do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum RollbackPart {
    /// The whole plan, for a dry run.
    Check,
    /// The steps until the member has the files for the legacy release.
    Prepare,
    /// Removes those files again.
    Discard,
    /// The other steps.
    Finish,
    /// Says whether the legacy node leads.
    Leader,
    /// Warns of the limits that the legacy node has.
    Limits,
}

/// How far a member has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum MemberState {
    NeedsFiles,
    /// They lie beside its own.
    HasFiles,
    /// They are in place, at least in part.
    Swapped,
    /// It is a legacy node.
    Runs,
}

/// What a member reports.
#[derive(Debug, Serialize, Deserialize)]
struct MemberRollbackFacts {
    state: MemberState,
    has_leader: Option<bool>,
}

pub(super) fn report_legacy_node(plan: &mut Plan, has_leader: Option<bool>) {
    let state = MemberState::Runs;
    plan.found
        .add_fields(json!(MemberRollbackFacts { state, has_leader }));
}

pub(super) fn run_on_all(
    template: &str,
    file: Option<&Path>,
    consent: &ConsentOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let file = match file {
        Some(path) => file::read(path)?,
        // The record has the legacy members. It is gone once this member is back.
        None => match UpgradeRecord::read_all()
            .0
            .iter()
            .find_map(UpgradeRecord::cluster_file)
        {
            Some(recorded) => recorded,
            None if !nix::unistd::geteuid().is_root() => {
                let reason =
                    "only root can read this member's cluster file; name a copy with --cluster";
                return Err(CtlError::Usage(reason.to_owned()));
            }
            None => file::read(&PackagedService::default().cluster_file())?,
        },
    };
    let remotes = RemoteHosts::of_file(template, &file);
    read_and_plan(&remotes)?.carry_out(consent, json, || summary(&remotes))
}

fn has_no_leader(remotes: &RemoteHosts) -> bool {
    leader::stays_missing(|| {
        let reports = remotes.try_dry_run::<MemberRollbackFacts>("rollback --part leader");
        let reports = reports.unwrap_or_default().into_values();
        reports
            .filter_map(|report| report.found.has_leader)
            .collect()
    })
}

/// What a rollback would have said about the legacy cluster that an undo has brought back.
pub(in crate::host) fn warnings_after_undo(remotes: &RemoteHosts) -> Vec<String> {
    let reports = remotes.try_dry_run::<MemberRollbackFacts>("rollback --part limits");
    let mut warnings = plan_of(remotes, &reports.unwrap_or_default(), "rollback").warnings;
    if has_no_leader(remotes) {
        warnings.push(format!(
            "the cluster has no leader, so it takes no writes yet: {}.",
            leader::ADVICE
        ));
    }
    warnings
}

fn summary(remotes: &RemoteHosts) -> FactSheet {
    let what_runs = "The legacy nodes run, all with the same data";
    if has_no_leader(remotes) {
        return leader::without_leader(what_runs);
    }
    FactSheet::new(format!("Done. {what_runs}."))
}

pub(in crate::host) fn read_and_plan(remotes: &RemoteHosts) -> Result<Plan, CtlError> {
    Ok(plan(remotes, &remotes.dry_run("rollback --part check")?)?)
}

fn with_state(reports: &MemberReports<MemberRollbackFacts>, states: &[MemberState]) -> Vec<u64> {
    members_with(reports, |report| states.contains(&report.found.state))
}

fn plan(
    remotes: &RemoteHosts,
    reports: &MemberReports<MemberRollbackFacts>,
) -> Result<Plan, Refusal> {
    use MemberState::{HasFiles, NeedsFiles};
    let mut plan = plan_of(remotes, reports, "rollback");
    let without_files = with_state(reports, &[NeedsFiles]);
    let unchanged = with_state(reports, &[NeedsFiles, HasFiles]);
    if !without_files.is_empty() {
        if unchanged.len() == reports.len() {
            plan.add_all(discard_step(remotes, reports));
        } else if unchanged == without_files {
            // Some have gone on, and none is left that could pass their files to the others.
            return Err(Refusal::UpgradeUnfinished);
        }
        let what = "Stop all members, and give each the data of the most advanced one,";
        plan.add_all(remote_step(
            remotes,
            unchanged,
            "rollback --part prepare",
            what,
        ));
    }
    let ids = members_with(reports, has_steps);
    plan.add_all(remote_step(
        remotes,
        ids,
        "rollback --part finish",
        "Start the legacy nodes",
    ));
    if without_files.len() == reports.len() {
        let remotes = remotes.clone();
        let undo = Undo::Opposite(Box::new(move || undo(&remotes)));
        let outcome = "the cluster runs this release again, unless most legacy nodes have started";
        plan.undo_steps_so_far(undo, outcome.to_owned());
    }
    Ok(plan)
}

fn discard_step(
    remotes: &RemoteHosts,
    reports: &MemberReports<MemberRollbackFacts>,
) -> Option<ClusterStep> {
    let ids = with_state(reports, &[MemberState::HasFiles]);
    remote_step(
        remotes,
        ids,
        "rollback --part discard",
        "Discard the files for the legacy release",
    )
}

/// All members must go forward on the same kind of files. So if one lacks those for the legacy release,
/// the others discard theirs before any node starts. None has begun to swap then.
fn begin_undo(
    remotes: &RemoteHosts,
    reports: &MemberReports<MemberRollbackFacts>,
) -> Result<Vec<Step>, CtlError> {
    let started = with_state(reports, &[MemberState::Runs]);
    if 2 * started.len() > reports.len() {
        let reason = format!(
            "the legacy nodes on {} run already.",
            remotes.hosts_of(&started)
        );
        return Err(CtlError::Transient(reason));
    }
    if with_state(reports, &[MemberState::NeedsFiles]).is_empty() {
        return Ok(Vec::new());
    }
    Ok(Vec::from_iter(
        discard_step(remotes, reports).map(Step::from),
    ))
}

fn undo(remotes: &RemoteHosts) -> Result<Vec<Step>, CtlError> {
    let mut steps = begin_undo(remotes, &remotes.dry_run("rollback --part check")?)?;
    // The cluster has its addresses already, and may no longer take the tokens in the file.
    let arguments = &format!("{} --keep-credentials", upgrade_arguments(false));
    let ids = members_with(
        &remotes.dry_run::<serde::de::IgnoredAny>(arguments)?,
        has_steps,
    );
    let start = remote_step(remotes, ids, arguments, "Start this release again");
    steps.extend(start.map(Step::from));
    Ok(steps)
}

/// No part has an undo: the command with `--via` decides for all members.
pub(super) fn plan_of_part(
    part: RollbackPart,
    record: &UpgradeRecord,
    host: &HostFacts,
) -> Result<Plan, CtlError> {
    let mut record = record.clone();
    let state = state_of(&record, host);
    if let Some(member) = &mut record.member {
        match part {
            RollbackPart::Finish => member.has_shared_files = true,
            RollbackPart::Discard => {
                member.has_shared_files = false;
                member.awaited.clear();
            }
            RollbackPart::Check
            | RollbackPart::Prepare
            | RollbackPart::Leader
            | RollbackPart::Limits => {}
        }
    }
    if part == RollbackPart::Discard {
        let mut plan = Plan::default();
        plan.add(FileStep::save(
            &record,
            false,
            "Note that this member needs the files",
        ));
        plan.add(DataStep::DiscardLegacyFiles(DataDir::new(&record.data_dir)));
        return Ok(plan);
    }
    let mut facts = RollbackFacts::read(&record, host)?;
    facts.silence_timeout = SILENCE_TIMEOUT;
    // Its own files would suit its legacy node, but the others may have gone on without it.
    if part == RollbackPart::Prepare
        && matches!(facts.data, DataState::FitsLegacyNode)
        && record.listed_members() > 1
    {
        facts.data = DataState::ToConvert {
            is_live_migration: false,
            figures: None,
        };
    }
    let mut plan = super::plan::plan(&facts, host, None)?;
    MEMBER_FAILURE.clone_into(&mut plan.after_failure);
    plan.found.add_fields(json!(MemberRollbackFacts {
        state,
        has_leader: None
    }));
    if part == RollbackPart::Prepare {
        let swap = plan
            .steps
            .iter()
            .position(|step| matches!(step, Step::Data(DataStep::Swap(_))));
        plan.steps.truncate(swap.unwrap_or(0));
    }
    Ok(plan)
}

fn state_of(record: &UpgradeRecord, host: &HostFacts) -> MemberState {
    let dir = DataDir::new(&record.data_dir);
    if host.running_legacy_node(&record.legacy.unit).is_some() {
        MemberState::Runs
    } else if legacy_files::has_begun_to_swap(&dir) {
        MemberState::Swapped
    } else if legacy_files::is_swapping(&dir) {
        MemberState::HasFiles
    } else if record.has_shared_files() {
        MemberState::Swapped
    } else {
        MemberState::NeedsFiles
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::MemberState::{HasFiles, NeedsFiles, Runs, Swapped};
    use super::*;
    use crate::host::plan::step_names::{names, undone};
    use crate::host::samples;

    fn reports(states: [MemberState; 3]) -> MemberReports<MemberRollbackFacts> {
        let mut reports = samples::reports(states.map(|state| MemberRollbackFacts {
            state,
            has_leader: None,
        }));
        for report in reports
            .values_mut()
            .filter(|report| report.found.state == Runs)
        {
            report.steps.clear();
        }
        reports
    }

    fn parts(steps: &[Step]) -> String {
        names(steps).join("; ").replace("rollback --part ", "")
    }

    #[test]
    fn no_legacy_node_starts_before_all_members_have_the_same_files() {
        for (states, expected, undone_steps) in [
            ([NeedsFiles; 3], "[1, 2, 3] prepare; [1, 2, 3] finish", 2),
            (
                [NeedsFiles, HasFiles, HasFiles],
                "[2, 3] discard; [1, 2, 3] prepare; [1, 2, 3] finish",
                0,
            ),
            (
                [NeedsFiles, HasFiles, Swapped],
                "[1, 2] prepare; [1, 2, 3] finish",
                0,
            ),
            ([HasFiles; 3], "[1, 2, 3] finish", 0),
            ([Runs, Swapped, HasFiles], "[2, 3] finish", 0),
            ([Runs; 3], "", 0),
        ] {
            let plan = plan(&samples::remotes(), &reports(states)).unwrap();
            assert_eq!(parts(&plan.steps), expected);
            assert_eq!(undone(&plan), undone_steps, "{states:?}");
        }
        for states in [[NeedsFiles, Runs, Runs], [NeedsFiles, NeedsFiles, Swapped]] {
            let planned = plan(&samples::remotes(), &reports(states));
            assert!(matches!(planned, Err(Refusal::UpgradeUnfinished)));
        }
    }

    #[test]
    fn an_undo_leaves_all_members_on_the_same_files_and_spares_a_legacy_quorum() {
        for (states, expected) in [
            ([NeedsFiles, HasFiles, HasFiles], Some("[2, 3] discard")),
            ([Runs, Swapped, HasFiles], Some("")),
            ([Runs, Runs, HasFiles], None),
        ] {
            let steps = begin_undo(&samples::remotes(), &reports(states)).ok();
            assert_eq!(steps.as_deref().map(parts).as_deref(), expected);
        }
    }
}
