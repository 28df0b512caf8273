//! Files that a legacy node has left under other names than Aspen's: SQLite in `state-machine.redb`,
//! and the Raft log in `raft-log.db`.
//!
//! Each rename is atomic, and leaves a directory from which the next start comes to the same choice.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::stored_log::StoredLog;
use crate::format::Kind;
use crate::format::sqlite::{self, Access, OpenError};
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::migration::MigrationError;
use crate::migration::hard_links::break_database_hard_links;
use crate::migration::progress::{Control, MigrationEvent};
use crate::statefile::reader::{FileRole, Source, SourceError, identify};

/// Whether `path` is a SQLite database, whatever its name.
pub(crate) fn is_sqlite(path: &Path) -> bool {
    identify(path).is_ok_and(|(_, identity)| identity.kind == Kind::Sqlite)
}

/// The Raft log that belongs to the state machine `state`; the usual name if there is none. A log of
/// Aspen's own is never passed over.
pub(crate) fn log_of(dir: &DataDir, state: &Path) -> PathBuf {
    let (usual, other) = (dir.raft_log(), dir.legacy_sqlite_log());
    let is_own = || identify(&usual).is_ok_and(|(_, identity)| !identity.is_legacy());
    if !durable::exists(&other) || is_own() {
        return usual;
    }
    let state = Source::peek(state, FileRole::StateMachine).ok();
    let metadata = state.as_ref().and_then(|state| state.metadata().ok());
    let applied = metadata.and_then(|metadata| metadata.last_applied);
    // Two histories can have the same positions. So the log of the backend that wrote the state
    // machine comes first. A database with a record was written by a migration from redb.
    let is_of_legacy_sqlite = state.is_some_and(|state| {
        state.identity().kind == Kind::Sqlite && matches!(state.newest_record(), Ok(None))
    });
    let mut logs = vec![usual.clone(), other];
    if is_of_legacy_sqlite {
        logs.reverse();
    }
    // The lower, the better. A log that cannot be read or does not fit is refused later, by name.
    let rank = |path: &PathBuf| match StoredLog::peek(path) {
        Ok(log) => match (log.is_unused(), log.continues(applied)) {
            (false, true) => Some(0),
            (false, false) => Some(1),
            (true, true) => Some(2),
            (true, false) => (*path == usual).then_some(3),
        },
        Err(_) => durable::exists(path).then_some(1),
    };
    let ranked = logs.into_iter().filter_map(|log| Some((rank(&log)?, log)));
    let best = ranked.min_by_key(|(rank, _)| *rank);
    best.map_or_else(|| dir.raft_log(), |(_, log)| log)
}

/// Gives the file `from` the free name `to`, durably.
pub(crate) fn rename(from: &Path, to: &Path, control: &Control<'_>) -> Result<(), MigrationError> {
    if is_sqlite(from) {
        absorb_wal(from, control)?;
    }
    durable::rename_new(from, to)?;
    durable::fsync_parent(to)?;
    control
        .observer
        .event(&MigrationEvent::Renamed { from, to });
    Ok(())
}

/// Makes `database` one file: it could not be renamed atomically together with its write-ahead log.
fn absorb_wal(database: &Path, control: &Control<'_>) -> Result<(), MigrationError> {
    // Fails if another program has it open.
    drop(Source::open(database, Arc::default())?);
    break_database_hard_links(database, control)?;
    let failed = OpenError::sqlite(database);
    let connection = sqlite::open(database, Access::Write)?;
    let checkpoint = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
    checkpoint.map_err(failed)?;
    connection.close().map_err(|(_, error)| failed(error))?;
    let [wal, ..] = names::sqlite_companions(database);
    match durable::exists(&wal) {
        true => Err(SourceError::InUse(database.to_owned()).into()),
        false => Ok(()),
    }
}
