//! What only SQLite has: a write-ahead log, other processes, a record of the
//! migration.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::Connection;
use tempfile::TempDir;

use super::*;
use crate::store::Range;
use crate::store::tests::{Served, scrub};
use aspen_base::model::entry::{Idempotent, Outcome, Payload, Plain, Request};
use aspen_migration::sqlite::build::create_empty;

mod crashes;

/// No test fills a write-ahead log of this length.
pub(super) const LARGE_THRESHOLD: u64 = 32 << 20;

pub(super) fn fixture(threshold: u64) -> (TempDir, Served<SqliteBackend>) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    create_empty(&path).unwrap();
    let store = SqliteBackend::with_threshold(&path, 3, threshold).unwrap();
    (dir, Served::new(store))
}

pub(super) fn entry(index: u64, key: &str, value: &str) -> Entry {
    let log_id = LogId::of(1, 1, index);
    let (key, value) = (key.to_owned(), value.to_owned());
    Entry {
        log_id,
        payload: Payload::Normal(Request::Set { key, value }),
    }
}

/// A file that a legacy node on SQLite made has no table of idempotent writes.
#[test]
fn the_table_of_idempotent_writes_comes_with_the_first_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    create_empty(&path).unwrap();
    let connection = Connection::open(&path).unwrap();
    connection
        .execute_batch("DROP TABLE aspen_idempotency")
        .unwrap();
    connection.close().unwrap();
    let store = Served::new(SqliteBackend::open(&path, 3).unwrap());
    let has_table = || {
        store
            .inner
            .database
            .pool
            .read(|c| sqlite::has_table(c, sqlite::IDEMPOTENCY))
    };
    store.apply(&[entry(1, "a", "1")]).unwrap();
    let held = store.digest(&AtomicBool::new(false), &mut || {}).unwrap();
    assert_eq!((held.pairs.rows, held.idempotency.rows), (1, 0));
    assert!(!has_table().unwrap());
    let change = Plain::Delete { key: "a".into() };
    let once = Box::new(Idempotent::new("k".into(), change).unwrap());
    let again = Entry {
        payload: Payload::Normal(Request::Idempotent(once)),
        ..entry(2, "", "")
    };
    let outcomes = store.apply(&[again.clone(), entry(3, "a", "2"), again]);
    let replayed = Outcome::ReplayedDone {
        index: 2,
        deleted: 1,
    };
    assert_eq!(outcomes.unwrap()[2], replayed);
    assert!(has_table().unwrap());
    let held = store.digest(&AtomicBool::new(false), &mut || {}).unwrap();
    assert_eq!((held.pairs.rows, held.idempotency.rows), (1, 1));
}

/// With two transactions, a power cut could keep only one of them: an entry would be applied twice, or
/// never.
#[test]
fn rows_and_the_last_applied_position_change_together_or_not_at_all() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    store.apply(&[entry(1, "a", "1")]).unwrap();
    let before = store.digest(&AtomicBool::new(false), &mut || {}).unwrap();
    // With page checksums, or the transaction would fail before its first change.
    let other = sqlite::open(&dir.path().join("state-machine.db"), Access::Write).unwrap();
    let outside = |sql: &str| other.execute_batch(sql).unwrap();
    for table in [sqlite::KV, sqlite::META] {
        outside(&format!("ALTER TABLE {table} RENAME TO away"));
        assert!(store.apply(&[entry(2, "b", "2")]).is_err(), "{table}");
        outside(&format!("ALTER TABLE away RENAME TO {table}"));
        let after = scrub(&store, false, &mut || {}).unwrap();
        assert_eq!(after, before, "{table}");
    }
    store.apply(&[entry(2, "b", "2")]).unwrap();
    store.close().unwrap();
}

/// The schema of an open file is checked only at the next start. Until then, objects that an
/// operator adds must not keep other nodes from getting a snapshot.
#[test]
fn a_copy_has_none_of_what_an_operator_added_and_a_trigger_does_nothing() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    let shell = Connection::open(dir.path().join("state-machine.db")).unwrap();
    let added = "CREATE INDEX i ON state_machine_kv(value); CREATE TABLE notes(a UNIQUE);\
         CREATE TRIGGER t AFTER INSERT ON state_machine_kv \
         BEGIN UPDATE state_machine_kv SET value = 'other'; END;";
    shell.execute_batch(added).unwrap();
    store.apply(&[entry(1, "a", "1")]).unwrap();
    assert_eq!(
        store.get(&["a".to_owned()]).unwrap(),
        [Some("1".to_owned())]
    );
    let copy = dir.path().join("copy");
    std::fs::write(&copy, "").unwrap();
    store.write_snapshot(&copy).unwrap();
    let copied = Connection::open(&copy).unwrap();
    sqlite::schema::check(&copied, &copy).unwrap();
}

/// Sets a random-looking key for each index.
fn load(store: &Served<SqliteBackend>, indexes: std::ops::Range<u64>) {
    for index in indexes {
        let key = format!("{:020}", index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        store
            .apply(&[entry(index, &key, &"v".repeat(1000))])
            .unwrap();
    }
}

#[test]
fn a_checkpoint_empties_the_wal_and_reports_what_it_moved() {
    let (_dir, store) = fixture(LARGE_THRESHOLD);
    load(&store, 1..300);
    let before = store.sizes();
    let report = store.checkpoint().unwrap().unwrap();
    assert_eq!(report.wal_bytes_before, before.wal.unwrap());
    assert!(report.wal_bytes_before > 300 * 1000);
    assert_eq!(report.wal_bytes_after, 0);
    assert_eq!(report.database_bytes_before, before.database);
    assert_eq!(report.database_bytes_after, store.sizes().database);
    assert!(report.database_bytes_after > report.database_bytes_before);
    assert_eq!(report.checkpointed_pages, report.wal_pages);
    let frame = u64::from(sqlite::PAGE_BYTES) + 24;
    assert_eq!(report.wal_bytes_before, 32 + report.wal_pages * frame);
    assert_eq!(store.sizes().wal, Some(0));
    load(&store, 300..310);
    assert_eq!(store.checkpoint().unwrap().unwrap().wal_bytes_after, 0);
}

/// The client of a write waits while these pages are written, so their number matters.
#[test]
fn a_new_value_adds_its_page_and_those_of_the_count_and_the_position_to_the_log() {
    let (_dir, store) = fixture(LARGE_THRESHOLD);
    store.apply(&[entry(1, "a", "1")]).unwrap();
    let before = store.sizes().wal.unwrap();
    store.apply(&[entry(2, "a", "2")]).unwrap();
    let frame = u64::from(sqlite::PAGE_BYTES) + 24;
    assert_eq!(store.sizes().wal.unwrap(), before + 3 * frame);
}

#[test]
fn the_log_stays_short_under_constant_load_with_readers() {
    const THRESHOLD: u64 = 1 << 20;
    let (_dir, store) = fixture(THRESHOLD);
    let (store, stop) = (&store, &AtomicBool::new(false));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(move || {
                let range = Range {
                    limit: 10,
                    max_bytes: 1 << 20,
                    ..Range::default()
                };
                while !stop.load(Ordering::Relaxed) {
                    store.scan(&range).unwrap();
                }
            });
        }
        let page = u64::from(sqlite::PAGE_BYTES);
        let (mut index, mut written) = (0, 0);
        // Far more than may be in the log at once.
        while written < 300 * THRESHOLD {
            index += 1;
            load(store, index..index + 1);
            written += 2 * page;
        }
        stop.store(true, Ordering::Relaxed);
        // Without a reset, the file would be as long as all that was written.
        let length = store.sizes().wal.unwrap();
        assert!(length > 0 && length < written / 2, "{length} of {written}");
    });
}

#[test]
fn a_reader_of_an_old_state_keeps_the_log_and_no_writer() {
    let (dir, store) = fixture(1 << 20);
    load(&store, 1..10);
    let reader = Connection::open(dir.path().join("state-machine.db")).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    let count = |reader: &Connection| -> i64 {
        let sql = "SELECT count(*) FROM state_machine_kv";
        reader.query_row(sql, [], |row| row.get(0)).unwrap()
    };
    assert_eq!(count(&reader), 9);
    load(&store, 10..1000);
    assert!(store.sizes().wal.unwrap() > 2 << 20);
    let blocked = store.checkpoint().unwrap_err();
    assert!(matches!(blocked, StorageError::Pinned { .. }), "{blocked}");
    assert_eq!(count(&reader), 9);
    reader.execute_batch("COMMIT").unwrap();
    assert_eq!(store.checkpoint().unwrap().unwrap().wal_bytes_after, 0);
    assert_eq!(count(&reader), 999);
}

#[test]
fn applying_slows_down_for_a_copy_and_for_no_other_reader() {
    let (dir, store) = fixture(16 << 10);
    let reader = Connection::open(dir.path().join("state-machine.db")).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    let count = "SELECT count(*) FROM state_machine_kv";
    let rows: i64 = reader.query_row(count, [], |row| row.get(0)).unwrap();
    assert_eq!(rows, 0);
    let copying = copy::Copying::begin(&store.inner.database.copying);
    load(&store, 1..2);
    assert!(store.pause().is_zero(), "the log is short");
    let mut pauses = Vec::new();
    for index in 2..200 {
        load(&store, index..index + 1);
        pauses.push(store.pause());
    }
    assert!(pauses.is_sorted(), "{pauses:?}");
    assert!(
        pauses
            .iter()
            .any(|pause| !pause.is_zero() && *pause < LONGEST_PAUSE)
    );
    assert_eq!(pauses.last(), Some(&LONGEST_PAUSE));
    drop(copying);
    assert!(store.pause().is_zero(), "a reader may be there for days");
}

/// Otherwise a checkpoint would blame another process, and the write-ahead log would grow without bound.
#[test]
fn a_digest_holds_the_log_as_a_copy_does() {
    let (_dir, store) = fixture(16 << 10);
    let mut seen = None;
    let mut viewed = || {
        load(&store, 1..200);
        seen = Some((
            store.pause(),
            store.inner.database.pinned_error().to_string(),
        ));
    };
    store.digest(&AtomicBool::new(false), &mut viewed).unwrap();
    let (pause, blamed) = seen.unwrap();
    assert_eq!(pause, LONGEST_PAUSE);
    assert!(blamed.contains("a digest"), "{blamed}");
}

#[test]
fn a_full_disk_undoes_the_batch_and_the_same_batch_succeeds_later() {
    let (_dir, store) = fixture(LARGE_THRESHOLD);
    load(&store, 1..20);
    // SQLite's own limit: the same error, at the same places.
    let limit = |pages: i64| {
        let writer = store.inner.database.writer.lock();
        let connection = &writer.as_ref().unwrap().connection;
        connection
            .pragma_update_and_check(None, "max_page_count", pages, |row| row.get::<_, i64>(0))
            .unwrap()
    };
    let pages = limit(1);
    let batch = [
        entry(20, "first", "small"),
        entry(21, "second", &"x".repeat(1 << 20)),
    ];
    for _ in 0..3 {
        let full = store.apply(&batch).unwrap_err();
        assert!(full.is_full(), "{full:?}");
        assert_eq!(store.get(&["first".to_owned()]).unwrap(), [None]);
        assert_eq!(store.applied().last_applied.unwrap().index, 19);
    }
    limit(pages + 10_000);
    store.apply(&batch).unwrap();
    let first = store.get(&["first".to_owned()]).unwrap();
    assert_eq!(first, [Some("small".to_owned())]);
    assert_eq!(store.applied().last_applied.unwrap().index, 21);
}

/// The snapshot of a node with 99 keys.
fn snapshot_in(dir: &TempDir) -> PathBuf {
    let (_dir, node) = fixture(LARGE_THRESHOLD);
    load(&node, 1..100);
    let snapshot = dir.path().join("snapshot");
    std::fs::File::create(&snapshot).unwrap();
    node.write_snapshot(&snapshot).unwrap();
    snapshot
}

#[test]
fn an_installed_snapshot_keeps_the_record_of_the_migration_and_no_old_log() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    let path = dir.path().join("state-machine.db");
    let record = "INSERT INTO aspen_migrations VALUES ('id', 'then', 'fingerprint', '{}')";
    let tool = Connection::open(&path).unwrap();
    tool.execute_batch(record).unwrap();
    drop(tool);
    let snapshot = snapshot_in(&dir);
    load(&store, 500..600);
    store.install_snapshot(&snapshot).unwrap();
    load(&store, 100..110);
    assert!(store.sizes().wal.unwrap() > 0);
    store.close().unwrap();
    drop(store);
    let reopened = Served::new(SqliteBackend::open(&path, 2).unwrap());
    assert_eq!(reopened.applied().last_applied.unwrap().index, 109);
    let about = reopened.inner.database.pool.read(|connection| {
        let records =
            "SELECT id || completed_at || source_fingerprint || record FROM aspen_migrations";
        let record: String = connection.query_row(records, [], |row| row.get(0))?;
        let sql = "SELECT count(*) FROM state_machine_kv";
        Ok((
            record,
            connection.query_row(sql, [], |row| row.get::<_, i64>(0))?,
        ))
    });
    assert_eq!(about.unwrap(), ("idthenfingerprint{}".to_owned(), 109));
}

/// The node tries again until the lock is gone.
#[test]
fn a_snapshot_that_a_lock_of_others_keeps_out_is_installed_afterwards() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    let snapshot = snapshot_in(&dir);
    let path = dir.path().join("state-machine.db");
    // This connection has no lock and no write-ahead log yet. It would find the new database's log, and
    // checkpoint that log into the old file.
    let unused = Connection::open(&path).unwrap();
    let kept_out = store.install_snapshot(&snapshot).unwrap_err();
    assert!(kept_out.locked().is_some(), "{kept_out}");
    drop(unused);
    let tool = Connection::open(path).unwrap();
    for (index, begin) in [
        (500, "BEGIN IMMEDIATE"),
        (501, "BEGIN; SELECT count(*) FROM state_machine_kv"),
    ] {
        load(&store, index..index + 1);
        tool.execute_batch(begin).unwrap();
        let kept_out = store.install_snapshot(&snapshot).unwrap_err();
        assert!(kept_out.locked().is_some(), "{begin}: {kept_out}");
        assert_eq!(store.applied().last_applied.unwrap().index, index);
        tool.execute_batch("COMMIT").unwrap();
    }
    let idle = store.install_snapshot(&snapshot).unwrap_err();
    assert!(matches!(idle, StorageError::InUse { .. }), "{idle}");
    drop(tool);
    store.install_snapshot(&snapshot).unwrap();
    load(&store, 100..110);
    assert_eq!(store.applied().last_applied.unwrap().index, 109);
}

#[test]
fn a_legacy_file_works_and_takes_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    let legacy = Connection::open(&path).unwrap();
    legacy.pragma_update(None, "page_size", 4096).unwrap();
    legacy.pragma_update(None, "journal_mode", "WAL").unwrap();
    legacy.execute_batch(sqlite::SCHEMA).unwrap();
    legacy
        .execute_batch("INSERT INTO state_machine_kv VALUES ('', 'empty'), ('a', 'b')")
        .unwrap();
    drop(legacy);
    let store = Served::new(SqliteBackend::open(&path, 2).unwrap());
    assert_eq!(store.applied(), Applied::default());
    load(&store, 1..100);
    let snapshot = dir.path().join("snapshot");
    std::fs::File::create(&snapshot).unwrap();
    let covered = store.write_snapshot(&snapshot).unwrap();
    load(&store, 100..120);
    assert_eq!(store.install_snapshot(&snapshot).unwrap(), covered);
    assert_eq!(covered.last_applied.unwrap().index, 99);
    let values = store.get(&[String::new(), "a".to_owned()]).unwrap();
    assert_eq!(values, [Some("empty".to_owned()), Some("b".to_owned())]);
}

#[test]
fn closing_ends_a_snapshot_that_is_being_made() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    load(&store, 1..2000);
    store.inner.database.stop.store(true, Ordering::Relaxed);
    store.inner.database.wal_monitor.stop();
    let snapshot = dir.path().join("snapshot");
    std::fs::File::create(&snapshot).unwrap();
    let ended = store.write_snapshot(&snapshot);
    assert!(matches!(ended, Err(StorageError::Closed)));
    store.close().unwrap();
}

/// Regression test: SQLite ended the transaction at the failed read, and each row was then committed alone.
#[test]
fn a_read_that_fails_once_does_not_split_a_transaction() {
    use std::os::unix::fs::FileExt as _;
    /// The checksum of the fifth page, which holds the index of the metadata.
    const CHECKSUM_AT: usize = 5 * 4096 - 16;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    create_empty(&path).unwrap();
    let intact = std::fs::read(&path).unwrap()[CHECKSUM_AT];
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[!intact], CHECKSUM_AT as u64).unwrap();
    let monitor = Arc::new(WalMonitor::new(LARGE_THRESHOLD));
    let mut writer = SqliteWriter::open(&path, &monitor).unwrap();
    let repair = move || file.write_all_at(&[intact], CHECKSUM_AT as u64).unwrap();
    writer.connection.rollback_hook(Some(repair)).unwrap();
    let was_split = writer.transaction(None, |connection| Ok(connection.is_autocommit()));
    assert!(!was_split.unwrap().unwrap());
    assert_eq!(std::fs::read(&path).unwrap()[CHECKSUM_AT], intact);
}
