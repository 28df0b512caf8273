//! Whatever is changed in a SQLite state machine and its write-ahead log, a salvage ends, and saves no key
//! twice. The first byte of the input selects the files. Each further four are a position and the byte
//! to put there.
#![no_main]

use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

mod seeds;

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

/// Databases and their write-ahead logs: the one above, and one whose pages have checksums.
static FILES: LazyLock<[[Vec<u8>; 2]; 2]> = LazyLock::new(|| {
    let dir = tempfile::tempdir().expect("a directory");
    let connection = rusqlite::Connection::open(dir.path().join("db")).expect("a database");
    connection.execute_batch(CONTENT).expect("valid SQL");
    let made = ["db", "db-wal"].map(|name| std::fs::read(dir.path().join(name)).expect("the file"));
    let released = seeds::unpacked("release-0.9.0/alone-sqlite-clean", "state-machine.db");
    [made, [released, Vec::new()]]
});

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(bytes).expect("disk space");
    file
}

/// Each database as it is, and with one wrong byte in a header, or at the start of a page's first cell.
fn changed_fields() -> Vec<Vec<u8>> {
    const FILE_HEADER: usize = 100;
    const WAL_HEADERS: usize = 32 + 24;
    let mut inputs = Vec::new();
    for (which, files) in (0..).zip(FILES.iter()) {
        let (bytes, end) = (files.concat(), files[0].len());
        let number = |at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
        let mut fields = Vec::from_iter((16..FILE_HEADER).chain(end..end + WAL_HEADERS));
        for page in (0..end).step_by(number(16)) {
            let (header, cells) = (
                page.max(FILE_HEADER),
                page + number(page.max(FILE_HEADER) + 5),
            );
            fields.extend((header..header + 14).chain(cells..cells + 6));
        }
        inputs.push(vec![which]);
        for at in fields.into_iter().filter(|at| *at < bytes.len()) {
            let [a, b, c, ..] = at.to_le_bytes();
            inputs.extend(seeds::wrong_values(bytes[at]).map(|byte| vec![which, a, b, c, byte]));
        }
    }
    inputs
}

fuzz_target!(init: seeds::write(changed_fields()), |input: &[u8]| {
    let (which, changes) = input.split_first().unwrap_or((&0, &[]));
    let files = &FILES[usize::from(*which) % FILES.len()];
    let mut bytes = files.concat();
    for [a, b, c, byte] in changes.as_chunks().0 {
        let at = u32::from_le_bytes([*a, *b, *c, 0]) as usize % bytes.len();
        bytes[at] = *byte;
    }
    let (database, wal) = bytes.split_at(files[0].len());
    aspen::internal::datafile::fuzz_salvage(&file_with(database), &file_with(wal));
});
