//! The row checksum follows every change, and every read of all rows is compared with it.

use std::sync::atomic::AtomicBool;

use super::{Backend, Fixture, entry, file, once, open, scrub, set};
use crate::store::eviction::MAX_RECORDS;
use crate::store::{StorageError, verify_snapshot};
use aspen_base::model::checksum::CHECKSUM;
use aspen_base::model::entry::{Entry, Plain, Request, Transaction};

fn with_ttl(index: u64, key: &str) -> Entry {
    let transaction = Transaction {
        expect: Vec::new(),
        set: vec![(key.to_owned(), "brief".to_owned(), Some(60))],
        delete: Vec::new(),
    };
    entry(index, Request::Transaction(transaction))
}

fn every_kind_of_change() -> Vec<Entry> {
    let delete = |key: &str| Request::Delete { key: key.into() };
    let mut entries = vec![
        set(1, "a", "first"),
        set(2, "a", "second"),
        entry(3, delete("a")),
        entry(4, delete("absent")),
        with_ttl(5, "expires"),
        with_ttl(6, "permanent"),
        set(7, "permanent", "BALANCE-1000"),
        entry(
            8,
            Request::Expire {
                keys: vec![("expires".into(), 5)],
            },
        ),
        with_ttl(9, "stays"),
        entry(10, Request::Level { level: 1 }),
    ];
    for index in 11..13 {
        let (cluster, anew) = (format!("cluster {index}"), true);
        entries.push(entry(index, Request::Name { cluster, anew }));
    }
    let evicting = 13..15 + MAX_RECORDS;
    let delete = || Plain::Delete {
        key: "absent".into(),
    };
    entries.extend(evicting.map(|index| once(index, &format!("once {index}"), delete())));
    entries
}

/// Closes the file, lets `change` work on it, and opens it again.
fn behind_its_back(fixture: &mut Fixture, change: impl FnOnce(&std::path::Path)) {
    fixture.store.close().unwrap();
    change(&file(fixture.backend, fixture.dir.path()));
    fixture.store = open(fixture.backend, fixture.dir.path());
}

fn sql(path: &std::path::Path, sql: &str) {
    rusqlite::Connection::open(path)
        .unwrap()
        .execute_batch(sql)
        .unwrap();
}

fn remove_checksum(fixture: &mut Fixture) {
    let backend = fixture.backend;
    behind_its_back(fixture, |path| match backend {
        Backend::Sqlite => sql(
            path,
            &format!("DELETE FROM state_machine_meta WHERE key = '{CHECKSUM}'"),
        ),
        _ => {
            let database = redb::Database::open(path).unwrap();
            let write = database.begin_write().unwrap();
            let table = redb::TableDefinition::<&str, &[u8]>::new("sm_meta");
            write.open_table(table).unwrap().remove(CHECKSUM).unwrap();
            write.commit().unwrap();
        }
    });
}

fn flip_balance(path: &std::path::Path) {
    let mut bytes = std::fs::read(path).unwrap();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"BALANCE-1000") {
            bytes[at + 8] ^= 8;
        }
    }
    std::fs::write(path, bytes).unwrap();
}

fn assert_no_full_read_succeeds(fixture: &Fixture) {
    let store = fixture.store.as_ref();
    let results: [Result<(), StorageError>; 4] = [
        store.digest(&AtomicBool::new(false), &mut || {}).map(drop),
        scrub(store, false, &mut || {}).map(drop),
        store
            .write_snapshot(&fixture.empty_file("snapshot"))
            .map(drop),
        store
            .compact(&fixture.empty_file("compacted"), &|_, _| Ok(Vec::new()))
            .map(drop),
    ];
    for (n, result) in results.into_iter().enumerate() {
        let corruption = result.as_ref().err().and_then(StorageError::corruption);
        assert!(
            corruption.is_some(),
            "{:?}, read {n}: {result:?}",
            fixture.backend
        );
    }
}

#[test]
fn every_kind_of_change_keeps_the_checksum_right_and_a_snapshot_carries_it() {
    for fixture in Fixture::all() {
        for entry in every_kind_of_change() {
            fixture.store.apply(&[entry]).unwrap();
            assert!(fixture.store.has_checksum().unwrap());
            super::digest(fixture.store.as_ref());
        }
        for (n, other) in Fixture::on_disk().iter().enumerate() {
            let snapshot = other.empty_file(&format!("snapshot {n}"));
            fixture.store.write_snapshot(&snapshot).unwrap();
            other.store.install_snapshot(&snapshot).unwrap();
            assert!(other.store.has_checksum().unwrap());
            scrub(other.store.as_ref(), false, &mut || {}).unwrap();
        }
        let snapshot = fixture.empty_file("snapshot");
        fixture.store.write_snapshot(&snapshot).unwrap();
        flip_balance(&snapshot);
        assert!(
            verify_snapshot(&snapshot)
                .unwrap_err()
                .corruption()
                .is_some()
        );
    }
}

#[test]
fn a_flipped_value_fails_every_full_read_even_after_it_is_overwritten() {
    for is_overwritten in [false, true] {
        for mut fixture in Fixture::on_disk() {
            // More than the root page, which redb checks when it opens the file.
            let filler = (100..400).map(|index| set(index, &format!("z{index}"), &"v".repeat(99)));
            let entries: Vec<_> = every_kind_of_change().into_iter().chain(filler).collect();
            fixture.store.apply(&entries).unwrap();
            behind_its_back(&mut fixture, flip_balance);
            if is_overwritten {
                let written = fixture.store.apply(&[set(400, "permanent", "new")]);
                // On SQLite, the checksum of the page stops the write.
                assert_eq!(written.is_ok(), fixture.backend == Backend::Redb);
            }
            assert_no_full_read_succeeds(&fixture);
        }
    }
}

#[test]
fn a_redb_file_without_a_checksum_is_held_against_those_of_its_pages() {
    let mut fixture = Fixture::new(Backend::Redb);
    let filler = (2..400).map(|index| set(index, &format!("z{index}"), &"v".repeat(99)));
    let entries: Vec<_> = [set(1, "a", "BALANCE-1000")]
        .into_iter()
        .chain(filler)
        .collect();
    fixture.store.apply(&entries).unwrap();
    remove_checksum(&mut fixture);
    behind_its_back(&mut fixture, flip_balance);
    assert_no_full_read_succeeds(&fixture);
}

#[test]
fn ttls_idempotent_writes_and_metadata_are_covered_and_an_edit_can_be_accepted() {
    for edit in [
        "UPDATE aspen_expiry SET ttl = 61",
        "DELETE FROM aspen_idempotency WHERE log_index = 20",
        "UPDATE state_machine_meta SET value = CAST('other' AS BLOB) WHERE key = 'aspen_cluster'",
        "INSERT INTO state_machine_kv VALUES ('added', '')",
    ] {
        let mut fixture = Fixture::new(Backend::Sqlite);
        fixture.store.apply(&every_kind_of_change()).unwrap();
        behind_its_back(&mut fixture, |path| sql(path, edit));
        assert_no_full_read_succeeds(&fixture);
        scrub(fixture.store.as_ref(), true, &mut || {}).unwrap();
        scrub(fixture.store.as_ref(), false, &mut || {}).unwrap();
    }
}

#[test]
fn a_file_without_a_checksum_gets_one_while_entries_are_applied() {
    for mut fixture in Fixture::on_disk() {
        let entries = every_kind_of_change();
        fixture.store.apply(&entries[..5]).unwrap();
        remove_checksum(&mut fixture);
        let store = fixture.store.as_ref();
        store.apply(&entries[5..7]).unwrap();
        assert!(!store.has_checksum().unwrap());
        scrub(store, false, &mut || {
            drop(store.apply(&entries[7..]).unwrap())
        })
        .unwrap();
        assert!(store.has_checksum().unwrap());
        super::digest(store);
    }
}
