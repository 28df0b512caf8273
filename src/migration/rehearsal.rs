//! Runs the checks that a start makes on its way, before the start: checksums, disk space and
//! permissions. It writes nothing.

use std::path::Path;

use super::convert::preflight::{self, FreeSpace, Problem, Problems};
use super::convert::{Conversion, fail_on_problems, survey};
use super::decide::plan::Decision;
use super::legacy::take_over_raft_log::{self, APPLIED_TAIL_BYTES};
use super::progress::Control;
use super::start_plan::StartPlan;
use super::{MigrationError, MigrationOptions, MigrationRun, backup, examine_log};
use crate::config::settings::MigrationMode;
use crate::format::Kind;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::statefile::reader::{FileRole, Source};

/// The start that is rehearsed.
pub(crate) struct Rehearsal<'a> {
    pub(crate) plan: &'a StartPlan,
    pub(crate) dir: &'a DataDir,
    pub(crate) options: &'a MigrationOptions,
    pub(crate) mode: MigrationMode,
    pub(crate) log_keep: u64,
    pub(crate) control: &'a Control<'a>,
}

/// What a rehearsal has found.
#[derive(Default)]
pub(crate) struct Rehearsed {
    /// Why the log cannot be taken over.
    pub(crate) log: Option<MigrationError>,
    /// Why the state machine cannot be converted.
    pub(crate) conversion: Option<MigrationError>,
}

impl Rehearsal<'_> {
    /// Whether the node would serve while it converts the state machine.
    pub(crate) fn is_live(&self) -> bool {
        self.mode == MigrationMode::Live && self.plan.decision == Decision::Migrate
    }

    /// Reads all that the start would read. No other process may have the files open.
    pub(crate) fn in_full(&self) -> Rehearsed {
        let keep = match self.is_live() {
            true => self.log_keep.min(APPLIED_TAIL_BYTES),
            false => self.log_keep,
        };
        let (backup, control) = (self.options.backup, self.control);
        let examine =
            |log: &Path, state: &_| take_over_raft_log::examine(log, backup, keep, state, control);
        let (log, mut refused) = match examine_log(self.plan, control, examine) {
            Ok(log) => (log, None),
            Err(error) => (None, Some(error)),
        };
        let extra_bytes = log.as_ref().map_or(0, |log| log.needed_bytes());
        let surveyed = self.convert(extra_bytes, |request| survey(request, control).map(drop));
        // An offline conversion has checked both files together.
        if let Some(log) = log.filter(|_| surveyed.is_none() || self.is_live()) {
            refused = log.require_replaceable().err();
        }
        Rehearsed {
            log: refused.and_then(|error| self.after_leftovers(error)),
            conversion: self.failure_of(surveyed),
        }
    }

    /// Checks only permissions and disk space, which is possible beside a running node.
    pub(crate) fn beside_a_node(&self) -> Rehearsed {
        // Giving up a live migration applies its writes to redb, which rounds a row up to a power of two.
        let changes = names::with_companions(&self.dir.changes_path());
        let new_bytes = match self.plan.decision {
            Decision::UpgradeRedb => 2 * allocated_bytes(changes),
            _ => 0,
        };
        let surveyed = self.convert(new_bytes, |request| {
            let mut source = Source::peek(request.source, FileRole::StateMachine)?;
            let (space, mut problems) = preflight::check(&source, request.planned_writes())?;
            if space == FreeSpace::Tight {
                problems.extend(preflight::check_rows(
                    &mut source,
                    request.planned_writes(),
                )?);
            }
            fail_on_problems(problems)
        });
        Rehearsed {
            log: None,
            conversion: self.failure_of(surveyed),
        }
    }

    /// Hands the conversion to `check`; `None` if the start converts nothing.
    fn convert<T>(&self, extra_bytes: u64, check: impl FnOnce(&Conversion<'_>) -> T) -> Option<T> {
        let (target, kind) = match self.plan.decision {
            Decision::Migrate => (self.dir.sqlite(), Kind::Sqlite),
            Decision::UpgradeRedb => (self.dir.redb(), Kind::Redb),
            _ => return None,
        };
        let source = self.plan.state.as_deref()?;
        let mut retired = vec![source.to_owned()];
        retired.extend(self.plan.takes_over_log().then(|| self.plan.log.clone()));
        let run = MigrationRun::new(self.options, self.control);
        Some(check(&run.request(
            source,
            &target,
            kind,
            extra_bytes,
            &retired,
        )))
    }

    fn failure_of(&self, surveyed: Option<Result<(), MigrationError>>) -> Option<MigrationError> {
        self.after_leftovers(surveyed?.err()?)
    }

    /// What remains of `error` once the start has removed the leftovers.
    fn after_leftovers(&self, error: MigrationError) -> Option<MigrationError> {
        let MigrationError::Preflight(Problems(mut problems)) = error else {
            return Some(error);
        };
        let leftovers = &self.plan.inventory.leftovers;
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
}

/// Of those `files` that exist.
fn allocated_bytes(files: impl IntoIterator<Item = impl AsRef<Path>>) -> u64 {
    let found = files
        .into_iter()
        .filter_map(|it| durable::metadata(it.as_ref()).ok());
    found.map(|it| backup::allocated_bytes(&it)).sum()
}
