//! The table of the keys that have a TTL. The table is created only with the first such key, because a
//! release without expiry refuses a file that has the table.

use rusqlite::{Connection, OptionalExtension as _, Row};

use super::{has_table, log_index};
use aspen_base::model::expiry::{Expiries, Expiry};

pub const TABLE: &str = aspen_base::model::expiry::TABLE;
pub const SCHEMA: &str = "\
CREATE TABLE IF NOT EXISTS aspen_expiry(
  key TEXT PRIMARY KEY,
  log_index INTEGER NOT NULL,
  ttl INTEGER NOT NULL
) WITHOUT ROWID;";

/// Access to the table within one transaction. A table that does not exist reads as empty, and is created
/// when the first TTL is set.
pub struct ExpiryTable<'a> {
    connection: &'a Connection,
    exists: bool,
}

impl<'a> ExpiryTable<'a> {
    pub fn of(connection: &'a Connection) -> rusqlite::Result<Self> {
        let exists = has_table(connection, TABLE)?;
        Ok(Self { connection, exists })
    }

    pub fn get(&self, key: &str) -> rusqlite::Result<Option<Expiry>> {
        if !self.exists {
            return Ok(None);
        }
        let select = "SELECT log_index, ttl FROM aspen_expiry WHERE key = ?1";
        self.connection
            .prepare_cached(select)?
            .query_row([key], expiry_in)
            .optional()
    }

    pub fn set(&mut self, key: &str, expiry: Option<Expiry>) -> rusqlite::Result<()> {
        let prepare = |sql| self.connection.prepare_cached(sql);
        if let Some((index, ttl)) = expiry {
            if !std::mem::replace(&mut self.exists, true) {
                self.connection.execute_batch(SCHEMA)?;
            }
            prepare("REPLACE INTO aspen_expiry VALUES (?1, ?2, ?3)")?.execute((
                key,
                log_index(index),
                ttl,
            ))?;
        } else if self.exists {
            prepare("DELETE FROM aspen_expiry WHERE key = ?1")?.execute([key])?;
        }
        Ok(())
    }
}

pub fn read_all(connection: &Connection) -> rusqlite::Result<Expiries> {
    if !has_table(connection, TABLE)? {
        return Ok(Expiries::new());
    }
    let mut select = connection.prepare("SELECT log_index, ttl, key FROM aspen_expiry")?;
    select
        .query_map([], |row| Ok((row.get(2)?, expiry_in(row)?)))?
        .collect()
}

pub fn insert_all(connection: &Connection, expiries: &Expiries) -> rusqlite::Result<()> {
    let mut table = ExpiryTable::of(connection)?;
    expiries
        .iter()
        .try_for_each(|(key, expiry)| table.set(key, Some(*expiry)))
}

fn expiry_in(row: &Row<'_>) -> rusqlite::Result<Expiry> {
    Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?))
}
