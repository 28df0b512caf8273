//! Compares page-by-page reads with what the redb library reads from the same file.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use common::fixture;
use proptest::prelude::*;

use super::*;
use crate::datafile::reader::tests::{by_redb, checked, scan};
use crate::redb::read::EntryScan;
use crate::rows::metadata::Metadata;

fn open(path: &Path, role: FileRole) -> Result<Source, SourceError> {
    LockedSource::lock(path, Arc::default())?.open_page_by_page(role)
}

/// Fails if `source` cannot be read, and panics if redb reads something else.
fn compare_with_redb(source: Source) -> Result<(), SourceError> {
    let mut writes = Vec::new();
    source.scan_idempotency(&mut |index, key, record| {
        writes.push((index, key.to_owned(), record.to_vec()));
        Ok(())
    })?;
    let (path, metadata, pairs) = (source.path(), source.metadata()?, scan(&source)?);
    assert_eq!(source.rows()?, pairs.len() as u64);
    assert!(Some(pairs) == by_redb::pairs(path));
    assert_eq!(writes, by_redb::idempotent_writes(path).unwrap_or_default());
    let records = by_redb::records(path, tables::META).unwrap();
    assert_eq!(metadata.records, Metadata::new(records).unwrap().records);
    Ok(())
}

fn entries(source: &Source, which: EntryScan) -> Vec<(u64, Vec<u8>)> {
    let mut entries = Vec::new();
    let scanned = source.scan_entries(which, &mut |index, entry| {
        entries.push((index, entry.to_vec()));
        Ok(())
    });
    scanned.map(|()| entries).unwrap()
}

#[test]
fn every_stored_file_is_read_or_refused_as_redb_does() {
    let sets = ["golden", "legacy"].into_iter().chain(fixture::RELEASES);
    let (mut read, mut refused) = (0, 0);
    for fixture in sets.flat_map(fixture::all) {
        let (dir, name) = (fixture.unpack(), &fixture.name);
        let path = dir.join("state-machine.redb");
        if File::open(&path).is_ok_and(|file| Header::read(&file).is_ok()) {
            let ours = open(&path, FileRole::StateMachine).and_then(compare_with_redb);
            let whole = checked(&path, FileRole::StateMachine);
            let whole = whole.and_then(|source| source.metadata().and(scan(&source)));
            assert_eq!(ours.is_ok(), whole.is_ok(), "{name}");
            *(if ours.is_ok() {
                &mut read
            } else {
                &mut refused
            }) += 1;
        }
        let path = dir.join("raft-log.redb");
        if let Some(mut judge) = by_redb::entries(&path) {
            let ours = open(&path, FileRole::RaftLog).unwrap();
            assert_eq!(
                ours.log_records().ok(),
                by_redb::records(&path, tables::RAFT_META)
            );
            for first in [0, 255, 256, 1000, u64::MAX] {
                let rest = &judge[judge.partition_point(|entry| entry.0 < first)..];
                assert!(entries(&ours, EntryScan::From(first)) == rest, "{name}");
            }
            judge.reverse();
            assert!(entries(&ours, EntryScan::Backwards) == judge, "{name}");
        }
    }
    assert!(read > 60 && refused >= 10, "{read} {refused}");
}

#[test]
fn a_flipped_bit_gives_an_error_or_the_right_response() {
    for name in ["ordinary-redb-2.6-clean", "ordinary-redb-4.6-clean"] {
        let dir = fixture::one("golden", name).unpack();
        let path = dir.join("state-machine.redb");
        let rows = by_redb::pairs(&path).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        let used = (0..bytes.len()).filter(|at| !matches!(bytes[*at], 0 | 255));
        let used = Vec::from_iter(used);
        let mut noticed = 0;
        for at in (0..320).chain(used.iter().copied().step_by(used.len() / 300)) {
            let flipped = bytes[at] ^ (1 << (at % 8));
            file.write_all_at(&[flipped], at as u64).unwrap();
            if let Ok(source) = open(&path, FileRole::StateMachine) {
                if let Ok(found) = scan(&source) {
                    assert!(found == rows, "{name} at {at}");
                } else {
                    noticed += 1;
                    for (key, value) in rows.iter().step_by(7) {
                        let found = source.get(key).ok();
                        assert!(found.is_none_or(|found| found.as_ref() == Some(value)));
                    }
                }
            }
            file.write_all_at(&bytes[at..=at], at as u64).unwrap();
        }
        assert!(noticed > 10, "{name}: {noticed}");
    }
}

/// Sets and removes keys with one release of redb.
macro_rules! write_with {
    ($redb:ident, $path:expr, $changes:expr) => {{
        let database = $redb::Database::create($path).unwrap();
        let write = database.begin_write().unwrap();
        let meta = $redb::TableDefinition::<&str, &[u8]>::new(tables::META);
        write.open_table(meta).unwrap();
        let pairs = $redb::TableDefinition::<&str, &str>::new(tables::KV);
        let mut pairs = write.open_table(pairs).unwrap();
        for (key, length) in $changes {
            match length {
                Some(length) => pairs.insert(&**key, &*"v".repeat(*length)).unwrap(),
                None => pairs.remove(&**key).unwrap(),
            };
        }
        drop(pairs);
        write.commit().unwrap();
    }};
}

/// Long keys make deep trees.
fn key() -> impl Strategy<Value = String> {
    let padding = prop::sample::select(&[0, 900][..]);
    (padding, "[ab\0é]{0,4}").prop_map(|(padding, end)| "a".repeat(padding) + &end)
}

proptest! {
    #![proptest_config(common::seed::cases(16))]

    #[test]
    fn lookups_and_scans_from_any_key_agree_with_redb(
        changes in prop::collection::vec((key(), prop::option::weighted(0.8, 0..6000_usize)), 0..400),
        asked in prop::collection::vec(key(), 30),
    ) {
        let dir = fixture::quick_scratch();
        write_with!(redb2, dir.join("2"), &changes);
        write_with!(redb, dir.join("3"), &changes);
        for path in [dir.join("2"), dir.join("3")] {
            let source = open(&path, FileRole::StateMachine).unwrap();
            let (rows, ours) = (by_redb::pairs(&path).unwrap(), CheckedPairs::of(&source).unwrap());
            for key in &asked {
                let row = rows.iter().find(|row| row.0 == *key);
                prop_assert_eq!(ours.get(key).unwrap(), row.map(|row| row.1.clone()));
                let mut found = Vec::new();
                ours.scan(key, &mut |key, value| {
                    found.push((key.to_owned(), value.to_owned()));
                    Ok(())
                }).unwrap();
                prop_assert!(found == rows[rows.partition_point(|row| row.0 < *key)..]);
            }
        }
    }
}
