//! Renames files that a legacy node has left under other names than Aspen's: SQLite in
//! `state-machine.redb`, and the Raft log in `raft-log.db`. Each rename is atomic.

use std::path::Path;
use std::sync::Arc;

use crate::datafile::reader::{Source, identify};
use crate::migration::MigrationError;
use crate::migration::hard_links::break_database_hard_links;
use crate::migration::progress::{Control, MigrationEvent};
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use crate::sqlite::{self, Access, OpenError};
use aspen_base::fs::{durable, names};

/// Gives the file `from` the free name `to`, durably.
pub(in crate::migration) fn rename(
    from: &Path,
    to: &Path,
    control: &Control<'_>,
) -> Result<(), MigrationError> {
    if identify(from).is_ok_and(|(_, identity)| identity.kind == FileKind::Sqlite) {
        absorb_wal(from, control)?;
    }
    durable::rename_new(from, to)?;
    durable::fsync_parent(to)?;
    control
        .observer
        .event(&MigrationEvent::Renamed { from, to });
    Ok(())
}

/// Checkpoints the write-ahead log into `database`, so that only one file is left. Two files could not be
/// renamed atomically.
fn absorb_wal(database: &Path, control: &Control<'_>) -> Result<(), MigrationError> {
    // This fails if another program has the database open.
    drop(Source::open(database, Arc::default())?);
    break_database_hard_links(database, control)?;
    let failed = OpenError::sqlite(database);
    let connection = sqlite::open(database, Access::Write)?;
    let checkpoint = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
    checkpoint.map_err(failed)?;
    connection.close().map_err(|(_, error)| failed(error))?;
    let [wal, ..] = names::sqlite_companions(database);
    if durable::exists(&wal) {
        Err(SourceError::InUse(database.to_owned()).into())
    } else {
        Ok(())
    }
}
