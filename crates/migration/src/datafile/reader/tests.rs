//! Compares reading in file order with what the backends read in key order.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

pub(super) mod by_redb;
mod torn_commits;

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ::redb as redb4;
use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::redb::header::Header;
use crate::redb::tree;
use crate::rows::merge_sort;
use crate::rows::order_hash::OrderHash;
use crate::rows::read_error::Unsortable;
use crate::sqlite::{SCHEMA, read};
use aspen_base::os::exit::Exit;

/// Writes the rows in their order, as a legacy node would, and removes the first `$removed` of each
/// hundred again.
macro_rules! write_with {
    ($redb:ident, $path:expr, $rows:expr, $removed:expr) => {{
        let database = $redb::Database::create($path).unwrap();
        for rows in $rows.chunks(100) {
            let write = database.begin_write().unwrap();
            {
                let kv = $redb::TableDefinition::<&str, &str>::new(tables::KV);
                let mut kv = write.open_table(kv).unwrap();
                for (key, value) in rows {
                    kv.insert(key.as_str(), value.as_str()).unwrap();
                }
                for (key, _) in rows.iter().take($removed) {
                    kv.remove(key.as_str()).unwrap();
                }
                let meta = $redb::TableDefinition::<&str, &[u8]>::new(tables::META);
                write.open_table(meta).unwrap();
            }
            write.commit().unwrap();
        }
    }};
}

pub(crate) fn scan(source: &Source) -> Result<Vec<(String, String)>, SourceError> {
    let mut rows = Vec::new();
    source.scan(&mut |key, value| {
        rows.push((key.to_owned(), value.to_owned()));
        Ok(())
    })?;
    Ok(rows)
}

pub(super) fn checked(path: &Path, role: FileRole) -> Result<Source, SourceError> {
    let mut source = Source::open(path, Arc::default())?;
    source.check_integrity(role).map(|()| source)
}

/// Opens a source and checks it, as if it were larger than memory.
pub(crate) fn sorted(path: &Path) -> Result<Source, SourceError> {
    let mut source = Source::open(path, Arc::default())?;
    source.sorting = Sorting::Wanted(path.parent().unwrap().to_owned());
    source.check_integrity(FileRole::StateMachine)?;
    Ok(source)
}

impl Source {
    /// Has it hand over `rows`, as if they were what it has sorted.
    pub(crate) fn take_for_sorted(&mut self, rows: &[(&str, &str)]) {
        let mut sorter = merge_sort::Sorter::new(tempfile::tempfile().unwrap());
        let mut order = OrderHash::default();
        for (key, value) in rows {
            sorter.row(key.as_bytes(), value.as_bytes()).unwrap();
            sorter.end_group(0).unwrap();
            order.push(0);
        }
        self.sorting = Sorting::Done(sorter.finish(order.finish()).unwrap());
    }
}

fn is_sorted(source: &Source) -> bool {
    matches!(source.sorting, Sorting::Done(_))
}

fn rows() -> impl Strategy<Value = Vec<(String, String)>> {
    let length = prop_oneof![8 => 0..200_usize, 2 => 200..5_000_usize, 1 => 5_000..60_000_usize];
    let row = ("[a-zé\0]{0,12}", length, any::<char>());
    let row = row.prop_map(|(key, length, c)| (key, c.to_string().repeat(length)));
    prop::collection::vec(row, 1..600)
}

proptest! {
    #![proptest_config(common::seed::cases(24))]
    #[test]
    fn a_source_read_in_the_order_of_the_file_has_the_rows_that_redb_reads(
        rows in rows(),
        removed in 0..60_usize,
        legacy in any::<bool>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.redb");
        if legacy {
write_with!(redb2, &path, rows, removed)
} else {
write_with!(redb4, &path, rows, removed)
}
        let expected = by_redb::pairs(&path).unwrap();
        let source = sorted(&path).unwrap();
        prop_assert!(is_sorted(&source), "{:?}", source.sorting);
        prop_assert_eq!(scan(&source).unwrap(), expected);
    }
}

/// Writes the rows in their order, as a node would, and removes the first `removed` of each hundred
/// again. `path` is what a kill leaves: a part of the rows is in the write-ahead log.
fn write_sqlite(path: &Path, rows: &[(String, String)], removed: usize) {
    let running = path.with_extension("running");
    let node = rusqlite::Connection::open(&running).unwrap();
    node.pragma_update(None, "journal_mode", "WAL").unwrap();
    node.execute_batch(SCHEMA).unwrap();
    for rows in rows.chunks(100) {
        let write = node.unchecked_transaction().unwrap();
        for row in rows {
            let insert = "INSERT OR REPLACE INTO state_machine_kv VALUES(?1, ?2)";
            write.execute(insert, [&row.0, &row.1]).unwrap();
        }
        for (key, _) in rows.iter().take(removed) {
            let delete = "DELETE FROM state_machine_kv WHERE key = ?1";
            write.execute(delete, [key]).unwrap();
        }
        write.commit().unwrap();
    }
    std::fs::copy(&running, path).unwrap();
    let [from, to] = [&running, path].map(read::wal_path);
    std::fs::copy(from, to).unwrap();
}

proptest! {
    #![proptest_config(common::seed::cases(24))]
    #[test]
    fn a_sqlite_source_read_in_the_order_of_its_table_has_the_rows_that_sqlite_reads_in_key_order(
        rows in rows(),
        removed in 0..60_usize,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        write_sqlite(&path, &rows, removed);
        let mut source = Source::open(&path, Arc::default()).unwrap();
        let expected = scan(&source).unwrap();
        source.sorting = Sorting::Wanted(dir.path().to_owned());
        let at_most = source.sorting_bytes();
        source.check_integrity(FileRole::StateMachine).unwrap();
        prop_assert!(is_sorted(&source), "{:?}", source.sorting);
        let held: usize = expected.iter().map(|(key, value)| key.len() + value.len()).sum();
        prop_assert!((held as u64..=at_most).contains(&source.sorting_bytes()));
        prop_assert_eq!(scan(&source).unwrap(), expected);
    }
}

/// A table with the keys `a` and `b` in rows 1 and 2, and the index of another table in place of
/// its own. That has `rows`, each a row id and a key, in this `direction`.
fn with_other_index(path: &Path, direction: &str, rows: &str) {
    let statements = format!(
        "{SCHEMA}
         INSERT INTO state_machine_kv VALUES ('a', 'x'), ('b', 'x');
         CREATE TABLE other(key TEXT PRIMARY KEY {direction});
         INSERT INTO other(rowid, key) VALUES {rows};
         PRAGMA writable_schema = ON;
         CREATE TEMP TABLE roots AS SELECT name, rootpage FROM sqlite_schema
           WHERE type = 'index' AND tbl_name IN ('other', 'state_machine_kv');
         UPDATE sqlite_schema SET rootpage = (SELECT sum(rootpage) FROM roots) - rootpage
           WHERE name IN (SELECT name FROM roots);
         PRAGMA writable_schema = RESET;
         DROP TABLE other;"
    );
    let database = rusqlite::Connection::open(path).unwrap();
    database.execute_batch(&statements).unwrap();
}

#[test]
fn the_check_finds_in_an_index_what_sqlites_complete_check_finds() {
    for (direction, rows, is_intact) in [
        ("ASC", "(1, 'a'), (2, 'b')", true),
        ("DESC", "(1, 'a'), (2, 'b')", false),
        ("ASC", "(2, 'a'), (1, 'b')", false),
        ("ASC", "(1, 'a'), (3, 'b')", false),
        ("ASC", "(1, 'a'), (2, 'c')", false),
        ("ASC", "(1, 'a'), (2, x'62')", false),
        ("ASC", "(1, 'a')", false),
        ("ASC", "(1, 'a'), (2, 'b'), (3, 'c')", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        with_other_index(&path, direction, rows);
        let database = rusqlite::Connection::open(&path).unwrap();
        let verdict =
            database.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
        assert_eq!(verdict.unwrap() == "ok", is_intact, "{direction} {rows}");
        let mut source = Source::open(&path, Arc::default()).unwrap();
        let exit = source
            .check_integrity(FileRole::StateMachine)
            .map_err(|error| error.exit());
        let expected = if is_intact { Ok(()) } else { Err(Exit::Data) };
        assert_eq!(exit, expected, "{direction} {rows}");
        let copied = source.check_before_scan().and_then(|()| scan(&source));
        let exit = copied.map(drop).map_err(|error| error.exit());
        assert_eq!(exit, expected, "{direction} {rows}");
        assert_eq!(passes_in_sequence(&path), is_intact, "{direction} {rows}");
    }
}

fn passes_in_sequence(path: &Path) -> bool {
    let reader = SqliteReader::open(path).unwrap();
    matches!(reader.check_sequentially(&|| false), Ok(Ok(_)))
}

/// The length of an entry's header is written with two bytes. A scan reads that, and a search does
/// not.
#[test]
fn an_unreachable_index_entry_is_reported_as_corruption() {
    for (cell, is_intact) in [
        (&b"\x04\x03\x0f\x09a"[..], true),
        (b"\x05\x80\x04\x0f\x09a", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        let statements = [SCHEMA, "INSERT INTO state_machine_kv VALUES ('a', 'x')"].concat();
        rusqlite::Connection::open(&path)
            .unwrap()
            .execute_batch(&statements)
            .unwrap();
        // The third page is the index: a leaf with one cell, at its end.
        let (page, start) = (2 * 4096, 4096 - cell.len() as u16);
        let [high, low] = start.to_be_bytes();
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[10, 0, 0, 0, 1, high, low, 0, high, low], page)
            .unwrap();
        file.write_all_at(cell, page + u64::from(start)).unwrap();
        assert_eq!(passes_in_sequence(&path), is_intact);
        let mut source = Source::open(&path, Arc::default()).unwrap();
        assert_eq!(
            source.check_integrity(FileRole::StateMachine).is_ok(),
            is_intact
        );
    }
}

#[test]
fn a_table_is_scattered_if_many_short_rows_are_out_of_key_order() {
    let is_scattered = |keys: &mut dyn Iterator<Item = u32>, value_bytes| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        let rows = keys.map(|key| (format!("{key:05}"), "v".repeat(value_bytes)));
        write_sqlite(&path, &rows.collect::<Vec<_>>(), 10);
        SqliteReader::open(&path).unwrap().is_scattered().unwrap()
    };
    let mixed = |rows: u32| (0..rows).map(move |n| n * 7919 % rows);
    assert!(!is_scattered(&mut (0..0), 100));
    assert!(!is_scattered(&mut (0..2_000), 100));
    assert!(is_scattered(&mut mixed(2_000), 100));
    // A migrated table that clients have added to.
    assert!(is_scattered(&mut (500..2_000).chain(mixed(500)), 100));
    assert!(!is_scattered(&mut mixed(100), 100_000));
}

#[test]
fn an_index_that_has_the_rows_of_its_table_in_another_order_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    with_other_index(&path, "ASC", "(2, 'a'), (1, 'b')");
    let mut source = Source::open(&path, Arc::default()).unwrap();
    source.sorting = Sorting::Wanted(dir.path().to_owned());
    // Skip the integrity check, which would find the defect first.
    assert!(source.sort(), "{:?}", source.sorting);
    let error = scan(&source).unwrap_err();
    let SourceError::Unsortable { source: reason, .. } = error else {
        panic!("{error}");
    };
    assert!(matches!(reason, Unsortable::OutOfOrder), "{reason}");
}

#[test]
fn a_row_that_is_no_text_is_named_by_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    let database = rusqlite::Connection::open(&path).unwrap();
    let rows = "INSERT INTO state_machine_kv VALUES ('b', 'x'), ('a', x'00');";
    let statements = [SCHEMA, rows].concat();
    database.execute_batch(&statements).unwrap();
    drop(database);
    let error = sorted(&path).unwrap_err().to_string();
    assert!(error.contains("the value in row 2"), "{error}");
}

/// A source of some hundred leaves, and where they are.
pub(crate) fn some_leaves(path: &Path) -> Vec<(u64, u64)> {
    let rows: Vec<_> = (0..2_000)
        .map(|n| (format!("{:04}", n * 7919 % 2_000), format!("{n:0300}")))
        .collect();
    write_with!(redb2, path, rows, 0);
    let mut found = Vec::new();
    leaves(path, &mut |at, length| found.push((at, length)));
    found
}

/// Reads all leaves. Returns whether their checksums match.
fn leaves(path: &Path, each: &mut dyn FnMut(u64, u64)) -> bool {
    let file = std::fs::File::open(path).unwrap();
    let header = Header::read(&file).unwrap();
    let mut read = |at, page: &mut [u8]| file.read_exact_at(page, at);
    let commit = header.commit().unwrap();
    let found = tree::walk_to_leaves(&commit, header.layout(), tables::KV, &mut read, &|_, _| {});
    let found = found.unwrap();
    found.for_each_leaf(each);
    found.read(&mut read, &mut |_| Ok(())).unwrap()
}

#[test]
fn a_flipped_bit_in_a_leaf_or_two_leaves_in_each_others_place_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    let places = some_leaves(&path);
    assert!(places.len() > 100 && leaves(&path, &mut |_, _| {}));
    let intact = std::fs::read(&path).unwrap();
    // Skip the first leaf: it is read and verified together with the branches.
    let pages: Vec<_> = places[1..].iter().filter(|leaf| leaf.1 == 4096).collect();
    let (one, other) = (pages[10].0 as usize, pages[60].0 as usize);

    let mut exchanged = intact.clone();
    exchanged.copy_within(other..other + 4096, one);
    exchanged[other..other + 4096].copy_from_slice(&intact[one..one + 4096]);
    std::fs::write(&path, exchanged).unwrap();
    assert!(!leaves(&path, &mut |_, _| {}));

    let mut flipped = intact;
    flipped[one + 200] ^= 1;
    std::fs::write(&path, flipped).unwrap();
    assert!(!leaves(&path, &mut |_, _| {}));
    // The check of the source then finds it on its walk in key order.
    let error = sorted(&path).unwrap_err();
    assert!(matches!(error, SourceError::Corrupt { .. }), "{error}");
}

/// Such a file must not be reported as corrupt: the advice would be to replace it with a backup.
#[test]
fn an_intact_file_of_an_unknown_format_is_left_to_the_release_that_wrote_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    some_leaves(&path);
    let mut bytes = std::fs::read(&path).unwrap();
    for slot in bytes[64..320].chunks_mut(128) {
        slot[0] = 4;
        let checksum = xxh3_128(&slot[..112]).to_le_bytes();
        slot[112..].copy_from_slice(&checksum);
    }
    std::fs::write(&path, bytes).unwrap();
    let error = identify(&path).unwrap_err();
    assert_eq!(error.exit(), Exit::Data);
    let message = error.to_string();
    assert!(message.contains("has redb file format 4"), "{message}");
    assert!(
        message.ends_with("; use the release that wrote it"),
        "{message}"
    );
}

#[test]
fn a_file_with_a_huge_row_is_left_to_the_backend() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    let rows = [("a".to_owned(), "1".repeat(17 << 20))];
    write_with!(redb2, &path, rows, 0);
    let source = sorted(&path).unwrap();
    assert!(matches!(
        source.key_order_reason(),
        Some(Unsortable::LongRow)
    ));
    assert!(scan(&source).unwrap() == rows);
}

#[test]
fn a_key_that_both_table_and_index_have_twice_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    let rows = "INSERT INTO state_machine_kv VALUES ('twin-1', 'x'), ('twin-2', 'y')";
    let database = rusqlite::Connection::open(&path).unwrap();
    database.execute_batch(&format!("{SCHEMA} {rows}")).unwrap();
    drop(database);
    let mut bytes = std::fs::read(&path).unwrap();
    while let Some(at) = bytes.windows(6).position(|key| key == b"twin-2") {
        bytes[at + 5] = b'1';
    }
    std::fs::write(&path, bytes).unwrap();
    let mut source = Source::open(&path, Arc::default()).unwrap();
    let error = source.check_integrity(FileRole::StateMachine).unwrap_err();
    assert_eq!(error.exit(), Exit::Data, "{error}");
}

#[test]
fn a_rollback_journal_that_cannot_be_read_is_not_taken_for_none() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    assert_eq!(read::hot_journal(&path).unwrap(), None);
    std::fs::create_dir(dir.path().join("state-machine.db-journal")).unwrap();
    assert!(read::hot_journal(&path).is_err());
}

/// A start that makes no progress aborts.
#[test]
fn the_bytes_that_opening_and_checking_read_can_be_watched() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    some_leaves(&path);
    let locked = LockedSource::lock(&path, Arc::default()).unwrap();
    let opening = locked.overlay().unwrap();
    let mut source = locked.open().unwrap();
    let (checking, opened) = (source.overlay().unwrap(), opening.bytes_read());
    source.check_integrity(FileRole::StateMachine).unwrap();
    assert!(0 < opened && opened < checking.bytes_read());
}

#[test]
fn a_database_with_a_huge_row_before_others_is_left_to_the_backend() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    let rows = "INSERT INTO state_machine_kv VALUES ('a', hex(zeroblob(9000000))), ('b', 'x')";
    let database = rusqlite::Connection::open(&path).unwrap();
    database.execute_batch(&format!("{SCHEMA} {rows}")).unwrap();
    drop(database);
    let source = sorted(&path).unwrap();
    assert!(matches!(
        source.key_order_reason(),
        Some(Unsortable::LongRow)
    ));
}

#[test]
fn a_header_that_cannot_be_read_is_not_reported_as_corruption() {
    let cause = crate::redb::header::HeaderError::Read(std::io::Error::other("bad cable"));
    let error = SourceError::header(Path::new("file"))(cause);
    assert_eq!(error.to_string(), "cannot read file");
}
