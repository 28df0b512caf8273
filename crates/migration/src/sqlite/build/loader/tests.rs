//! Compares the loader's files with those that SQLite itself makes.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use common::loader_defects::Defect;
use proptest::prelude::*;
use rusqlite::Connection;

use super::*;
use crate::rows::control::CopyControl;
use crate::rows::expected::Expected;
use crate::rows::metadata::Metadata;
use crate::rows::stream::{ReadSummary, RowSender, stream_rows};
use crate::sqlite::build::{Purpose, build, create_tables};
use crate::sqlite::pages::PAGE_COUNT_AT;
use crate::sqlite::vfs::page_checksum::{self, LOCK_PAGE, PAGE_BYTES};
use aspen_base::fs::durable;

type Rows = BTreeMap<String, String>;

struct Database {
    path: PathBuf,
    file: File,
    _dir: tempfile::TempDir,
}

impl Database {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let file = durable::create_new(&path).unwrap();
        Self {
            path,
            file,
            _dir: dir,
        }
    }

    fn pages(&self) -> PageNumber {
        (self.file.metadata().unwrap().len() / PAGE_BYTES as u64) as PageNumber
    }

    /// Lengthens the file to `pages` with a free list. Its leaves are holes, so a gigabyte costs little.
    fn pad_to(&self, pages: PageNumber) {
        const LEAVES_PER_TRUNK: PageNumber = 1_000;
        let first = self.pages() + 1;
        for trunk in (first..=pages).step_by(LEAVES_PER_TRUNK as usize + 1) {
            let last = pages.min(trunk + LEAVES_PER_TRUNK);
            let next = if last == pages { 0 } else { last + 1 };
            let numbers = [next, last - trunk].into_iter().chain(trunk + 1..=last);
            let bytes: Vec<u8> = numbers.flat_map(u32::to_be_bytes).collect();
            self.file.write_all_at(&bytes, offset(trunk)).unwrap();
        }
        self.file.set_len(offset(pages + 1)).unwrap();
        // The header has the number of pages, the first trunk, and the number of free pages.
        let header = [pages, first, pages - first + 1].map(u32::to_be_bytes);
        let at = PAGE_COUNT_AT as u64;
        self.file.write_all_at(header.as_flattened(), at).unwrap();
    }

    /// Loads all `rows`, behind `padding` pages if given, and checks the checksums of what it wrote.
    fn loaded(rows: &Rows, padding: Option<PageNumber>) -> Self {
        let database = Self::new();
        let roots = create_tables(&database.path).unwrap();
        if let Some(pages) = padding {
            database.pad_to(pages);
        }
        let first_new = database.pages() + 1;
        feed(rows, |mut feed| {
            load(&database.path, roots, &mut feed, &AtomicBool::default())?;
            assert_eq!(feed.row(), None);
            Ok(())
        })
        .unwrap();
        let appended = (first_new..=database.pages()).filter(|number| *number != LOCK_PAGE);
        for number in [1, roots.table, roots.index].into_iter().chain(appended) {
            let mut page = [0; PAGE_BYTES];
            let read = database.file.read_exact_at(&mut page, offset(number));
            read.unwrap();
            assert!(page_checksum::is_intact(number, &page), "page {number}");
        }
        database
    }

    /// Builds a snapshot, and verifies it after `change` has run.
    fn build<'a>(
        &self,
        rows: impl IntoIterator<Item = (&'a String, &'a String)> + Send,
        change: impl FnOnce(&Path),
    ) -> Result<(), TargetError> {
        let (metadata, stop) = (Metadata::default(), Arc::default());
        let write = |feed| build(&self.path, Purpose::Snapshot, feed, &metadata, &stop);
        let (copy, read) = feed(rows, write)?;
        change(&self.path);
        let expected = Expected {
            read: &read,
            metadata: &metadata,
        };
        copy.verify(expected, &CopyControl::unwatched(&stop))
    }

    fn connect(&self) -> Connection {
        let connection = Connection::open(&self.path).unwrap();
        let unsynced = connection.pragma_update(None, "synchronous", "OFF");
        unsynced.unwrap();
        connection
    }

    fn assert_has(&self, rows: &Rows) {
        let connection = self.connect();
        let verdict: rusqlite::Result<String> =
            connection.query_row("PRAGMA integrity_check", [], |row| row.get(0));
        assert_eq!(verdict.unwrap(), "ok");
        let select = "SELECT key, value FROM state_machine_kv ORDER BY key";
        let mut select = connection.prepare(select).unwrap();
        let found = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)));
        let found: Vec<(String, String)> = found.unwrap().map(Result::unwrap).collect();
        // Without `assert_eq`, which would print megabytes.
        assert!(found == Vec::from_iter(rows.clone()), "other rows");
    }
}

fn offset(number: PageNumber) -> u64 {
    u64::from(number - 1) * PAGE_BYTES as u64
}

fn feed<'a, T>(
    rows: impl IntoIterator<Item = (&'a String, &'a String)> + Send,
    write: impl FnOnce(Feed) -> Result<T, TargetError>,
) -> Result<(T, ReadSummary), TargetError> {
    let scan = |sender: &mut RowSender<'_>| {
        let mut rows = rows.into_iter();
        let _ = rows.try_for_each(|(key, value)| sender.row(key, value));
        Ok(())
    };
    stream_rows(scan, 0, &CopyControl::unwatched(&Arc::default()), write)
}

/// Record lengths at which something changes: a varint grows, a record first overflows in an index or a
/// table, or its cell goes from the least part of it to the greatest, for up to three overflow pages.
fn limits() -> Vec<usize> {
    let local = [TABLE_LEAF, INDEX_LEAF].map(|kind| {
        let grows = move |length: &usize| {
            local_bytes(kind, length + 1, USABLE_BYTES)
                == local_bytes(kind, *length, USABLE_BYTES) + 1
        };
        (1..4 * USABLE_BYTES).filter(move |length| grows(length) != grows(&(length - 1)))
    });
    let varints = [0, 57, 127, 8_185, 16_383];
    local.into_iter().flatten().chain(varints).collect()
}

/// A key of about this length, or a row whose key and value have it together. A record has up to ten
/// bytes more.
fn length() -> impl Strategy<Value = usize> {
    let near_limit = (prop::sample::select(limits()), 0..14_usize);
    prop_oneof![
        4 => 0..40_usize,
        1 => 40..1_500_usize,
        4 => near_limit.prop_map(|(limit, less)| (limit + 2).saturating_sub(less)),
    ]
}

fn row() -> impl Strategy<Value = (String, String)> {
    ("[a-cé\0]{0,6}", length(), length()).prop_map(|(start, key_bytes, row_bytes)| {
        let key = start.clone() + &"k".repeat(key_bytes.saturating_sub(start.len()));
        // The digits repeat neither at the length of a page nor in another row.
        let digits = format!("{key_bytes}-{row_bytes}-0123456789");
        let value = digits.chars().cycle();
        let value = value.take(row_bytes.saturating_sub(key.len())).collect();
        (key, value)
    })
}

proptest! {
    #![proptest_config(common::seed::cases(64))]
    #[test]
    fn sqlite_accepts_any_sorted_rows_and_can_change_them(
        rows in prop::collection::vec(row(), 0..200),
        pages_before_lock_page in prop::option::of(0..40_u32),
        puts in prop::collection::vec(row(), 0..60),
        deletes in prop::collection::vec(any::<prop::sample::Index>(), 0..120),
    ) {
        let mut rows = Rows::from_iter(rows);
        Database::new().build(&rows, |_| {}).unwrap();
        let padding = pages_before_lock_page.map(|pages| LOCK_PAGE - 1 - pages);
        let database = Database::loaded(&rows, padding);
        database.assert_has(&rows);

        let mut connection = database.connect();
        let transaction = connection.transaction().unwrap();
        for (key, value) in puts {
            let put = "INSERT INTO state_machine_kv VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = ?2";
            transaction.execute(put, [&key, &value]).unwrap();
            rows.insert(key, value);
        }
        for index in deletes.iter().take(rows.len()) {
            let key = rows.keys().nth(index.index(rows.len())).unwrap().clone();
            let deleted = transaction.execute("DELETE FROM state_machine_kv WHERE key = ?1", [&key]);
            prop_assert_eq!(deleted, Ok(1));
            rows.remove(&key);
        }
        transaction.commit().unwrap();
        database.assert_has(&rows);
    }
}

fn numbered(count: usize, key_bytes: usize, value_bytes: usize) -> Rows {
    let row = |n| (format!("{n:0key_bytes$}"), "v".repeat(value_bytes));
    (0..count).map(row).collect()
}

/// Four of these keys fill a page, so each of three levels ends full, with a waiting cell, and just begun.
#[test]
fn an_index_may_end_at_any_cell() {
    for count in 0..=130 {
        let rows = numbered(count, 980, 0);
        Database::loaded(&rows, None).assert_has(&rows);
    }
}

/// Each of these rows fills a leaf, and a branch has about 525 children.
#[test]
fn a_table_may_end_where_its_first_branch_is_full() {
    for count in 520..=532 {
        let rows = numbered(count, 3, 2_100);
        Database::loaded(&rows, None).assert_has(&rows);
    }
}

#[test]
fn row_ids_of_three_bytes_lead_to_their_rows() {
    let rows = numbered(33_000, 5, 0);
    Database::loaded(&rows, None).assert_has(&rows);
}

#[test]
fn a_value_may_end_before_the_lock_page_or_span_it() {
    // It has three overflow pages.
    let rows = numbered(1, 1, 3 * USABLE_BYTES + 1_000);
    for pages_before in 0..=4 {
        let database = Database::loaded(&rows, Some(LOCK_PAGE - 1 - pages_before));
        assert_eq!(database.pages() > LOCK_PAGE, pages_before < 3);
        database.assert_has(&rows);
    }
}

#[test]
fn the_file_is_no_larger_than_sqlite_makes_it() {
    for (count, key_bytes, value_bytes) in [(20_000, 21, 100), (3_000, 21, 1_000), (1_000, 820, 0)]
    {
        let rows = numbered(count, key_bytes, value_bytes);
        let inserted = Database::loaded(&Rows::new(), None);
        let mut connection = inserted.connect();
        let transaction = connection.transaction().unwrap();
        for row in &rows {
            let insert = transaction.prepare_cached("INSERT INTO state_machine_kv VALUES (?1, ?2)");
            insert.unwrap().execute(row).unwrap();
        }
        transaction.commit().unwrap();
        let loaded = Database::loaded(&rows, None);
        // SQLite fills the last pages of an index more than the others, which can save it one.
        let most = inserted.pages() + 1;
        assert!(loaded.pages() <= most, "{} > {most}", loaded.pages());
    }
}

/// A salvage finds rows in any order.
#[test]
fn rows_that_are_out_of_order_are_left_to_sqlite() {
    let rows = numbered(3_000, 10, 100);
    let (early, late): (Vec<_>, Vec<_>) = rows.iter().partition(|(key, _)| !key.ends_with('7'));
    let database = Database::new();
    database
        .build(early.into_iter().chain(late), |_| {})
        .unwrap();
    database.assert_has(&rows);
}

#[test]
fn a_defect_in_the_index_is_found_in_whatever_order_the_rows_came() {
    let rows = numbered(3_000, 10, 1);
    for is_late in [|_: &str| false, |key: &str| key.ends_with("77")] {
        let (late, early): (Vec<_>, Vec<_>) = rows.iter().partition(|(key, _)| is_late(key));
        for defect in Defect::ALL {
            let database = Database::new();
            let given = early.iter().chain(&late).copied();
            let error = database
                .build(given, |path| defect.plant(path))
                .unwrap_err();
            assert!(
                matches!(error, TargetError::Corrupt { .. }),
                "{defect:?}: {error}"
            );
            assert_eq!(database.pages(), 0, "{defect:?}");
        }
    }
}

#[test]
fn a_file_that_is_never_verified_is_emptied() {
    let database = Database::new();
    let (metadata, stop) = (Metadata::default(), Arc::default());
    let write = |feed| build(&database.path, Purpose::Snapshot, feed, &metadata, &stop);
    let (copy, _) = feed(&numbered(10, 10, 10), write).unwrap();
    assert_ne!(database.pages(), 0);
    drop(copy);
    assert_eq!(database.pages(), 0);
}

#[test]
fn a_repeated_key_is_an_error() {
    let rows = numbered(1, 10, 100);
    let database = Database::new();
    let result = database.build(rows.iter().chain(&rows), |_| {});
    assert!(matches!(result, Err(TargetError::Engine { .. })));
}

#[test]
fn a_stop_ends_the_load_within_a_long_value() {
    const VALUE_PAGES: usize = 1_000;
    let database = Database::new();
    let roots = create_tables(&database.path).unwrap();
    let stop = AtomicBool::new(true);
    let rows = numbered(1, 1, VALUE_PAGES * PAGE_BYTES);
    let result = feed(&rows, |mut feed| {
        load(&database.path, roots, &mut feed, &stop)
    });
    assert!(matches!(result, Err(TargetError::Stopped)));
    assert!((database.pages() as usize) < VALUE_PAGES);
}
