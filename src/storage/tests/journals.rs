//! SQLite plays a rollback journal into whatever database it finds beside it. None of another database
//! gets into a snapshot, wherever it lies.

use std::path::Path;

use super::{Bed, Engine, contents, file, set};
use crate::fs::names::sqlite_companions;
use crate::storage::{discard_snapshot, inspect_snapshot};

/// A state machine with long values.
fn filled() -> Bed {
    let bed = Bed::new(Engine::Sqlite);
    let long = "v".repeat(1000);
    let entries: Vec<_> = (1..=100)
        .map(|n| set(n, &format!("key-{n:03}"), &long))
        .collect();
    bed.store.apply(&entries).unwrap();
    bed
}

/// What a program leaves beside a database that is killed in a transaction. The database is like the
/// one at `like`, with other values, which the journal would bring back.
fn journal_of_another(like: &Path) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("another.db");
    std::fs::copy(like, &path).unwrap();
    let connection = rusqlite::Connection::open(&path).unwrap();
    // The last change is larger than the cache: a part of it is in the file, and the journal counts.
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
    let sent = contents(&*other.store);
    for bed in Bed::all() {
        bed.store.apply(&[set(1, "old", "value")]).unwrap();
        let before = contents(&*bed.store);
        let arrive = || {
            let snapshot = bed.empty_file("snapshot");
            other.store.write_snapshot(&snapshot).unwrap();
            snapshot
        };
        let snapshot = arrive();
        let [_, _, journal] = sqlite_companions(&snapshot);
        std::fs::write(journal, journal_of_another(&snapshot)).unwrap();
        // In the order in which the node does it (`raft/network/snapshot.rs`).
        let inspected = inspect_snapshot(&snapshot);
        let installed = inspected.and_then(|_| bed.store.install_snapshot(&snapshot));
        discard_snapshot(&snapshot).unwrap();
        let wanted = if installed.is_ok() { &sent } else { &before };
        assert!(contents(&*bed.store) == *wanted, "{:?}", bed.engine);
        // Where it was refused, it is sent again.
        bed.store.install_snapshot(&arrive()).unwrap();
        assert!(contents(&*bed.store) == sent, "{:?}", bed.engine);
    }
}

#[test]
fn a_rollback_journal_beside_the_database_does_not_get_into_the_snapshot_that_replaces_it() {
    let (other, mut bed) = (filled(), Bed::new(Engine::Sqlite));
    bed.store.apply(&[set(1, "old", "value")]).unwrap();
    let snapshot = bed.empty_file("snapshot");
    other.store.write_snapshot(&snapshot).unwrap();
    let [_, _, journal] = sqlite_companions(&file(Engine::Sqlite, bed.dir.path()));
    std::fs::write(&journal, journal_of_another(&snapshot)).unwrap();
    bed.store.install_snapshot(&snapshot).unwrap();
    bed.reopen();
    assert!(contents(&*bed.store) == contents(&*other.store));
    assert!(!journal.exists());
}
