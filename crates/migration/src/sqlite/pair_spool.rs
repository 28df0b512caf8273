//! A sorted map of pairs that may be larger than memory.
//!
//! The map is a temporary SQLite database. SQLite creates a file for it only once its cache of 2 MB is
//! full. That file is private and has no name, so it is gone however the process ends.

use std::io;
use std::path::Path;

use rusqlite::Connection;

use aspen_base::protocol::api::responses::KeyValue;

pub struct PairSpool(Connection);

impl PairSpool {
    /// Makes an empty spool whose file will be in `dir`, if `dir` is writable. The directory for temporary
    /// files is a setting of SQLite that applies to the whole process.
    #[allow(clippy::disallowed_methods)] // the empty name is no path
    pub fn new(dir: &Path) -> io::Result<Self> {
        let database = Connection::open("").map_err(io::Error::other)?;
        // A spool that fits into the cache needs no directory.
        let _ = database.pragma_update(None, "temp_store_directory", dir.to_string_lossy());
        let created = database.execute_batch(
            "PRAGMA journal_mode = OFF;
             CREATE TABLE pairs (key TEXT PRIMARY KEY, value TEXT, ttl INTEGER);
             BEGIN",
        );
        created.map_err(io::Error::other)?;
        Ok(Self(database))
    }

    pub fn set(&self, key: &str, value: &str, ttl: Option<u32>) -> io::Result<()> {
        self.execute("REPLACE INTO pairs VALUES (?, ?, ?)", (key, value, ttl))
    }

    pub fn remove(&self, key: &str) -> io::Result<()> {
        self.execute("DELETE FROM pairs WHERE key = ?", [key])
    }

    fn execute(&self, sql: &str, parameters: impl rusqlite::Params) -> io::Result<()> {
        let statement = self.0.prepare_cached(sql);
        let done = statement.and_then(|mut statement| statement.execute(parameters));
        done.map(drop).map_err(io::Error::other)
    }

    /// Calls `take` for each pair, in the byte order of the keys. `failed` converts the spool's errors.
    pub fn for_each<E>(
        &self,
        failed: impl Fn(io::Error) -> E,
        mut take: impl FnMut(KeyValue<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let failed = |error| failed(io::Error::other(error));
        let sql = "SELECT key, value, ttl FROM pairs ORDER BY key";
        let mut statement = self.0.prepare(sql).map_err(failed)?;
        let pairs = statement.query_map([], |row| {
            let (key, value, ttl): (String, String, _) = row.try_into()?;
            let key = key.into();
            let value = value.into();
            Ok(KeyValue { key, value, ttl })
        });
        for pair in pairs.map_err(failed)? {
            take(pair.map_err(failed)?)?;
        }
        Ok(())
    }
}
