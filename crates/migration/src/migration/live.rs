//! The live mode of a migration, in which the node serves while its state machine is copied. The node
//! starts to serve after [`begin`], and [`convert_at`] then runs the remaining steps.
//!
//! During the migration, the node's data consists of the source, which never changes, and the Raft log
//! after the source's last applied entry. So a kill leaves a state machine, old or new, and a log that is
//! ahead of it. The next start needs no special case for that, whatever its mode.
//!
//! But the state machine alone then lacks acknowledged writes. A marker file tells that to the programs
//! that would use the state machine without its log, and makes a start refuse if that log is gone. The
//! marker plays no part in choosing the steps of a migration.
//!
//! The marker cannot reveal every mistake. It does not protect a source that is restored or converted from
//! another directory or through a pipe, or an older copy of this release's Raft log that is put back.
//!
//! The Raft log's file does not shrink after the switch. If this release wrote the source, the start also
//! copies its TTLs and records of idempotent writes before the node serves.

use std::path::Path;

use super::detect::messages::as_migration_error;
use super::detect::plan::{RedbToConvert, StartStep};
use super::executor::Executor;
pub use super::executor::LiveSource;
pub use super::executor::StorageToOpen;
use super::progress::Control;
use super::{MigrationError, MigrationOptions, Prepared, detect};
use crate::redb::check::CommitChoice;
use crate::rows::read_error::SourceError;
use aspen_base::config::values::MigrationMode;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;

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

/// Runs the steps that [`begin`] has left out, on the `commit` of the source that the node serves from.
/// The copy has the source's data, and none of the writes that the node has served since.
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

/// Like [`convert_at`], after a failed attempt. Inspects the directory again and removes the leftovers,
/// as a start would.
pub fn convert_again(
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

/// Durably makes or removes the marker of an unfinished live migration.
pub fn mark_unfinished(dir: &DataDir, is_unfinished: bool) -> Result<(), DurableError> {
    let marker = dir.live_migration_unfinished();
    match (is_unfinished, durable::exists(&marker)) {
        (true, false) => drop(durable::create_new(&marker)?),
        (false, true) => drop(durable::remove(&marker)?),
        _ => return Ok(()),
    }
    durable::fsync_parent(&marker)
}

/// Fails if `path` is the state machine of a data directory whose live migration is unfinished. Such a
/// file lacks the writes that are only in the Raft log.
pub fn require_finished(path: &Path) -> Result<(), SourceError> {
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
