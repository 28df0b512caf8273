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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_record_is_in_the_file_itself_though_another_program_has_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let [copy, alone] = ["copy.db", "alone.db"].map(|name| dir.path().join(name));
        let connection = Connection::open(&copy).unwrap();
        let create =
            "PRAGMA journal_mode = WAL; CREATE TABLE aspen_migrations(id, at, print, record)";
        connection.execute_batch(create).unwrap();
        let count = |connection: &Connection| {
            let count = "SELECT count(*) FROM aspen_migrations";
            connection.query_row(count, [], |row| row.get::<_, i64>(0))
        };
        let other = Connection::open(&copy).unwrap();
        assert_eq!(count(&other).unwrap(), 0);
        insert(&connection, "id", "now", "print", &"record").unwrap();
        connection.close().unwrap();
        // Like the rename, this takes the database without its companions.
        std::fs::copy(&copy, &alone).unwrap();
        assert_eq!(count(&Connection::open(&alone).unwrap()).unwrap(), 1);
    }
}
