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
use super::history::Record;
use super::legacy::take_over_raft_log::{self, APPLIED_TAIL_BYTES};
use super::progress::{Control, MigrationEvent};
use super::{MigrationError, MigrationOptions, MigrationRun, Prepared};
use crate::fs::durable::{self, DurableError};
use crate::fs::lock::LockedDir;
use crate::fs::names::{self, DataDir};
use crate::fs::shell_quote;
use crate::statefile::reader::{CheckedPairs, FileRole, Source, SourceError, identify};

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
    let plan = super::plan_and_tidy(dir, &[], options, control)?;
    if plan.decision != Decision::Migrate {
        let prepared = super::carry_out(&plan, dir, options, log_keep, control)?;
        return Ok(Begun::Prepared(prepared.into()));
    }
    let (redb, log) = (dir.redb(), dir.raft_log());
    let source = redb_open_progress::open_page_by_page(&redb, FileRole::StateMachine, control);
    let source = source.map_err(|error| MigrationError::from(error).normalize(&redb, 0))?;
    let (pairs, state) = (CheckedPairs::of(&source)?, source.metadata()?);
    durable::watch(&redb)?;
    // An operator may have copied it here a moment ago, and confirmed writes will build on it.
    durable::fsync(source.file(), &redb)?;
    let keep = log_keep.min(APPLIED_TAIL_BYTES);
    let examine = |log: &Path, _: &_| {
        take_over_raft_log::examine_end(log, options.backup, keep, &state, control)
    };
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
    let mut run = MigrationRun::new(options, control);
    // The catch-up may add as much to the copy as the changes take.
    run.extra_bytes = durable::metadata(&dir.changes_path()).map_or(0, |changes| changes.len());
    let record = run.migrate(&dir.redb(), &sqlite, None)?;
    Ok(finish(dir, record, options, control))
}

/// Like [`convert`], after a failure: looks at the directory anew, and tidies it, as a start would.
pub(crate) fn convert_again(
    locked: &LockedDir,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Result<Prepared, MigrationError> {
    let dir = locked.dir();
    let in_use = names::with_companions(&dir.changes_path());
    let plan = super::plan_and_tidy(dir, &in_use, options, control)?;
    match (plan.decision, plan.inventory.record()) {
        (Decision::FinishRetiring, Some(record)) => {
            let record = super::finish::retire_source(dir, record.clone(), control)?;
            Ok(finish(dir, record, options, control))
        }
        _ => convert(locked, options, control),
    }
}

fn finish(
    dir: &DataDir,
    record: Record,
    options: &MigrationOptions,
    control: &Control<'_>,
) -> Prepared {
    let sqlite = dir.sqlite();
    Prepared {
        record: Some(super::finish::finish(
            dir, &sqlite, record, options, control,
        )),
        storage: super::StorageLocation::Sqlite(sqlite),
        migrated_now: true,
    }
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

/// Why a start must not go on with the Raft log in `dir`, if that cannot be the one with the writes
/// of an unfinished migration. A legacy log is taken over before the marker is made.
pub(crate) fn why_log_is_lost(dir: &DataDir) -> Option<String> {
    let (log, marker) = (dir.raft_log(), dir.live_migration_unfinished());
    if !durable::exists(&log) {
        let why = require_finished(&dir.redb())
            .and(require_finished(&dir.sqlite()))
            .err()?;
        return Some(format!("{} is missing, and {why}", log.display()));
    }
    if !durable::exists(&marker) || !identify(&log).ok()?.1.is_legacy() {
        return None;
    }
    let mut give_up = shell_quote::remove(&[names::raft_log_wal(&log), marker]);
    if durable::exists(&dir.redb()) && durable::exists(&dir.sqlite()) {
        give_up = format!("{} && {give_up}", super::refusal::set_aside(&dir.sqlite()));
    }
    Some(format!(
        "{} is a legacy file again, but a live migration is unfinished: the writes since it began \
         are only in the Raft log that this file has replaced. Nothing was changed. Put that log \
         back (the migration's backup of the log lacks them), and start again; or, in a cluster \
         that still runs, replace this member. Only to give these writes up: {give_up}",
        log.display()
    ))
}
