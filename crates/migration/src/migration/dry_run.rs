//! The dry run of a plan: makes the checks that its steps would make (checksums, disk space and
//! permissions), without running the steps. It writes nothing.
//!
//! A dry run cannot find what only other nodes know, such as that they belong to another cluster. It skips
//! the data if a killed `sqlite3` has left a transaction open in it; a start rolls that transaction back,
//! even if the start is then refused.

use std::path::{Path, PathBuf};

use super::convert::checks::{self, FreeSpace, Problem, Problems};
use super::convert::{backup, convert_dry_at, fail_on_problems};
use super::detect::plan::{OwnRedbFile, RedbToConvert, StartPlan, StartStep, StartWarning};
use super::detect::request::PlanCaller;
use super::executor::ConversionFiles;
use super::history::RunInfo;
use super::legacy::take_over_raft_log;
use super::progress::Control;
use super::{MigrationError, MigrationOptions};
use crate::datafile::reader::Source;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};

/// The settings of the start whose steps are checked.
pub struct DryRun<'a> {
    pub dir: &'a DataDir,
    pub options: &'a MigrationOptions,
    /// `raft.log_keep`: the bytes of applied entries that would be taken over from a legacy log.
    pub log_keep: u64,
    /// Who asks. While a node is running, only permissions and disk space can be checked.
    pub caller: PlanCaller,
    pub control: &'a Control<'a>,
}

/// What the steps so far would have done.
#[derive(Default)]
struct StepsSoFar {
    /// The leftovers that would have been removed.
    removed: Vec<PathBuf>,
    /// The log that is to be taken over, under its present name.
    log_path: Option<PathBuf>,
    /// The disk space for taking the log over; 0 if there is no such log, or it could not be read.
    log_bytes: u64,
    /// Whether the node would be serving by now.
    is_serving: bool,
    /// The warning that the conversion would leave too little space for the node to take writes.
    low_space: Option<String>,
}

impl DryRun<'_> {
    /// Checks each step of `plan`, and adds the failures to the plan's errors. A failure that would not
    /// keep the node from serving becomes a warning instead.
    pub fn run(&self, plan: &mut StartPlan) {
        let mut so_far = StepsSoFar::default();
        for step in plan.steps.clone() {
            let result = match &step {
                StartStep::Serve(files) => {
                    so_far.is_serving = true;
                    self.check_redb_files(files, plan);
                    continue;
                }
                step => self.check_step(step, &mut so_far),
            };
            match result
                .err()
                .and_then(|error| after_removal(error, &so_far.removed))
            {
                None => {}
                // The plan reports a member that has lost writes already, and with better advice.
                Some(error) if error.has_lost_writes() => {}
                Some(error @ MigrationError::Preflight(_)) if so_far.is_serving => {
                    plan.warnings.push(StartWarning::FailsWhileServing(error));
                }
                Some(error) => plan.refuse(error.into(), self.caller),
            }
        }
        plan.log_bytes = so_far.log_bytes;
        if plan.errors.is_empty() {
            plan.warnings
                .extend(so_far.low_space.map(StartWarning::LowSpace));
        } else {
            // The start would be refused, so warnings about failures while the node serves do not apply.
            plan.warnings
                .retain(|it| !matches!(it, StartWarning::FailsWhileServing(_)));
        }
    }

    fn check_step(&self, step: &StartStep, so_far: &mut StepsSoFar) -> Result<(), MigrationError> {
        match step {
            StartStep::RemoveLeftovers(paths) => so_far.removed.clone_from(paths),
            StartStep::CheckLog(log) => {
                so_far.log_path = Some(log.path.clone());
                let backup = self.options.backup;
                let keep = self.log_keep;
                so_far.log_bytes = if self.caller == PlanCaller::DryRunWhileRunning {
                    take_over_raft_log::needed_bytes_while_in_use(log, backup, keep, self.control)?
                } else {
                    // A live start reads only the tail, and so does not depend on the rest.
                    take_over_raft_log::check(&log.path, log, backup, keep, self.control)?
                        .needed_bytes()
                };
            }
            StartStep::CheckLogReplaceable => {
                if let Some(path) = &so_far.log_path
                    && so_far.log_bytes > 0
                {
                    let backup = self.options.backup;
                    fail_on_problems(checks::check_replaceable(path, so_far.log_bytes, backup)?)?;
                }
            }
            StartStep::Convert(source) => self.check_conversion(source, so_far)?,
            _ => {}
        }
        Ok(())
    }

    fn check_conversion(
        &self,
        source: &RedbToConvert,
        so_far: &mut StepsSoFar,
    ) -> Result<(), MigrationError> {
        let mut files = ConversionFiles::new(self.dir, &source.path, source.target);
        files.to_retire.extend(so_far.log_path.clone());
        let info = RunInfo::now(&self.options.program);
        files.extra_bytes = so_far.log_bytes;
        if self.caller != PlanCaller::DryRunWhileRunning {
            let request = files.request(self.options, &info);
            convert_dry_at(&request, source.commit, self.control)?;
            so_far.low_space = checks::warning_of_reserve(request.source, request.planned_writes());
            return Ok(());
        }
        if source.target == FileKind::Redb {
            // When a live migration is given up, the writes that it has served are applied to redb. They
            // count twice, because redb rounds a row up to a power of two.
            let changes = names::with_companions(&self.dir.changes_path());
            files.extra_bytes += 2 * allocated_bytes(changes);
        }
        let request = files.request(self.options, &info);
        let mut source = Source::peek(request.source, FileRole::StateMachine)?;
        let (space, mut problems) = checks::check(&source, request.planned_writes())?;
        if space == FreeSpace::Tight {
            problems.extend(checks::check_rows(&mut source, request.planned_writes())?);
        }
        fail_on_problems(problems)?;
        so_far.low_space = checks::warning_of_reserve(request.source, request.planned_writes());
        Ok(())
    }

    /// Verifies the redb files that the node would open in place. Corruption in a file that was not
    /// closed cleanly is an error, because redb verifies such a file in full when it opens it. In any
    /// other file it is a warning, because the node meets the corruption only when it reads that page.
    fn check_redb_files(&self, files: &[OwnRedbFile], plan: &mut StartPlan) {
        if self.caller == PlanCaller::DryRunWhileRunning {
            return;
        }
        for file in files {
            let checked = Source::peek(&file.path, file.role)
                .and_then(|mut source| source.check_integrity(file.role));
            match checked {
                Ok(()) => {}
                Err(error) if file.closed_cleanly => {
                    plan.warnings
                        .push(StartWarning::FailsWhileServing(error.into()));
                }
                Err(error) => plan.refuse(error.into(), self.caller),
            }
        }
    }
}

/// Drops from `error` the problems that the start would solve by removing the `leftovers`: files in the
/// way, and a lack of space. `None` if no problem remains.
fn after_removal(error: MigrationError, leftovers: &[PathBuf]) -> Option<MigrationError> {
    let MigrationError::Preflight(Problems(mut problems)) = error else {
        return Some(error);
    };
    let freed = allocated_bytes(leftovers);
    problems.retain_mut(|problem| match problem {
        Problem::InTheWay(path) => !leftovers.contains(path),
        Problem::Space { needed, found, .. } => {
            *needed = needed.saturating_sub(freed);
            needed > found
        }
        _ => true,
    });
    fail_on_problems(problems).err()
}

/// The bytes that `files` take on disk. Missing files count as 0.
fn allocated_bytes(files: impl IntoIterator<Item = impl AsRef<Path>>) -> u64 {
    let found = files
        .into_iter()
        .filter_map(|it| durable::metadata(it.as_ref()).ok());
    found.map(|it| backup::allocated_bytes(&it)).sum()
}
