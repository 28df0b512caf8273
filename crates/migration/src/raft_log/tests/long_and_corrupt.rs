//! A log that reaches far back, and one whose old entries the disk has corrupted.

use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;

use super::disk::{Faults, copy_of};
use super::*;
use crate::raft_log::file::LONG_BYTES;

/// Entries in an append that is too large for the WAL.
const BATCH: u64 = 400;

fn append_batches(log: &Log, batches: Range<u64>) {
    for batch in batches {
        let indexes = batch * BATCH..(batch + 1) * BATCH;
        let entries = indexes.map(|index| entry(1, index, 1000)).collect();
        wait(|done| log.append(entries, done));
    }
}

#[test]
fn a_start_after_a_kill_reads_little_of_a_long_log() {
    let ((_dir, path), (_other, killed)) = (log_path(), log_path());
    let log = open(&path);
    append_batches(&log, 0..40);
    copy_of(&path, &killed);

    let faults = Arc::new(Faults::default());
    let reopened = faults.open(&killed, RECENT_BYTES);
    let read = faults.read.load(Ordering::SeqCst);
    assert!(read < log.file_bytes() / 8, "{read} bytes");
    assert_eq!(all(&reopened), all(&log));
}

#[test]
fn a_crash_in_either_phase_of_a_commit_leaves_a_long_log_that_opens() {
    let (dir, path) = log_path();
    let faults = Arc::new(Faults::default());
    let log = faults.open(&path, RECENT_BYTES);
    append_batches(&log, 0..8);
    assert!(log.index_for_last(LONG_BYTES) > 0);
    faults.copy(&path, &dir.path().join("crashes"));
    append_batches(&log, 8..10);

    let crashes = faults.copied();
    assert!(crashes.len() >= 4);
    for crash in crashes {
        let count = all(&open(&crash)).len() as u64;
        assert!([8, 9, 10].map(|n| n * BATCH).contains(&count), "{count}");
    }
}

#[test]
fn the_space_of_a_long_log_comes_back_with_its_purge() {
    let (_dir, path) = log_path();
    let log = open(&path);
    append_batches(&log, 0..40);
    let before = log.file_bytes();
    wait(|done| log.purge(id(1, 39 * BATCH - 1), done));
    append_batches(&log, 40..41);
    assert!(log.file_bytes() < before / 2, "{} bytes", log.file_bytes());

    let expected = all(&log);
    assert_eq!(expected.len() as u64, 2 * BATCH);
    drop(log);
    assert_eq!(all(&open(&path)), expected);
}

#[test]
fn a_scrub_finds_a_zeroed_page_and_a_purge_gets_rid_of_it() {
    let (_dir, path) = log_path();
    let log = open(&path);
    log.set_meta("record", b"kept").unwrap();
    append_batches(&log, 0..3);
    log.scrub_entries(0, &|| false).unwrap();

    let bytes = std::fs::read(&path).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    for (page, content) in (0..).zip(bytes.chunks(4096)) {
        if content.windows(7).any(|it| it == b"key 123") {
            file.write_all_at(&[0; 4096], page * 4096).unwrap();
        }
    }
    log.scrub_entries(0, &|| false).unwrap_err();
    log.scrub_entries(BATCH, &|| false).unwrap();

    log.mark_corrupt_up_to(BATCH - 1);
    wait(|done| log.purge(id(1, BATCH - 1), done));
    assert_eq!(log.corrupt_up_to(), None);
    append_batches(&log, 3..4);
    drop(log);
    let log = open(&path);
    log.scrub_entries(0, &|| false).unwrap();
    assert_eq!(all(&log).len() as u64, 3 * BATCH);
    assert_eq!(log.meta("record").unwrap().unwrap(), b"kept");
}

#[test]
fn a_purge_hides_no_corruption_in_the_entries_that_it_keeps() {
    const CORRUPT: u64 = 123;
    // In the page where the purge ends, and in the pages that redb may merge with that one.
    for last_purged in CORRUPT - 8..CORRUPT {
        let (_dir, path) = log_path();
        append_batches(&open(&path), 0..1);
        let mut bytes = std::fs::read(&path).unwrap();
        let key = bytes.windows(7).position(|it| it == b"key 123").unwrap();
        bytes[key + 100] ^= 1;
        std::fs::write(&path, bytes).unwrap();

        let log = open(&path);
        wait(|done| log.purge(id(1, last_purged), done));
        drop(log);
        let log = open(&path);
        assert_eq!(log.bounds().last_purged, Some(id(1, last_purged)));
        let read = log.read(CORRUPT..CORRUPT + 1, u64::MAX);
        assert!(matches!(read, Err(LogError::Corrupt { .. })), "{read:?}");

        wait(|done| log.purge(id(1, 199), done));
        log.scrub_entries(0, &|| false).unwrap();
        assert_eq!(all(&log).len() as u64, BATCH - 200);
    }
}
