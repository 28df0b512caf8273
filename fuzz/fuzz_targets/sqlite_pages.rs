//! Whatever is changed in a SQLite state machine and its write-ahead log, a salvage ends, and saves no key
//! twice. Each four bytes of the input are a position and the byte to put there.
#![no_main]

use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

/// Small pages, so that a small file has branches, overflow pages and free pages.
const CONTENT: &str = "
    PRAGMA page_size = 512;
    CREATE TABLE state_machine_kv(key TEXT PRIMARY KEY, value TEXT NOT NULL);
    CREATE TABLE state_machine_meta(key TEXT PRIMARY KEY, value BLOB NOT NULL);
    CREATE TABLE aspen_expiry(key TEXT PRIMARY KEY, log_index INTEGER, ttl INTEGER) WITHOUT ROWID;
    CREATE TABLE aspen_idempotency(log_index INTEGER PRIMARY KEY, key TEXT UNIQUE, record BLOB);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 90)
    INSERT INTO state_machine_kv
    SELECT printf('%.*c%d', iif(i % 30, 9, 700), 'k', i), printf('%.*c', iif(i % 20, 20, 1500), 'v') FROM n;
    DELETE FROM state_machine_kv WHERE rowid BETWEEN 15 AND 35;
    INSERT INTO state_machine_meta VALUES ('last_applied_log', x'00');
    INSERT INTO aspen_expiry VALUES ('kkkkkkkkk1', 1, 60);
    INSERT INTO aspen_idempotency VALUES (1, 'once', x'00');
    PRAGMA journal_mode = WAL;
    UPDATE state_machine_kv SET value = 'later' WHERE rowid = 50;";

/// The database and its write-ahead log.
static FILES: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
    let dir = tempfile::tempdir().expect("a directory");
    let connection = rusqlite::Connection::open(dir.path().join("db")).expect("a database");
    connection.execute_batch(CONTENT).expect("valid SQL");
    ["db", "db-wal"].map(|name| std::fs::read(dir.path().join(name)).expect("the file"))
});

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(bytes).expect("disk space");
    file
}

fuzz_target!(|changes: &[u8]| {
    let mut bytes = FILES.concat();
    for [a, b, c, byte] in changes.as_chunks().0 {
        let at = u32::from_le_bytes([*a, *b, *c, 0]) as usize % bytes.len();
        bytes[at] = *byte;
    }
    let (database, wal) = bytes.split_at(FILES[0].len());
    aspen::statefile::fuzz_salvage(&file_with(database), &file_with(wal));
});
