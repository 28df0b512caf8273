//! The reserve, and the claims of writes.

#![allow(clippy::unwrap_used)]

use super::*;
use aspen_base::fs;

const MIB: u64 = 1 << 20;

/// A volume of 64 MiB that is never measured again.
fn small_volume(free: u64, files: Files, pages: Pages) -> SpaceAccount {
    let latest = Some(Measurement::of(free, 64 * MIB, files, pages));
    SpaceAccount {
        dir: DataDir::new("/data"),
        ledger: Mutex::new(Ledger {
            latest,
            ..Ledger::default()
        }),
        backups: Arc::default(),
    }
}

fn put(bytes: usize) -> SpaceRequest {
    let (key, value) = ("k".to_owned(), "v".repeat(bytes));
    SpaceRequest::of(&Request::Set { key, value })
}

fn delete(keys: usize) -> SpaceRequest {
    let (set, delete) = (Vec::new(), vec!["k".to_owned(); keys]);
    SpaceRequest::of(&Request::Batch { set, delete })
}

#[test]
fn the_reserve_is_a_unit_and_what_the_files_can_still_grow_by() {
    let reserve = |size, files, pages| Measurement::of(0, size, files, pages).space.reserved / MIB;
    let (files, pages) = (Files::default(), Pages::default());
    assert_eq!(reserve(64 * MIB, files, pages), 12);
    assert_eq!(reserve(1 << 40, files, pages), 96);
    let (wal, log_wal) = (30 * MIB, 8 * MIB);
    assert_eq!(reserve(1 << 40, Files { wal, ..files }, pages), 66);
    assert_eq!(reserve(1 << 40, Files { log_wal, ..files }, pages), 104);
    let (all, unused) = (200 * MIB, 20 * MIB);
    assert_eq!(reserve(1 << 40, files, Pages { all, ..pages }), 264);
    assert_eq!(reserve(1 << 40, files, Pages { unused, ..pages }), 76);
}

/// Regression: an operator freed what the migration asked for, and got a node that refused writes.
#[test]
fn the_room_that_a_migration_advises_is_enough_to_take_writes() {
    let log_wal = 8 * MIB;
    let left =
        aspen_migration::migration::convert::checks::RESERVE_BYTES + fs::ROOM_FOR_WRITES_BYTES;
    let files = Files {
        log_wal,
        ..Files::default()
    };
    for spare in [None, Some(0)] {
        let pages = Pages {
            spare,
            ..Pages::default()
        };
        assert!(!Measurement::of(left - log_wal, 1 << 40, files, pages).is_full());
    }
}

#[test]
fn a_full_disk_refuses_a_put_and_takes_the_largest_batch_of_deletes() {
    let space = small_volume(12 * MIB - 1, Files::default(), Pages::default());
    let text = space.check().unwrap_err().to_string();
    for part in ["/data", "12.58 MB free", "need 12.58 MB"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(space.takes_deletes());
    assert!(!small_volume(0, Files::default(), Pages::default()).takes_deletes());
    assert!(matches!(
        space.claim(&[put(1)]),
        Err(SpaceShortage::Full(_))
    ));
    let writes = [delete(aspen_base::model::limits::MAX_BATCH_KEYS), put(1)];
    assert_eq!(space.claim(&writes).unwrap().writes, 1);
}

#[test]
fn a_write_that_has_ended_counts_until_the_next_measurement() {
    let space = small_volume(40 * MIB, Files::default(), Pages::default());
    let large = put(5 << 20);
    let claim = space.claim(&[large, large]).unwrap();
    assert_eq!(claim.writes, 1);
    assert!(matches!(
        space.claim(&[large]),
        Err(SpaceShortage::Claimed(_))
    ));
    drop(claim);
    assert!(matches!(
        space.claim(&[large]),
        Err(SpaceShortage::Claimed(_))
    ));
    assert!(matches!(
        space.claim(&[put(9 << 20)]),
        Err(SpaceShortage::Full(_))
    ));
    space.measure(&(Box::new(Pages::default) as PageGauge));
    assert_eq!(space.ledger.lock().unmeasured, 0);
}

#[test]
fn a_write_that_needs_the_space_of_the_write_ahead_log_waits_for_a_checkpoint() {
    let (wal, in_wal) = (3 * MIB, 3 * MIB);
    let files = Files {
        wal,
        ..Files::default()
    };
    let pages = Pages {
        in_wal,
        ..Pages::default()
    };
    let space = small_volume(8 * MIB, files, pages);
    assert!(matches!(
        space.claim(&[delete(1000)]),
        Err(SpaceShortage::InWal(_))
    ));
}

#[test]
fn a_follower_takes_writes_of_any_size_until_only_the_space_for_deletes_is_left() {
    let space = small_volume(6 * MIB, Files::default(), Pages::default());
    assert!(space.admits_replicated(&[put(8 << 20)], 0));
    assert!(!space.admits_replicated(&[put(1)], MIB));
    space.count_until_measured(MIB);
    assert!(!space.admits_replicated(&[put(1)], 0));
    let space = small_volume(4 * MIB, Files::default(), Pages::default());
    assert!(!space.admits_replicated(&[put(1)], 0) && space.admits_replicated(&[delete(1)], 0));
}

#[test]
fn a_directory_that_cannot_be_asked_is_not_called_full() {
    let dir = tempfile::tempdir().unwrap();
    let watch = |dir: &Path| SpaceAccount::watch_with(dir, Box::new(Pages::default));
    assert!(watch(dir.path()).unwrap().free().is_some());
    let missing = watch(&dir.path().join("none")).unwrap();
    assert_eq!(missing.check(), Ok(()));
    assert_eq!(missing.claim(&[put(1)]).unwrap().writes, 1);
}

#[test]
fn a_full_disk_takes_renewals_until_they_would_use_the_space_for_deletes() {
    let renewal = SpaceRequest {
        is_renewal: true,
        ..put(100)
    };
    for (free, takes_renewals) in [(12 * MIB - 1, true), (4 * MIB, true), (2 * MIB, false)] {
        let space = small_volume(free, Files::default(), Pages::default());
        assert!(space.claim(&[put(100)]).is_err());
        assert_eq!(space.takes_renewals(), takes_renewals, "{free}");
        assert_eq!(space.claim(&[renewal]).is_ok(), takes_renewals, "{free}");
        assert_eq!(space.admits_replicated(&[renewal], 0), takes_renewals);
        assert!(space.claim(&[delete(1)]).is_ok());
    }
}

#[test]
fn the_log_gets_what_the_reserve_and_the_next_backup_leave() {
    let (reserved, live) = (100 * MIB, 1000 * MIB);
    let budget = |free, log| log_budget(free * MIB, log * MIB, reserved, live) / MIB;
    assert_eq!(budget(40_000, 0), 10_000, "a large disk");
    assert_eq!(budget(2500, 0), 100, "a backup to this disk fits");
    assert_eq!(budget(1000, 1500), 100, "and would without the log");
    assert_eq!(budget(1800, 0), 200, "only a backup to another disk fits");
    assert_eq!(budget(2200, 0), 16);
    assert_eq!(budget(800, 0), 200, "no backup fits anyway");
}
