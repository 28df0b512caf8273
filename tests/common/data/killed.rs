//! The files that remain when a program is killed while it writes to a SQLite database.

use std::path::{Path, PathBuf};

/// A transaction that does not fit into a small cache, so that half of it is in the file.
pub const HALF: &str = "\
    UPDATE state_machine_kv SET value = 'half'; \
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) \
    INSERT INTO state_machine_kv SELECT 'half ' || i, hex(zeroblob(100)) FROM n;";

/// Leaves `database` as a program does that uses a rollback journal, SQLite's
/// default, and is killed inside a transaction that does [`HALF`].
pub fn killed_in_transaction(database: &Path) {
    let journal = PathBuf::from(format!("{}-journal", database.display()));
    let connection = rusqlite::Connection::open(database).unwrap();
    connection
        .execute_batch("PRAGMA journal_mode = DELETE; PRAGMA cache_size = 2; BEGIN;")
        .unwrap();
    connection.execute_batch(HALF).unwrap();
    // What a kill would leave now; the connection itself cleans up after itself.
    let files = [database, &journal].map(|path| (path, std::fs::read(path).unwrap()));
    drop(connection);
    assert!(!journal.exists());
    for (path, bytes) in files {
        std::fs::write(path, bytes).unwrap();
    }
}
