//! The estimated size of a copy, compared with its real size.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use proptest::prelude::*;
use rusqlite::Connection;

use super::*;
use crate::datafile::reader::tests::{some_leaves, sorted};
use crate::migration::convert::{Conversion, convert};
use crate::migration::history::RunInfo;
use crate::migration::progress::{Control, NoObserver};
use crate::redb::tables;
use crate::sqlite::{MAX_ROW_BYTES, PAGE_BYTES, ROW_OVERHEAD_BYTES, SCHEMA};
use aspen_base::model::idempotency::{IdempotencyRecord, RecordedOutcome};

fn to_sqlite(target: &Path, extra_bytes: u64) -> PlannedWrites<'_> {
    PlannedWrites {
        target,
        kind: FileKind::Sqlite,
        backup: None,
        extra_bytes,
        files_to_retire: &[],
    }
}

/// The size of a SQLite file with this many rows, written in key order as a copy is.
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
        (1_000, 810, 1),
        (500, 1_005, 1),
        (500, 2_000, 10),
        (2, 10, 5 << 20),
    ] {
        let mut size = CopySize::default();
        let of_row = (key + value) as u64;
        (0..rows).for_each(|_| size.add(key as u64, of_row));
        let percent = size.sqlite_bytes() * 100 / written(rows, key, value);
        let shape = format!("{rows} rows of {key} and {value} bytes: {percent} %");
        assert!((99..130).contains(&percent), "{shape}");
    }
}

#[test]
fn remembered_idempotent_writes_count_for_what_they_take() {
    let dir = tempfile::tempdir().unwrap();
    let [source, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    let database = redb::Database::create(&source).unwrap();
    let write = database.begin_write().unwrap();
    let kv = redb::TableDefinition::<&str, &str>::new(tables::KV);
    write.open_table(kv).unwrap();
    let writes = redb::TableDefinition::<u64, (&str, &[u8])>::new(tables::IDEMPOTENCY);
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
    let planned = to_sqlite(&target, 0);
    let source = Source::open(&source, Arc::default()).unwrap();
    let (needed, problems) = measure(&source, planned).unwrap();
    assert!(problems.is_empty(), "{problems:?}");
    let theirs = needed - RESERVE_BYTES - FIXED_BYTES;
    let least = 1_000 * record.len() as u64;
    assert!((least..10 * least).contains(&theirs), "{theirs} of {least}");
}

/// SQLite would otherwise refuse the row in the middle of the copy.
#[test]
fn a_row_that_sqlite_cannot_hold_is_found_by_its_number_before_a_migration() {
    let dir = tempfile::tempdir().unwrap();
    let [redb, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    std::fs::write(&redb, vec![1; 1 << 20]).unwrap();
    let planned = to_sqlite(&target, 0);
    let most = usize::try_from(MAX_ROW_BYTES - ROW_OVERHEAD_BYTES).unwrap();
    // The zeroed string is never written to, so it takes no memory.
    let huge = String::from_utf8(vec![0; most]).unwrap();
    let found = dry_run_with_warning(&redb, planned, |take| {
        take("", &huge);
        take("k", &huge);
        Ok::<_, DurableError>(())
    });
    let mut problems = found.unwrap().0.problems;
    // Whether there is room for gigabytes is another matter.
    problems.retain(|problem| !matches!(problem, Problem::Space { .. }));
    let (number, bytes) = (2, most as u64 + 1);
    assert_eq!(problems, [Problem::HugeRow { number, bytes }]);

    for rows in [1, 20_000] {
        let value = "v".repeat(1_000);
        let found = dry_run_with_warning(&redb, planned, |take| {
            (0..rows).for_each(|row| take(&row.to_string(), &value));
            Ok::<_, DurableError>(())
        });
        let (found, _) = found.unwrap();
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
        let planned = to_sqlite(&target, extra_bytes);
        let mut source = sorted(&path).unwrap();
        assert_eq!(
            check_rows(&mut source, planned).unwrap().is_empty(),
            has_room
        );
        assert_eq!(source.sorting_bytes() > 0, has_room);
    }
}

/// The sorted rows stay on the disk until the copy is complete.
#[test]
fn sorted_rows_need_their_space_beside_that_of_the_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let planned = to_sqlite(&target, 0);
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
    let planned = to_sqlite(&target, 0);
    let (free, _) = writable_bytes(dir.path()).unwrap().unwrap();
    let value = String::from_utf8(vec![0; 64 << 20]).unwrap();
    // Far too many rows for the disk, even if other programs free some space meanwhile.
    let rows = 10_000 + free / value.len() as u64;
    let found = dry_run_with_warning(&redb, planned, |take| {
        (0..rows).for_each(|_| take("key", &value));
        Ok::<_, DurableError>(())
    });
    let problems = found.unwrap().0.problems;
    assert!(
        matches!(problems[..], [Problem::Space { .. }]),
        "{problems:?}"
    );
}

/// Writes `rows` in key order, which gives the smallest source for them.
macro_rules! write_source {
    ($redb:ident, $path:expr, $rows:expr) => {{
        let database = $redb::Database::create($path).unwrap();
        let write = database.begin_write().unwrap();
        let meta = $redb::TableDefinition::<&str, &[u8]>::new(tables::META);
        write.open_table(meta).unwrap();
        let kv = $redb::TableDefinition::<&str, &str>::new(tables::KV);
        let mut kv = write.open_table(kv).unwrap();
        for (key, value) in $rows {
            kv.insert(key.as_str(), value.as_str()).unwrap();
        }
        drop(kv);
        write.commit().unwrap();
    }};
}

/// Lengths of all sizes, and those just beyond what fits into a page.
fn length() -> impl Strategy<Value = usize> {
    prop_oneof![
        8..100_usize,
        100..1_000_usize,
        995..1_030_usize,
        2_030..2_100_usize,
        1_000..9_000_usize
    ]
}

proptest! {
    #![proptest_config(common::seed::cases(24))]

    /// Regression: with keys of 1,005 bytes, a run filled the disk that the dry run had refused.
    #[test]
    fn a_real_copy_fits_into_what_is_measured_and_that_into_the_upper_bound(
        key in length(),
        value in prop_oneof![0..8_usize, length()],
        is_legacy: bool,
        (kind, for_legacy) in prop::sample::select(vec![
            (FileKind::Sqlite, false), (FileKind::Sqlite, false), (FileKind::Redb, false), (FileKind::Redb, true),
        ]),
    ) {
        let dir = common::memory::quick_dir();
        let [path, target] = ["source.redb", "copy"].map(|name| dir.path().join(name));
        let count = ((2 << 20) / (key + value)).min(3_000);
        let rows = (0..count).map(|n| (format!("{n:0key$}"), "v".repeat(value)));
        if is_legacy {
write_source!(redb2, &path, rows)
} else {
write_source!(redb, &path, rows)
}
        let source = Source::open(&path, Arc::default()).unwrap();
        let snapshot = crate::datafile::writer::for_legacy::snapshot_length(&source).unwrap();
        let extra_bytes = if for_legacy { 4 * snapshot } else { 0 };
        let planned = PlannedWrites { target: &target, kind, backup: None, extra_bytes, files_to_retire: &[] };
        let measured = measure(&source, planned).unwrap().0 - RESERVE_BYTES;
        prop_assert!(measured <= estimate_written_bytes(&source, planned));

        let request = Conversion {
            source: &path,
            target: &target,
            target_kind: kind,
            for_legacy,
            backup: None,
            extra_bytes: 0,
            files_to_retire: &[],
            run_info: &RunInfo::now("a test"),
        };
        let control = Control::new(&NoObserver);
        let copy = convert(&request, &control).unwrap().handle_of_copy().unwrap();
        let taken = backup::allocated_bytes(&copy.metadata().unwrap());
        // A SQLite copy needs little of the fixed part, which would hide an error in these few rows.
        let unused = if kind == FileKind::Sqlite { FIXED_BYTES - (64 << 10) } else { 0 };
        prop_assert!(taken <= measured - unused, "{taken} of {measured}");
        // Regression: giving up a live migration asked for four times its result.
        let for_rows = measured.saturating_sub(FIXED_BYTES + FIXED_REDB_BYTES);
        prop_assert!(for_legacy || key > 100 || for_rows <= taken * 5 / 4, "{taken} of {measured}");
    }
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
            kind: FileKind::Sqlite,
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
fn a_dry_run_leaves_room_for_the_idempotent_writes_that_the_file_may_hold() {
    let dir = tempfile::tempdir().unwrap();
    let [redb, target] = ["source.redb", "copy.db"].map(|name| dir.path().join(name));
    let planned = to_sqlite(&target, 0);
    let (free, _) = writable_bytes(dir.path()).unwrap().unwrap();
    let value = String::from_utf8(vec![0; 64 << 20]).unwrap();
    // Only a dry run that lacks room says how much it needs.
    let rows = 10_000 + free / value.len() as u64;
    let needed = |length| {
        std::fs::write(&redb, vec![1; length]).unwrap();
        let found = dry_run_with_warning(&redb, planned, |take| {
            (0..rows).for_each(|_| take("key", &value));
            Ok::<_, DurableError>(())
        });
        match found.unwrap().0.problems[..] {
            [Problem::Space { needed, .. }] => needed,
            ref problems => panic!("{problems:?}"),
        }
    };
    assert_eq!(needed(2_000) - needed(1_000), 4_000);
}
