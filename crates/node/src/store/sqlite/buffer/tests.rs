#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use rusqlite::Connection;
use tempfile::TempDir;

use super::MAX_SPACE;
use crate::store::disk_reserve::SpaceRequest;
use crate::store::eviction::MAX_RECORDS;
use crate::store::sqlite::{SharedDatabase, SqliteBackend};
use crate::store::tests::model::{KEYS, key, request};
use crate::store::tests::{self, Backend, Fixture, Served, at, contents, digest, entry, once, set};
use crate::store::{Query, Range, StateMachine};
use aspen_base::model::entry::{Entry, Outcome, Payload, Plain, Request, Transaction};

fn open(dir: &TempDir) -> Served<SqliteBackend> {
    Served::new(SqliteBackend::open(&tests::file(Backend::Sqlite, dir.path()), 3).unwrap())
}

fn fixture() -> (TempDir, Served<SqliteBackend>) {
    let dir = tempfile::tempdir().unwrap();
    tests::make(Backend::Sqlite, &tests::file(Backend::Sqlite, dir.path()));
    let store = open(&dir);
    (dir, store)
}

fn stored_index(store: &Served<SqliteBackend>) -> Option<u64> {
    let applied = store.inner.database.applied.read().last_applied;
    applied.map(|last| last.index)
}

fn put_once(index: u64, idempotency_key: &str) -> Entry {
    let (key, value) = ("key".to_owned(), "value".to_owned());
    once(index, idempotency_key, Plain::Set { key, value })
}

/// How far a flush has come that runs beside the test's batches and reads.
#[derive(Clone, Copy, PartialEq)]
enum Flush {
    None,
    Begun,
    Committed,
}

impl Flush {
    fn step(self, database: &SharedDatabase) -> Self {
        let mut state = database.buffer.state.lock();
        match (self, state.flushing.clone()) {
            (Self::None, _) => {
                state.begin_flush();
                Self::Begun
            }
            (Self::Begun, Some(changes)) => {
                database.write_changes(&changes).unwrap();
                Self::Committed
            }
            _ => {
                state.end_flush();
                Self::None
            }
        }
    }

    fn finish(mut self, database: &SharedDatabase) -> Self {
        while self != Self::None {
            self = self.step(database);
        }
        self
    }
}

/// Asserts that every kind of read gives the same result on both.
fn assert_same_reads(store: &StateMachine, memory: &StateMachine, range: &Range, log: &[Entry]) {
    assert_eq!(store.applied(), memory.applied());
    assert_eq!(store.expiries().unwrap(), memory.expiries().unwrap());
    let keys = Vec::from_iter(KEYS.iter().map(|key| (*key).to_owned()));
    for query in [Query::Keys(&keys), Query::Page(range)] {
        let [found, wanted] = [store, memory].map(|it| format!("{:?}", it.read(query).unwrap()));
        assert_eq!(found, wanted);
    }
    let [found, wanted] = [store, memory].map(|it| {
        let read = it.read_keys(range).unwrap();
        let keys = Vec::from_iter(read.page.pairs.into_iter().map(|(key, _)| key));
        (read.index, keys, read.page.more)
    });
    assert_eq!(found, wanted);
    for (after, entry) in (0..).zip(log).step_by(5) {
        let key = match &entry.payload {
            Payload::Normal(Request::Idempotent(once)) => &once.key,
            _ => "unused",
        };
        let [found, wanted] = [store, memory].map(|it| {
            let recalled = it.recall(key, after).unwrap();
            let outlasts = [1, 2].map(|entries| recalled.outlasts(entries));
            (recalled.applied, recalled.own, recalled.newest, outlasts)
        });
        assert_eq!(found, wanted);
    }
}

proptest! {
    #![proptest_config(common::seed::cases(32))]

    #[test]
    fn buffer_and_database_do_what_the_memory_backend_does_at_every_point_of_a_flush(
        steps in prop::collection::vec((prop::collection::vec(request(), 1..12), 0..9), 1..24),
        prefix in key(),
        after in prop::option::of(key()),
        limit in 1_usize..5,
    ) {
        let range = Range { prefix, after, limit, max_bytes: usize::MAX };
        let ((dir, store), memory) = (fixture(), Fixture::new(Backend::Memory));
        let database = &store.inner.database;
        let (mut log, mut flush) = (Vec::new(), Flush::None);
        for (batch, then) in steps {
            let first = log.len();
            log.extend((first as u64..).zip(batch).map(|(index, it)| entry(index, it)));
            let entries = &log[first..];
            let effects = if then == 0 {
                flush = flush.finish(database);
                store.apply_entries(entries).unwrap()
            } else {
                let at_once = store.buffer_at_once(entries);
                at_once.unwrap_or_else(|| store.buffer_entries(entries).unwrap())
            };
            prop_assert_eq!(effects, memory.store.apply_entries(entries).unwrap());
            match then {
                1 | 2 => {
                    flush = flush.finish(database);
                    store.flush().unwrap();
                }
                3..7 => flush = flush.step(database),
                _ => {}
            }
            assert_same_reads(&store, &memory.store, &range, &log);
        }
        flush.finish(database);
        store.close().unwrap();
        // A digest also checks the row checksum.
        prop_assert_eq!(digest(&open(&dir)), digest(&memory.store));
    }
}

/// Each entry moves a counter on under a condition, and so reads what an earlier batch has written.
#[test]
fn batches_and_reads_miss_nothing_while_flushes_run() {
    const KEYS: u64 = 7;
    let (_dir, store) = fixture();
    let count = |index: u64| {
        let key = (index % KEYS).to_string();
        let before = index.checked_sub(KEYS).map(|it| it.to_string());
        let transaction = Transaction {
            expect: vec![("never set".to_owned(), None), (key.clone(), before)],
            set: vec![(key, index.to_string(), None)],
            delete: Vec::new(),
        };
        entry(index, Request::Transaction(transaction))
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = common::load::OnDrop(|| is_done.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                store.flush().unwrap();
            }
        });
        scope.spawn(|| {
            let all = Range {
                limit: 100,
                max_bytes: usize::MAX,
                ..Range::default()
            };
            while !is_done.load(Ordering::Relaxed) {
                let applied = store.applied().last_applied.map_or(0, |last| last.index);
                let read = store.read(Query::Page(&all)).unwrap();
                assert!(read.index >= applied);
                for (_, value) in read.page.pairs {
                    assert!(read.index - value.parse::<u64>().unwrap() < KEYS);
                }
            }
        });
        for first in (0..3000).step_by(5) {
            let batch = Vec::from_iter((first..first + 5).map(count));
            for effect in store.buffer_entries(&batch).unwrap() {
                assert_eq!(effect.outcome, Outcome::Done { deleted: 0 });
            }
        }
    });
}

#[test]
fn a_new_idempotency_key_needs_no_database_but_one_that_has_a_record_does() {
    let (_dir, store) = fixture();
    store.apply(&[put_once(0, "0")]).unwrap();
    assert!(store.buffer_at_once(&[put_once(1, "1")]).is_none());
    store.buffer_entries(&[put_once(1, "1")]).unwrap();
    for index in 2..4 * MAX_RECORDS {
        store.flush().unwrap();
        let oldest = index.saturating_sub(MAX_RECORDS).to_string();
        assert!(store.buffer_at_once(&[put_once(index, &oldest)]).is_none());
        let new = put_once(index, &index.to_string());
        assert!(store.buffer_at_once(&[new]).is_some());
    }
}

#[test]
fn a_failed_flush_loses_nothing_and_keeps_further_entries_out() {
    let (dir, store) = fixture();
    store.buffer_entries(&[set(1, "a", "1")]).unwrap();
    let shell = Connection::open(tests::file(Backend::Sqlite, dir.path())).unwrap();
    shell.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert!(store.flush().unwrap_err().locked().is_some());
    assert!(store.buffer_at_once(&[set(2, "b", "2")]).is_none());
    store.buffer_entries(&[set(2, "b", "2")]).unwrap_err();
    assert_eq!(contents(&store).len(), 1);
    // The log may be purged up to this result, and a snapshot must have every applied entry.
    assert_eq!(store.persist().unwrap(), None);
    store.write_snapshot(&dir.path().join("copy")).unwrap_err();
    drop(shell);
    store.buffer_entries(&[set(2, "b", "2")]).unwrap();
    assert_eq!(stored_index(&store), Some(1));
    assert_eq!(store.persist().unwrap(), Some(at(2)));
}

#[test]
fn the_buffer_is_bounded_and_its_space_is_reported() {
    let (_dir, store) = fixture();
    let value = "v".repeat(500_000);
    let each = SpaceRequest::bytes_of(&set(0, "key", &value));
    let mut most = 0;
    for index in 1..40 {
        store.buffer_entries(&[set(index, "key", &value)]).unwrap();
        let buffered = store.page_gauge()().buffered;
        assert_eq!(buffered, each * (index - stored_index(&store).unwrap_or(0)));
        most = most.max(buffered);
    }
    assert!((MAX_SPACE..MAX_SPACE + each).contains(&most));
}

#[test]
fn whatever_reads_or_syncs_the_whole_file_flushes_first() {
    let (dir, store) = fixture();
    let snapshot = dir.path().join("snapshot");
    std::fs::write(&snapshot, "").unwrap();
    let operations: [&dyn Fn(); _] = [
        &|| _ = digest(&store),
        &|| _ = tests::scrub(&store, false, &mut || {}).unwrap(),
        &|| _ = store.write_snapshot(&snapshot).unwrap(),
        &|| _ = store.checkpoint().unwrap(),
        &|| _ = store.persist().unwrap(),
        &|| store.close().unwrap(),
    ];
    for (index, operation) in (1..).zip(operations) {
        store.buffer_entries(&[set(index, "key", "value")]).unwrap();
        assert!(store.has_buffered());
        operation();
        assert_eq!(stored_index(&store), Some(index));
    }
}

#[test]
fn an_entry_that_changes_the_metadata_goes_to_the_database_with_all_before_it() {
    let (_dir, store) = fixture();
    store.buffer_entries(&[set(1, "a", "1")]).unwrap();
    let level = [entry(2, Request::Level { level: 1 })];
    assert!(store.buffer_at_once(&level).is_none());
    store.buffer_entries(&level).unwrap();
    assert_eq!(stored_index(&store), Some(2));
    assert_eq!(store.applied().feature_level, 1);
}

#[test]
fn a_snapshot_replaces_the_buffer_and_what_it_knows_of_the_records() {
    let ((dir, store), other) = (fixture(), Fixture::new(Backend::Memory));
    store.buffer_entries(&[put_once(1, "own")]).unwrap();
    store.flush().unwrap();
    store.buffer_entries(&[set(2, "buffered", "")]).unwrap();
    other.store.apply(&[put_once(1, "other")]).unwrap();
    let snapshot = dir.path().join("snapshot");
    std::fs::write(&snapshot, "").unwrap();
    other.store.write_snapshot(&snapshot).unwrap();
    store.install_snapshot(&snapshot).unwrap();
    let entries = [put_once(2, "other"), put_once(3, "own")];
    let wanted = other.store.apply_entries(&entries).unwrap();
    assert_eq!(store.buffer_entries(&entries).unwrap(), wanted);
    assert_eq!(digest(&store), digest(&other.store));
}
