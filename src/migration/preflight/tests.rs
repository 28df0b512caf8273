//! The estimated size of a copy, compared with its real size.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use rusqlite::Connection;

use super::*;
use crate::format::idempotency::{IdempotencyRecord, RecordedOutcome};
use crate::format::redb_tables;
use crate::format::sqlite::SCHEMA;
use crate::statefile::reader::tests::{some_leaves, sorted};

/// Bytes that SQLite makes of so many rows, written in key order as a copy is.
fn written(rows: u64, key: usize, value: usize) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("copy.db");
    let copy = Connection::open(&path).unwrap();
    copy.pragma_update(None, "page_size", PAGE_BYTES).unwrap();
    let (table, _) = SCHEMA.split_once(';').unwrap();
    copy.execute(table, []).unwrap();
    let (write, value) = (copy.unchecked_transaction().unwrap(), "v".repeat(value));
    let mut insert = write
        .prepare("INSERT INTO state_machine_kv VALUES (?1, ?2)")
        .unwrap();
    for row in 0..rows {
        insert.execute((format!("{row:0key$}"), &value)).unwrap();
    }
    drop(insert);
    write.commit().unwrap();
    copy.close().unwrap();
    path.metadata().unwrap().len()
}

#[test]
fn the_size_of_a_copy_is_close_to_the_estimate_for_any_rows() {
    for (rows, key, value) in [
        (5_000, 8, 60),
        (500, 21, 4_080),
        (150, 21, 8_200),
        (500, 2_000, 10),
        (2, 10, 5 << 20),
    ] {
        let mut size = CopySize::default();
        let of_row = (key + value) as u64;
        (0..rows).for_each(|_| size.add(key as u64, of_row));
        let percent = size.sqlite_bytes() * 100 / written(rows, key, value);
        let shape = format!("{rows} rows of {key} and {value} bytes: {percent} %");
        assert!((99..130).contains(&percent), "{shape}");
        assert!(
            max_redb_bytes(rows, size.content) >= size.content,
            "{shape}"
        );
    }
}

#[test]
fn remembered_idempotent_writes_count_for_what_they_take() {
    let dir = tempfile::tempdir().unwrap();
    let [source, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    let database = redb::Database::create(&source).unwrap();
    let write = database.begin_write().unwrap();
    let kv = redb::TableDefinition::<&str, &str>::new(redb_tables::KV);
    write.open_table(kv).unwrap();
    let writes = redb::TableDefinition::<u64, (&str, &[u8])>::new(redb_tables::IDEMPOTENCY);
    let mut table = write.open_table(writes).unwrap();
    let current = Some("v".repeat(100));
    let record = IdempotencyRecord::after(None, "k", 7, RecordedOutcome::Conflict { current });
    let record = record.encode().unwrap();
    for index in 0..1_000 {
        let key = format!("key-{index}");
        table.insert(index, (&*key, &*record)).unwrap();
    }
    drop(table);
    write.commit().unwrap();
    drop(database);
    let planned = PlannedWrites {
        target: &target,
        kind: Kind::Sqlite,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
    };
    let source = Source::open(&source, Arc::default()).unwrap();
    let (needed, problems) = measure(&source, planned).unwrap();
    assert!(problems.is_empty(), "{problems:?}");
    let theirs = needed - RESERVE_BYTES - FIXED_BYTES;
    let least = 1_000 * record.len() as u64;
    assert!((least..10 * least).contains(&theirs), "{theirs} of {least}");
}

/// SQLite would refuse it in the middle of the copy.
#[test]
fn a_row_that_sqlite_cannot_hold_is_found_by_its_number_before_a_migration() {
    let dir = tempfile::tempdir().unwrap();
    let [redb, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    std::fs::write(&redb, vec![1; 1 << 20]).unwrap();
    let planned = PlannedWrites {
        target: &target,
        kind: Kind::Sqlite,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
    };
    let most = usize::try_from(MAX_ROW_BYTES - ROW_OVERHEAD_BYTES).unwrap();
    // Nobody writes to it, so that it takes no memory.
    let huge = String::from_utf8(vec![0; most]).unwrap();
    let found = dry_run_while_in_use(&redb, planned, |take| {
        take("", &huge);
        take("k", &huge);
        Ok::<_, DurableError>(())
    });
    let mut problems = found.unwrap().problems;
    // Whether there is room for gigabytes is another matter.
    problems.retain(|problem| !matches!(problem, Problem::Space { .. }));
    let (number, bytes) = (2, most as u64 + 1);
    assert_eq!(problems, [Problem::HugeRow { number, bytes }]);

    for rows in [1, 20_000] {
        let value = "v".repeat(1_000);
        let found = dry_run_while_in_use(&redb, planned, |take| {
            (0..rows).for_each(|row| take(&row.to_string(), &value));
            Ok::<_, DurableError>(())
        });
        let found = found.unwrap();
        assert_eq!((found.rows, found.problems), (rows, vec![]));
    }
}

#[test]
fn the_estimate_for_redb_grows_in_proportion_to_the_rows_however_short_they_are() {
    for bytes in [1, 1_000] {
        let of = |rows| max_redb_bytes(rows, rows * bytes);
        assert!(of(1_000) > max_redb_bytes(0, 1_000 * bytes));
        assert_eq!(of(2_000), 2 * of(1_000));
    }
}

#[test]
fn sorted_rows_are_given_up_only_where_there_is_no_room_for_the_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    for (extra_bytes, has_room) in [(0, true), (1 << 60, false)] {
        let planned = PlannedWrites {
            target: &target,
            kind: Kind::Sqlite,
            backup: None,
            extra_bytes,
            files_to_retire: &[],
        };
        let mut source = sorted(&path).unwrap();
        assert_eq!(
            check_rows(&mut source, planned).unwrap().is_empty(),
            has_room
        );
        assert_eq!(source.sorting_bytes() > 0, has_room);
    }
}

/// They stay on the disk until the copy is complete.
#[test]
fn sorted_rows_need_their_space_beside_that_of_the_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let planned = PlannedWrites {
        target: &target,
        kind: Kind::Sqlite,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
    };
    let mut source = sorted(&path).unwrap();
    let (with, sorting) = (
        estimate_written_bytes(&source, planned),
        source.sorting_bytes(),
    );
    assert!(sorting > 0);
    source.give_up_sorting(Unsortable::NoRoom(sorting));
    assert_eq!(with, estimate_written_bytes(&source, planned) + sorting);
}

#[test]
fn a_dry_run_counts_the_rows_though_the_backup_takes_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let [redb, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    let planned = PlannedWrites {
        target: &target,
        kind: Kind::Sqlite,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
    };
    let (free, _) = writable_bytes(dir.path()).unwrap().unwrap();
    let value = String::from_utf8(vec![0; 64 << 20]).unwrap();
    // Far too many, whatever others remove meanwhile.
    let rows = 10_000 + free / value.len() as u64;
    let found = dry_run_while_in_use(&redb, planned, |take| {
        (0..rows).for_each(|_| take("key", &value));
        Ok::<_, DurableError>(())
    });
    let problems = found.unwrap().problems;
    assert!(
        matches!(problems[..], [Problem::Space { .. }]),
        "{problems:?}"
    );
}

#[test]
fn the_upper_bound_has_room_for_every_key_twice() {
    let source = tempfile::NamedTempFile::new().unwrap();
    source.as_file().set_len(10 << 20).unwrap();
    assert!(estimate_backup_and_copy_bytes(source.path(), None) >= 20 << 20);
}

#[test]
fn a_backup_that_is_yet_to_be_made_and_other_writes_add_to_the_space_for_the_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let source = Source::open(&path, Arc::default()).unwrap();
    let most = |backup, extra_bytes| {
        let planned = PlannedWrites {
            target: &target,
            kind: Kind::Sqlite,
            backup,
            extra_bytes,
            files_to_retire: &[],
        };
        estimate_written_bytes(&source, planned)
    };
    let (copy, by_copy) = (most(None, 0), Some(BackupKind::Copy));
    let backup = backup::allocated_bytes(&path.metadata().unwrap());
    assert_eq!(most(by_copy, 1_000), copy + backup + 1_000);
    std::fs::copy(&path, dir.path().join("source.redb.backup-20260101-000000")).unwrap();
    assert_eq!(most(by_copy, 1_000), copy + 1_000);
}

#[test]
fn the_estimate_is_not_much_more_than_twice_the_source() {
    let source = tempfile::NamedTempFile::new().unwrap();
    source.as_file().set_len(10 << 20).unwrap();
    assert!(estimate_backup_and_copy_bytes(source.path(), None) < 30 << 20);
}

#[test]
fn a_dry_run_leaves_room_for_the_idempotent_writes_that_the_file_may_hold() {
    let dir = tempfile::tempdir().unwrap();
    let [redb, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    let planned = PlannedWrites {
        target: &target,
        kind: Kind::Sqlite,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
    };
    let (free, _) = writable_bytes(dir.path()).unwrap().unwrap();
    let value = String::from_utf8(vec![0; 64 << 20]).unwrap();
    // Only a dry run that lacks room says how much it needs.
    let rows = 10_000 + free / value.len() as u64;
    let needed = |length| {
        std::fs::write(&redb, vec![1; length]).unwrap();
        let found = dry_run_while_in_use(&redb, planned, |take| {
            (0..rows).for_each(|_| take("key", &value));
            Ok::<_, DurableError>(())
        });
        match found.unwrap().problems[..] {
            [Problem::Space { needed, .. }] => needed,
            ref problems => panic!("{problems:?}"),
        }
    };
    assert_eq!(needed(2_000) - needed(1_000), 4_000);
}
