//! Writes the table `aspen_migrations`, in which a database records the migration that made it.

use rusqlite::{Connection, ffi};
use serde::Serialize;

/// Writes the `record` into the finished copy, before the copy is published. The record must reach
/// the database file itself, even if another program has that file open: the write-ahead log is not
/// renamed with the copy.
pub(crate) fn insert(
    connection: &Connection,
    id: &str,
    completed_at: &str,
    source_fingerprint: &str,
    record: &impl Serialize,
) -> rusqlite::Result<()> {
    connection.execute(
        "INSERT INTO aspen_migrations VALUES (?1, ?2, ?3, ?4)",
        (id, completed_at, source_fingerprint, json(record)?),
    )?;
    let is_blocked =
        connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))?;
    if is_blocked {
        return Err(rusqlite::Error::SqliteFailure(
            ffi::Error::new(ffi::SQLITE_BUSY),
            Some("another program has it open; stop that program, then try again".to_owned()),
        ));
    }
    Ok(())
}

/// Replaces the record `id` in a database that is in use already.
pub(crate) fn update(
    connection: &Connection,
    id: &str,
    record: &impl Serialize,
) -> rusqlite::Result<()> {
    let update = "UPDATE aspen_migrations SET record = ?2 WHERE id = ?1";
    connection.execute(update, (id, json(record)?)).map(drop)
}

fn json(record: &impl Serialize) -> rusqlite::Result<String> {
    serde_json::to_string(record)
        .map_err(|error| rusqlite::Error::ToSqlConversionFailure(Box::new(error)))
}
