//! Copies of sources whose rows were sorted, or that are corrupt.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::datafile::reader::tests::{scan, some_leaves, sorted};
use crate::migration::legacy::rollback_to_legacy::{self, CheckedLog};
use crate::migration::progress::{Observer, Phase};
use crate::rows::read_error::Unsortable;
use aspen_base::fs::durable;

/// Notes whether the copy gave up the sorted rows, and read the source in key order instead.
#[derive(Default)]
struct Listener(AtomicBool);

impl Observer for Listener {
    fn event(&self, event: &MigrationEvent<'_>) {
        if let MigrationEvent::ReadInKeyOrder { why, .. } = event {
            assert!(matches!(why, Unsortable::Different), "{why}");
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn work(&self, _: Phase, _: u64, _: u64) {}
}

fn to_sqlite<'a>(source: &'a Path, target: &'a Path, run_info: &'a RunInfo) -> Conversion<'a> {
    Conversion {
        source,
        target,
        target_kind: FileKind::Sqlite,
        for_legacy: false,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
        run_info,
    }
}

#[test]
fn rows_that_redb_reads_differently_are_found_and_the_copy_is_made_of_those_that_redb_reads() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let mut source = sorted(&path).unwrap();
    let expected = scan(&source).unwrap();
    // Sorted rows as a bug could have corrupted them: all values lack their first byte, only the later
    // values do, or one row is missing.
    let short: Vec<_> = expected
        .iter()
        .map(|(key, value)| (key.as_str(), &value[1..]))
        .collect();
    let mut later = short.clone();
    for (row, (key, value)) in later.iter_mut().zip(&expected[..1_000]) {
        *row = (key, value.as_str());
    }
    let fewer: Vec<_> = expected[1..]
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect();
    for rows in [short, later, fewer] {
        source.take_for_sorted(&rows);
        let error = scan(&source).unwrap_err();
        let SourceError::Unsortable { source: reason, .. } = error else {
            panic!("{error}");
        };
        assert!(matches!(reason, Unsortable::Different), "{reason}");

        let run_info = RunInfo::now("a test");
        let request = to_sqlite(&path, &target, &run_info);
        let listener = Listener::default();
        let control = Control::new(&listener);
        let metadata = source.metadata().unwrap();
        let made = converter::write_copy(&mut source, 2_000, &metadata, &request, &control);
        let (copy, _, _unverified) = made.unwrap();
        assert!(listener.0.load(Ordering::Relaxed));
        let copy = rusqlite::Connection::open(&copy.path).unwrap();
        let select = "SELECT key, value FROM state_machine_kv ORDER BY rowid";
        let mut select = copy.prepare(select).unwrap();
        let rows = select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)));
        let rows: Vec<(String, String)> = rows.unwrap().map(Result::unwrap).collect();
        assert_eq!(rows, expected);
    }
}

#[test]
fn a_corrupt_source_is_reported_as_corrupt_on_a_disk_without_room_for_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    let places = some_leaves(&path);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[places[10].0 as usize + 200] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let run_info = RunInfo::now("a test");
    let request = Conversion {
        extra_bytes: 1 << 60,
        ..to_sqlite(&path, &target, &run_info)
    };
    let observer = Listener::default();
    let control = Control::new(&observer);
    let error = convert(&request, &control).err().unwrap();
    assert!(
        matches!(error, MigrationError::Source(SourceError::Corrupt { .. })),
        "{error}"
    );
}

#[test]
fn a_copy_holds_its_record_which_counts_no_idempotent_writes_where_there_are_none() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let run_info = RunInfo::now("a test");
    let observer = Listener::default();
    let control = Control::new(&observer);
    let done = convert(&to_sqlite(&path, &target, &run_info), &control).unwrap();
    assert_eq!(done.record.idempotency_keys, None);
    // The file itself is locked until it is published.
    std::fs::copy(&done.unpublished.temporary.path, &target).unwrap();
    let copy = Source::open(&target, Arc::default()).unwrap();
    let record = copy.newest_record().unwrap().unwrap();
    assert!(record.contains(&done.record.id), "{record}");
}

#[test]
fn a_record_says_how_long_the_whole_migration_took() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let run_info = RunInfo::now("a test");
    let observer = Listener::default();
    let control = Control::new(&observer);
    let done = convert(&to_sqlite(&path, &target, &run_info), &control).unwrap();
    assert_ne!(done.record.seconds.total, 0.0);
}

#[test]
fn no_log_for_the_legacy_release_stays_beside_a_foreign_file_that_took_the_targets_name() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] = ["source.redb", "state-machine.redb"].map(|name| dir.path().join(name));
    some_leaves(&path);
    let run_info = RunInfo::now("a test");
    let request = Conversion {
        target_kind: FileKind::Redb,
        for_legacy: true,
        ..to_sqlite(&path, &target, &run_info)
    };
    let observer = Listener::default();
    let control = Control::new(&observer);
    let converted = convert(&request, &control).unwrap();
    std::fs::write(&target, "foreign").unwrap();
    assert!(
        rollback_to_legacy::publish(converted, &target, &CheckedLog::default(), &control).is_err()
    );
    assert_eq!(std::fs::read(&target).unwrap(), b"foreign");
    assert!(!rollback_to_legacy::log_of(&target).exists());
}

/// A file system that cannot tell what is cached makes each source count as cold.
fn set_cached(path: &Path, is_wanted: bool) -> bool {
    let file = File::open(path).unwrap();
    file.sync_all().unwrap();
    if is_wanted {
        std::fs::read(path).unwrap();
    } else {
        durable::drop_cached_range(&file, 0, file.metadata().unwrap().len());
    }
    is_wanted && aspen_base::fs::page_cache::is_cached(&file, 0)
}

#[test]
fn the_leaves_of_a_cached_source_are_read_once() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    let leaf_bytes: u64 = some_leaves(&path).iter().map(|(_, length)| length).sum();
    let is_cached = set_cached(&path, true);
    let run_info = RunInfo::now("a test");
    let observer = Listener::default();
    let control = Control::new(&observer);
    let done = convert(&to_sqlite(&path, &target, &run_info), &control).unwrap();
    let bytes_read = |source: &Source| source.overlay().unwrap().bytes_read();
    let mut checked = Source::open(&path, Arc::default()).unwrap();
    checked.check_integrity(FileRole::StateMachine).unwrap();
    let is_one_pass = bytes_read(&done.source) < bytes_read(&checked) + leaf_bytes / 2;
    assert_eq!(is_one_pass, is_cached);
}

#[test]
fn the_copy_reports_a_corrupt_leaf_as_the_check_does() {
    let dir = tempfile::tempdir().unwrap();
    let [path, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| dir.path().join(name));
    let leaves = some_leaves(&path);
    let intact = std::fs::read(&path).unwrap();
    let run_info = RunInfo::now("a test");
    let request = to_sqlite(&path, &target, &run_info);
    let observer = Listener::default();
    let control = Control::new(&observer);
    for (at, _) in leaves.into_iter().step_by(23) {
        // The kind of the page, the number of its rows, and a row.
        for offset in [0, 2, 200] {
            let mut bytes = intact.clone();
            bytes[at as usize + offset] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            let expected = convert_dry(&request, &control).unwrap_err();
            for is_cached in [true, false] {
                set_cached(&path, is_cached);
                let error = convert(&request, &control).err().unwrap();
                assert_eq!(format!("{error:?}"), format!("{expected:?}"));
                assert_eq!(common::listing(dir.path()), ["state-machine.redb"]);
            }
        }
    }
}
