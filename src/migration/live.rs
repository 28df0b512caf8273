//! The steps of a migration in the order of the live mode: the node serves between [`begin`] and
//! the end of [`convert`].
//!
//! Meanwhile the node's data is the source, which never changes, and the Raft log after the source's
//! last entry. So a kill leaves a state machine, old or new, and a log that is ahead of it, and the
//! next start needs no special case, whatever its mode.
//!
//! But the state machine alone then lacks confirmed writes. A marker file tells that to the programs
//! that would use it without its log. No decision about the migration depends on the marker.

use std::path::Path;

use super::convert::redb_open_progress;
use super::decide::plan::Decision;
use super::hard_links::break_hard_link;
use super::legacy::take_over_raft_log;
use super::progress::{Control, MigrationEvent};
use super::{MigrationError, MigrationOptions, MigrationRun, Prepared};
use crate::fs::durable::{self, DurableError};
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::statefile::reader::{CheckedPairs, FileRole, Source, SourceError};

/// Bytes of applied entries that are taken over from a legacy log, for members that stopped a
/// little earlier. Clients wait while they are copied.
pub(super) const APPLIED_TAIL_BYTES: u64 = 1 << 20;

/// What a start may open.
#[derive(Debug)]
pub enum Begun {
    /// Storage that needs no migration, or no more.
    Prepared(Box<Prepared>),
    /// A source that is to be served while it is migrated.
    Live(Box<LiveSource>),
}

/// A locked source whose every read is checked.
#[derive(Debug)]
pub struct LiveSource {
    pub(crate) source: Source,
    pub(crate) pairs: CheckedPairs,
}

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
) -> Result<Begun, MigrationError> {
    let dir = locked.dir();
    let plan = super::plan_and_tidy(dir, options, control)?;
    if plan.decision != Decision::Migrate {
        let prepared = super::carry_out(&plan, dir, options, log_keep, control)?;
        return Ok(Begun::Prepared(prepared.into()));
    }
    let (redb, log) = (dir.redb(), dir.raft_log());
    let source = redb_open_progress::open_page_by_page(&redb, FileRole::StateMachine, control);
    let source = source.map_err(|error| MigrationError::from(error).normalize(&redb, 0))?;
    let (pairs, applied) = (CheckedPairs::of(&source)?, source.metadata()?.last_applied);
    durable::watch(&redb)?;
    // An operator may have copied it here a moment ago, and confirmed writes will build on it.
    durable::fsync(source.file(), &redb)?;
    let keep = log_keep.min(APPLIED_TAIL_BYTES);
    let examine =
        |log: &Path| take_over_raft_log::examine_end(log, options.backup, keep, applied, control);
    if let Some(log) = super::examine_log(&plan, control, examine)? {
        log.require_replaceable()?;
        MigrationRun::new(options, control).take_over(log)?;
    }
    break_hard_link(&log, control)?;
    Ok(Begun::Live(LiveSource { source, pairs }.into()))
}

/// Does all steps that [`begin`] has left out. The copy has what the source has, and no later write.
///
/// # Errors
/// As [`prepare`](super::prepare). It may be called again then.
pub fn convert(
    locked: &LockedDir,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let decided = MigrationEvent::Decided(&Decision::Migrate);
    control.observer.event(&decided);
    let (dir, sqlite) = (locked.dir(), locked.dir().sqlite());
    durable::hold_point("convert", &dir.redb());
    let record = MigrationRun::new(options, control).migrate(&dir.redb(), &sqlite, None)?;
    Ok(Prepared {
        record: Some(super::finish::finish(
            dir, &sqlite, record, options, control,
        )),
        storage: super::StorageLocation::Sqlite(sqlite),
        migrated_now: true,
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
    let (path, marker) = (path.to_owned(), dir.live_migration_unfinished());
    let own = [dir.redb(), dir.sqlite()];
    let is_own = own.iter().any(|own| own.file_name() == path.file_name());
    match is_own && durable::exists(&path) && durable::exists(&marker) {
        true => Err(SourceError::BehindItsLog { path, marker }),
        false => Ok(()),
    }
}
