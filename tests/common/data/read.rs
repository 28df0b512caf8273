//! Reading what a conversion made without any code of ours: the `sqlite3`
//! shell, redb itself, ring's SHA-256.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition};
use ring::digest::{Context, Digest, SHA256, digest};

/// Rows or metadata by key.
pub type Table = BTreeMap<Vec<u8>, Vec<u8>>;

/// SHA-256 of a file, in hexadecimal.
pub fn sha256(path: &Path) -> String {
    hex(digest(&SHA256, &std::fs::read(path).unwrap()))
}

/// The manifests' digest of rows: see `fixtures/golden/README.md`.
pub fn rows_sha256(rows: &Table) -> String {
    let mut sum = Context::new(&SHA256);
    for part in rows.iter().flat_map(|(key, value)| [key, value]) {
        sum.update(&(part.len() as u64).to_le_bytes());
        sum.update(part);
    }
    hex(sum.finish())
}

fn hex(digest: Digest) -> String {
    let bytes = digest.as_ref().iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// What the `sqlite3` shell answers, by row and column. Where there is no
/// shell the library answers, unless all tests are required.
pub fn query(database: &Path, sql: &str) -> Vec<Vec<String>> {
    let mut shell = Command::new("sqlite3");
    shell.args(["-batch", "-list", "-noheader", "-separator", "|"]);
    // Ignore the user's ~/.sqliterc.
    shell.env("HOME", "/nonexistent").arg(database).arg(sql);
    match shell.output() {
        Ok(output) => {
            let message = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && message.is_empty(), "{message}");
            let text = String::from_utf8(output.stdout).unwrap();
            let columns = |line: &str| line.split('|').map(str::to_owned).collect();
            text.lines().map(columns).collect()
        }
        Err(error) => {
            assert!(!crate::all_tests_required(), "sqlite3: {error}");
            query_by_library(database, sql)
        }
    }
}

fn query_by_library(database: &Path, sql: &str) -> Vec<Vec<String>> {
    use rusqlite::types::Value;
    let connection = rusqlite::Connection::open(database).unwrap();
    let mut select = connection.prepare(sql).unwrap();
    let columns = select.column_count();
    let rows = select.query_map([], |row| {
        (0..columns)
            .map(|n| {
                Ok(match row.get::<_, Value>(n)? {
                    Value::Text(text) => text,
                    Value::Integer(number) => number.to_string(),
                    other => panic!("a test asks for {other:?}"),
                })
            })
            .collect()
    });
    rows.unwrap().map(Result::unwrap).collect()
}

/// The record that a copy gets in addition to the metadata of its source.
pub const CHECKSUM: &str = "aspen_checksum";

/// A table of two columns, byte for byte whatever is in it, without [`CHECKSUM`].
pub fn sqlite_table(database: &Path, table: &str) -> Table {
    let sql = format!("SELECT hex(key), hex(value) FROM {table} WHERE key != '{CHECKSUM}'");
    let rows = query(database, &sql);
    let count = rows.len();
    let table: Table = rows
        .iter()
        .map(|row| (unhex(&row[0]), unhex(&row[1])))
        .collect();
    assert_eq!(table.len(), count, "a key is there twice");
    table
}

/// Upper-case digits only; tens of megabytes, so without a call for each byte.
fn unhex(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len() / 2);
    for pair in text.as_bytes().as_chunks::<2>().0 {
        // '0' is 0x30, 'A' is 0x41.
        let high = (pair[0] & 15) + 9 * (pair[0] >> 6);
        let low = (pair[1] & 15) + 9 * (pair[1] >> 6);
        bytes.push(high << 4 | low);
    }
    bytes
}

/// Rows and metadata of a redb file of the current format, without [`CHECKSUM`]. Opening it marks it
/// in use.
pub fn redb_tables(path: &Path) -> (Table, Table) {
    let database = redb::Database::open(path).unwrap();
    let read = database.begin_read().unwrap();
    let rows = TableDefinition::<&str, &str>::new("sm_kv");
    let rows = read.open_table(rows).unwrap();
    let rows = rows.iter().unwrap().map(|row| {
        let (key, value) = row.unwrap();
        (key.value().into(), value.value().into())
    });
    let meta = TableDefinition::<&str, &[u8]>::new("sm_meta");
    let meta = read.open_table(meta).unwrap();
    let meta = meta.iter().unwrap().map(|row| {
        let (key, value) = row.unwrap();
        (key.value().into(), value.value().to_vec())
    });
    let meta = meta.filter(|(key, _): &(Vec<u8>, _)| key != CHECKSUM.as_bytes());
    (rows.collect(), meta.collect())
}

/// Entries, by their big-endian index, and metadata of a Raft log of the
/// current format. Opening it marks it in use.
pub fn log_tables(path: &Path) -> (Table, Table) {
    let database = redb::Database::open(path).unwrap();
    let read = database.begin_read().unwrap();
    let entries = TableDefinition::<u64, &[u8]>::new("raft_log");
    let entries = read.open_table(entries).unwrap();
    let entries = entries.iter().unwrap().map(|row| {
        let (index, entry) = row.unwrap();
        (index.value().to_be_bytes().into(), entry.value().to_vec())
    });
    let meta = TableDefinition::<&str, &[u8]>::new("raft_meta");
    let meta = read.open_table(meta).unwrap();
    let meta = meta.iter().unwrap().map(|row| {
        let (name, record) = row.unwrap();
        (name.value().into(), record.value().to_vec())
    });
    (entries.collect(), meta.collect())
}

/// The same of the format that a legacy node left, by its own redb.
pub fn legacy_log_tables(path: &Path) -> (Table, Table) {
    let database = redb2::Database::open(path).unwrap();
    let read = database.begin_read().unwrap();
    let entries = redb2::TableDefinition::<u64, &[u8]>::new("raft_log");
    let entries = read.open_table(entries).unwrap();
    let entries = redb2::ReadableTable::iter(&entries).unwrap().map(|row| {
        let (index, entry) = row.unwrap();
        (index.value().to_be_bytes().into(), entry.value().to_vec())
    });
    let meta = redb2::TableDefinition::<&str, &[u8]>::new("raft_meta");
    let meta = read.open_table(meta).unwrap();
    let meta = redb2::ReadableTable::iter(&meta).unwrap().map(|row| {
        let (name, record) = row.unwrap();
        (name.value().into(), record.value().to_vec())
    });
    (entries.collect(), meta.collect())
}

/// Rows and metadata of a state machine, as a legacy node's own redb reads them.
pub fn legacy_tables(path: &Path) -> (Table, Table) {
    let database = redb2::Database::open(path).unwrap();
    let read = database.begin_read().unwrap();
    let rows = redb2::TableDefinition::<&str, &str>::new("sm_kv");
    let rows = read.open_table(rows).unwrap();
    let rows = redb2::ReadableTable::iter(&rows).unwrap().map(|row| {
        let (key, value) = row.unwrap();
        (key.value().into(), value.value().into())
    });
    let meta = redb2::TableDefinition::<&str, &[u8]>::new("sm_meta");
    let meta = read.open_table(meta).unwrap();
    let meta = redb2::ReadableTable::iter(&meta).unwrap().map(|row| {
        let (name, record) = row.unwrap();
        (name.value().into(), record.value().to_vec())
    });
    (rows.collect(), meta.collect())
}
