//! The steps of a migration in the order of the live mode: the node serves between [`begin`] and
//! the end of [`convert_at`].
//!
//! Meanwhile the node's data is the source, which never changes, and the Raft log after the source's
//! last entry. So a kill leaves a state machine, old or new, and a log that is ahead of it, and the
//! next start needs no special case, whatever its mode.
//!
//! But the state machine alone then lacks confirmed writes. A marker file tells that to the programs
//! that would use it without its log. No decision about the migration depends on the marker.

use std::path::Path;

use super::detect::messages::as_migration_error;
use super::detect::plan::{RedbToConvert, StartStep};
use super::executor::Executor;
pub(crate) use super::executor::LiveSource;
pub use super::executor::StorageToOpen;
use super::progress::Control;
use super::{MigrationError, MigrationOptions, Prepared, detect};
use crate::config::values::MigrationMode;
use crate::fs::durable::{self, DurableError};
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::redb::check::CommitChoice;
use crate::rows::read_error::SourceError;

/// Like [`prepare_keeping`](super::prepare_keeping). But if redb is to be migrated to SQLite, it
/// only opens the source, and takes over the end of a legacy Raft log.
///
/// # Errors
/// As [`prepare`](super::prepare).
pub fn begin(
    locked: &LockedDir,
    options: &MigrationOptions,
    log_keep: u64,
    control: &Control<'_>,
) -> Result<StorageToOpen, MigrationError> {
    let plan = super::plan_without_node(locked.dir(), options, MigrationMode::Live, control)?;
    let mut executor = Executor::new(locked.dir(), options, control);
    executor.log_keep = log_keep;
    executor.execute(plan.before_serving())?;
    Ok(executor.into_storage_to_open())
}

/// Does all steps that [`begin`] has left out, for the `commit` of the source that is served. The copy
/// has what the source has, and no later write.
///
/// # Errors
/// As [`prepare`](super::prepare).
pub fn convert_at(
    locked: &LockedDir,
    options: &MigrationOptions,
    commit: CommitChoice,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let steps = RedbToConvert::served(locked.dir(), commit).while_serving();
    execute_while_serving(locked.dir(), options, &steps, control)
}

/// Like [`convert_at`], after a failure: looks at the directory anew, and tidies it, as a start would.
pub(crate) fn convert_again(
    locked: &LockedDir,
    options: &MigrationOptions,
    commit: CommitChoice,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let dir = locked.dir();
    let steps = detect::plan_retry(dir, commit).map_err(|error| as_migration_error(error, dir))?;
    execute_while_serving(dir, options, &steps, control)
}

fn execute_while_serving(
    dir: &DataDir,
    options: &MigrationOptions,
    steps: &[StartStep],
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let mut executor = Executor::new(dir, options, control);
    executor.is_serving = true;
    executor.execute(steps)?;
    Ok(Prepared {
        migrated_now: true,
        ..executor.into_prepared()
    })
}

/// Makes or removes the marker, durably.
pub(crate) fn mark_unfinished(dir: &DataDir, is_unfinished: bool) -> Result<(), DurableError> {
    let marker = dir.live_migration_unfinished();
    match (is_unfinished, durable::exists(&marker)) {
        (true, false) => drop(durable::create_new(&marker)?),
        (false, true) => drop(durable::remove(&marker)?),
        _ => return Ok(()),
    }
    durable::fsync_parent(&marker)
}

/// Fails if `path` is the state machine of a directory with the marker.
pub(crate) fn require_finished(path: &Path) -> Result<(), SourceError> {
    let dir = DataDir::new(durable::parent(path));
    let path = path.to_owned();
    let marker = dir.live_migration_unfinished();
    let own = [dir.redb(), dir.sqlite()];
    let is_own = own.iter().any(|own| own.file_name() == path.file_name());
    if is_own && durable::exists(&path) && durable::exists(&marker) {
        return Err(SourceError::BehindItsLog { path, marker });
    }
    Ok(())
}
