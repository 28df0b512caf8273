//! Tests the decision table in three ways: row by row, as properties of every possible inventory,
//! and with real files.

mod altered_copies;
mod commands;
mod concurrent_changes;
mod on_disk;

use std::path::PathBuf;

use aspen::internal::datafile::Identity;
use aspen::internal::migration::{Decision, Inventory, RedbFile, SqliteFile, StartRefusal, decide};
use aspen::internal::rows::FileKind;
use aspen::{Backend, Record};
use proptest::prelude::*;

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";

fn redb(version: u8, fingerprint: &str) -> Option<RedbFile> {
    Some(RedbFile {
        identity: Identity {
            kind: FileKind::Redb,
            fingerprint: fingerprint.to_owned(),
            version: Some(version),
            closed_cleanly: true,
            recovers: false,
            length: 4096,
        },
        linked: false,
    })
}

/// A SQLite file with the record of a migration from `fingerprint`, or without a record.
fn sqlite(fingerprint: Option<&str>) -> Option<SqliteFile> {
    let record = fingerprint.map(|fingerprint| {
        serde_json::from_value::<Record>(serde_json::json!({
            "id": "1", "program": "aspen-migrate 0.1.0", "uid": 0, "host": "h",
            "started_at": "2026-01-01T00:00:00Z", "completed_at": "2026-01-01T00:00:01Z",
            "from": "redb", "to": "sqlite", "source": R, "source_bytes": 4096,
            "source_fingerprint": fingerprint, "source_closed_cleanly": true, "target": S,
            "keys": 0, "checksum": "0", "verified": "full", "last_applied": null,
            "seconds": {"check": 0.0, "backup": 0.0, "copy": 0.0, "verify": 0.0, "total": 0.0},
        }))
        .unwrap()
    });
    Some(SqliteFile {
        record,
        backup: false,
    })
}

fn inventory(redb: Option<RedbFile>, sqlite: Option<SqliteFile>) -> Inventory {
    Inventory {
        redb,
        sqlite,
        log: None,
        leftovers: vec![],
        orphans: vec![],
        restoring: false,
    }
}

#[test]
fn each_row_of_the_decision_table_gives_the_expected_decision() {
    use Backend::{Memory, Redb, Sqlite};
    use Decision::{FinishRetiring, FreshRedb, FreshSqlite, Migrate, OpenSqlite, UpgradeRedb};
    let refuse = Decision::Refuse;
    let open = Decision::OpenRedb { hard_linked: false };
    let (a, none) = (Some("a"), None);
    let table = [
        (Sqlite, None, None, FreshSqlite),
        (Sqlite, None, sqlite(none), OpenSqlite),
        (Sqlite, None, sqlite(a), OpenSqlite),
        (Sqlite, redb(2, "a"), None, Migrate),
        (Sqlite, redb(3, "a"), None, Migrate),
        (Sqlite, redb(2, "a"), sqlite(a), FinishRetiring),
        (Sqlite, redb(3, "a"), sqlite(a), FinishRetiring),
        (
            Sqlite,
            redb(2, "b"),
            sqlite(a),
            refuse(StartRefusal::Conflict),
        ),
        (
            Sqlite,
            redb(2, "a"),
            sqlite(none),
            refuse(StartRefusal::Conflict),
        ),
        (Redb, None, None, FreshRedb),
        (Redb, redb(3, "a"), None, open),
        (Redb, redb(2, "a"), None, UpgradeRedb),
        (Redb, None, sqlite(none), refuse(StartRefusal::MigratedAway)),
        (Redb, None, sqlite(a), refuse(StartRefusal::MigratedAway)),
        (
            Redb,
            redb(2, "a"),
            sqlite(a),
            refuse(StartRefusal::RollbackUnfinished),
        ),
        (
            Redb,
            redb(3, "b"),
            sqlite(none),
            refuse(StartRefusal::RollbackUnfinished),
        ),
        (Memory, redb(2, "b"), sqlite(a), Decision::Memory),
        (Memory, None, None, Decision::Memory),
    ];
    for (backend, redb, sqlite, expected) in table {
        let row = format!("{backend:?} {redb:?} {sqlite:?}");
        assert_eq!(decide(backend, &inventory(redb, sqlite)), expected, "{row}");
    }
}

#[test]
fn the_decision_to_open_a_redb_file_records_that_the_file_has_a_hard_link() {
    let mut linked = redb(3, "a");
    linked.as_mut().unwrap().linked = true;
    let decision = decide(Backend::Redb, &inventory(linked, None));
    assert_eq!(decision, Decision::OpenRedb { hard_linked: true });
}

#[test]
fn an_orphaned_write_ahead_log_blocks_only_a_new_sqlite_database() {
    let mut orphaned = inventory(redb(2, "a"), None);
    orphaned.orphans = vec![PathBuf::from("state-machine.db-wal")];
    let refused = Decision::Refuse(StartRefusal::OrphanedCompanions);
    assert_eq!(decide(Backend::Sqlite, &orphaned), refused);
    assert_eq!(decide(Backend::Redb, &orphaned), Decision::UpgradeRedb);
    orphaned.redb = None;
    assert_eq!(decide(Backend::Sqlite, &orphaned), refused);
}

#[test]
fn a_backup_under_the_name_of_the_state_machine_is_refused() {
    for redb in [None, redb(2, "a")] {
        let mut found = inventory(redb, sqlite(Some("a")));
        found.sqlite.as_mut().unwrap().backup = true;
        let refused = Decision::Refuse(StartRefusal::BackupInPlace);
        assert_eq!(decide(Backend::Sqlite, &found), refused);
    }
}

#[test]
fn no_node_starts_on_an_unfinished_restore() {
    for backend in [Backend::Sqlite, Backend::Redb, Backend::Memory] {
        let mut found = inventory(None, None);
        found.restoring = true;
        let refused = Decision::Refuse(StartRefusal::RestoreUnfinished);
        assert_eq!(decide(backend, &found), refused);
    }
}

fn any_backend() -> impl Strategy<Value = Backend> {
    prop_oneof![
        Just(Backend::Sqlite),
        Just(Backend::Redb),
        Just(Backend::Memory)
    ]
}

fn any_inventory() -> impl Strategy<Value = Inventory> {
    let fingerprint = || prop_oneof![Just("a"), Just("b"), Just("")];
    let redb = (2..=3_u8, fingerprint(), any::<[bool; 2]>()).prop_map(
        |(version, fingerprint, [linked, clean])| {
            let mut file = redb(version, fingerprint).unwrap();
            file.linked = linked;
            file.identity.closed_cleanly = clean;
            file
        },
    );
    let sqlite = prop::option::of(fingerprint()).prop_map(|print| sqlite(print).unwrap());
    let paths = || prop::collection::vec(Just(PathBuf::from("some-file")), 0..3);
    let parts = (
        prop::option::of(redb),
        prop::option::of(sqlite),
        paths(),
        paths(),
    );
    parts.prop_map(|(redb, sqlite, leftovers, orphans)| Inventory {
        redb,
        sqlite,
        log: None,
        leftovers,
        orphans,
        restoring: false,
    })
}

/// Whether the SQLite file says that it was made from the redb file that is there.
fn made_from(found: &Inventory) -> bool {
    let record = found.sqlite.as_ref().and_then(|file| file.record.as_ref());
    match (record, &found.redb) {
        (Some(record), Some(redb)) => record.source_fingerprint == redb.identity.fingerprint,
        _ => false,
    }
}

proptest! {
    #![proptest_config(common::seed::cases(256))]
    #[test]
    fn every_inventory_gets_a_decision_that_fits_its_files(
        backend in any_backend(),
        found in any_inventory(),
    ) {
        let (r, s) = (found.redb.is_some(), found.sqlite.is_some());
        let decision = decide(backend, &found);
        let is_valid = match &decision {
            Decision::Memory => backend == Backend::Memory,
            // No new database is created beside existing data or an orphaned write-ahead log.
            Decision::FreshSqlite => {
                backend == Backend::Sqlite && !r && !s && found.orphans.is_empty()
            }
            Decision::FreshRedb => backend == Backend::Redb && !r && !s,
            // No backend is opened, and nothing is copied, while the other backend has data too.
            Decision::OpenSqlite => backend == Backend::Sqlite && s && !r,
            Decision::Migrate => {
                backend == Backend::Sqlite && r && !s && found.orphans.is_empty()
            }
            Decision::FinishRetiring => backend == Backend::Sqlite && made_from(&found),
            Decision::OpenRedb { hard_linked } => {
                let redb = found.redb.as_ref();
                let fits = |redb: &RedbFile| {
                    redb.identity.version == Some(3) && redb.linked == *hard_linked
                };
                backend == Backend::Redb && !s && redb.is_some_and(fits)
            }
            Decision::UpgradeRedb => {
                let version = found.redb.as_ref().and_then(|redb| redb.identity.version);
                backend == Backend::Redb && !s && version == Some(2)
            }
            // Every refusal has a reason.
            Decision::Refuse(StartRefusal::Conflict) => {
                backend == Backend::Sqlite && r && s && !made_from(&found)
            }
            Decision::Refuse(StartRefusal::MigratedAway) => backend == Backend::Redb && s && !r,
            Decision::Refuse(StartRefusal::RollbackUnfinished) => backend == Backend::Redb && s && r,
            Decision::Refuse(StartRefusal::BackupInPlace | StartRefusal::RestoreUnfinished) => false,
            Decision::Refuse(StartRefusal::OrphanedCompanions) => {
                backend == Backend::Sqlite && !s && !found.orphans.is_empty()
            }
        };
        prop_assert!(is_valid, "{decision:?}");
        // Leftovers are removed first, so they do not affect the decision.
        let swept = Inventory { leftovers: vec![], ..found.clone() };
        prop_assert_eq!(decide(backend, &swept), decision);
    }
}
