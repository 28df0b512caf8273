//! SQLite applies a rollback journal to any database that it finds beside it. The journal of
//! another database must never change a snapshot.

use std::path::Path;

use super::{Backend, Fixture, contents, file, set};
use crate::store::{discard_snapshot, inspect_snapshot};
use aspen_base::fs::names::sqlite_companions;

/// A state machine with long values.
fn filled() -> Fixture {
    let fixture = Fixture::new(Backend::Sqlite);
    let long = "v".repeat(1000);
    let entries: Vec<_> = (1..=100)
        .map(|n| set(n, &format!("key-{n:03}"), &long))
        .collect();
    fixture.store.apply(&entries).unwrap();
    fixture
}

/// What a program leaves beside a database that is killed in a transaction. The database is like
/// the one at `like`, with other values, which the journal would bring back.
fn journal_of_another(like: &Path) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("another.db");
    std::fs::copy(like, &path).unwrap();
    let connection = rusqlite::Connection::open(&path).unwrap();
    // The last change is larger than the cache: a part of it is in the file, and the journal
    // counts.
    let changes = "PRAGMA journal_mode = DELETE; PRAGMA cache_size = 2;
        UPDATE state_machine_kv SET value = replace(value, 'v', 'w');
        BEGIN; UPDATE state_machine_kv SET value = replace(value, 'w', 'x');";
    connection.execute_batch(changes).unwrap();
    let [_, _, journal] = sqlite_companions(&path);
    std::fs::read(journal).unwrap()
}

#[test]
fn a_rollback_journal_beside_a_snapshot_that_arrives_changes_nothing() {
    let other = filled();
    let sent = contents(&other.store);
    for fixture in Fixture::all() {
        fixture.store.apply(&[set(1, "old", "value")]).unwrap();
        let before = contents(&fixture.store);
        let arrive = || {
            let snapshot = fixture.empty_file("snapshot");
            other.store.write_snapshot(&snapshot).unwrap();
            snapshot
        };
        let snapshot = arrive();
        let [_, _, journal] = sqlite_companions(&snapshot);
        std::fs::write(journal, journal_of_another(&snapshot)).unwrap();
        // The same order as on a node that receives a snapshot.
        let inspected = inspect_snapshot(&snapshot);
        let installed = inspected.and_then(|_| fixture.store.install_snapshot(&snapshot));
        discard_snapshot(&snapshot).unwrap();
        let wanted = if installed.is_ok() { &sent } else { &before };
        assert!(contents(&fixture.store) == *wanted, "{:?}", fixture.backend);
        // A snapshot that was refused is sent again.
        fixture.store.install_snapshot(&arrive()).unwrap();
        assert!(contents(&fixture.store) == sent, "{:?}", fixture.backend);
    }
}

#[test]
fn a_rollback_journal_beside_the_database_does_not_get_into_the_snapshot_that_replaces_it() {
    let (other, mut fixture) = (filled(), Fixture::new(Backend::Sqlite));
    fixture.store.apply(&[set(1, "old", "value")]).unwrap();
    let snapshot = fixture.empty_file("snapshot");
    other.store.write_snapshot(&snapshot).unwrap();
    let [_, _, journal] = sqlite_companions(&file(Backend::Sqlite, fixture.dir.path()));
    std::fs::write(&journal, journal_of_another(&snapshot)).unwrap();
    fixture.store.install_snapshot(&snapshot).unwrap();
    fixture.reopen();
    assert!(contents(&fixture.store) == contents(&other.store));
    assert!(!journal.exists());
}
