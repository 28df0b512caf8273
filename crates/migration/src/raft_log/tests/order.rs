//! When operations can be read, when they are durable, and how many share a sync.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::disk::Faults;
use super::*;

#[test]
fn entries_can_be_read_at_once_and_one_sync_serves_all_that_wait() {
    let (_dir, path) = log_path();
    let faults = Arc::<Faults>::default();
    // Reading the file may have to wait for what is held here.
    let log = faults.open(&path, u64::MAX);
    wait(|done| log.append(entries(1, 0..1), done));
    let held = faults.hold();
    let syncs_so_far = || log.syncs();
    let before = syncs_so_far();
    let results: Vec<_> = (1..500)
        .map(|index| {
            let (done, result) = completion();
            log.append(vec![entry(1, index, 100)], done);
            result
        })
        .collect();
    assert_eq!(log.bounds().last, Some(id(1, 499)));
    assert_eq!(all(&log), entries(1, 0..500));
    for result in &results {
        assert!(result.try_recv().is_err(), "confirmed before it is durable");
    }
    drop(held);
    for result in results {
        wait_for_result(&result).unwrap();
    }
    // One sync is in progress while the other appends queue up. Growing the file takes more syncs.
    let syncs = syncs_so_far() - before;
    assert!(syncs <= 6, "{syncs} for 499 appends");
}

#[test]
fn readers_see_the_entries_that_replace_pending_ones() {
    let (_dir, path) = log_path();
    let faults = Arc::<Faults>::default();
    let log = faults.open(&path, u64::MAX);
    wait(|done| log.append(entries(1, 0..10), done));
    let held = faults.hold();
    log.append(entries(1, 10..20), ignore_result());
    log.truncate_after(Some(id(1, 14)), ignore_result());
    log.append(entries(2, 15..18), ignore_result());
    log.truncate_after(Some(id(1, 4)), ignore_result());
    let (done, result) = completion();
    log.append(entries(3, 5..12), done);
    let expected = [entries(1, 0..5), entries(3, 5..12)].concat();
    assert_eq!(all(&log), expected);
    drop(held);
    wait_for_result(&result).unwrap();
    assert_eq!(all(&log), expected);
    drop(log);
    let log = open(&path);
    assert_eq!(all(&log), expected);
    assert_eq!(log.bounds().last, Some(id(3, 11)));
}

#[test]
fn nobody_waits_behind_a_long_purge() {
    let (_dir, path) = log_path();
    let faults = Arc::<Faults>::default();
    let log = faults.open(&path, 0);
    wait(|done| log.append(entries(1, 0..20_000), done));
    let order = Arc::<Mutex<Vec<&str>>>::default();
    let note = |what| -> Done {
        let order = Arc::clone(&order);
        Box::new(move |_| order.lock().unwrap().push(what))
    };
    let held = faults.hold();
    log.purge(id(1, 19_998), note("purge"));
    log.append(entries(1, 20_000..20_001), note("append"));
    drop(held);
    log.close().unwrap();
    assert_eq!(*order.lock().unwrap(), ["append", "purge"]);
    let log = open(&path);
    assert_eq!(log.bounds().last_purged, Some(id(1, 19_998)));
    assert_eq!(all(&log), entries(1, 19_999..20_001));
}

#[test]
fn a_reader_never_sees_two_logs_in_one_run() {
    let (_dir, path) = log_path();
    let log = Arc::<Faults>::default().open(&path, 0);
    wait(|done| log.append(entries(1, 0..300), done));
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !over.load(Ordering::SeqCst) {
                    let run = log.read(0..u64::MAX, u64::MAX).unwrap();
                    for pair in run.windows(2) {
                        let (a, b) = (pair[0].log_id, pair[1].log_id);
                        assert_eq!(a.index + 1, b.index);
                        assert!(a.term <= b.term, "{a} before {b}");
                    }
                }
            });
        }
        for term in 2..150 {
            let purged = term - 2;
            log.purge(id(1, purged), ignore_result());
            let keep = 150 + (term * 7) % 60;
            log.truncate_after(Some(id(term - 1, keep - 1)), ignore_result());
            let rest = keep..keep + 150;
            wait(|done| log.append(entries(term, rest), done));
        }
        over.store(true, Ordering::SeqCst);
    });
}

#[test]
fn an_append_with_a_gap_or_an_overlap_is_refused_and_changes_nothing() {
    let (_dir, path) = log_path();
    let log = open(&path);
    wait(|done| log.append(entries(1, 0..3), done));
    let gap = [entries(1, 3..4), entries(1, 5..6)].concat();
    for wrong in [entries(1, 4..5), entries(1, 2..3), gap] {
        let (done, result) = completion();
        log.append(wrong, done);
        let error = wait_for_result(&result).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
    wait(|done| log.append(Vec::new(), done));
    assert_eq!(all(&log), entries(1, 0..3));
}

#[test]
fn a_closed_log_refuses_operations_and_keeps_all_earlier_ones() {
    let (_dir, path) = log_path();
    let log = open(&path);
    let (done, result) = completion();
    log.append(entries(1, 0..1000), done);
    log.save_committed(Some(id(1, 998)));
    log.close().unwrap();
    wait_for_result(&result).unwrap();
    log.close().unwrap();
    let (done, result) = completion();
    log.append(entries(1, 1000..1001), done);
    wait_for_result(&result).unwrap_err();
    assert!(matches!(log.set_meta("a", b"b"), Err(LogError::Closed)));
    let log = open(&path);
    assert_eq!(log.bounds().last, Some(id(1, 999)));
    assert_eq!(log.committed(), Some(id(1, 998)));
}

#[test]
fn the_last_handle_may_be_dropped_in_a_completion_callback() {
    let (_dir, path) = log_path();
    let log = open(&path);
    let (sender, end) = channel();
    let held = log.clone();
    log.append(
        entries(1, 0..1),
        Box::new(move |result| {
            let _last = held;
            sender.send(result).unwrap();
        }),
    );
    drop(log);
    wait_for_result(&end).unwrap();
}

/// A read of a record must keep its transaction open while it uses the page. Otherwise the writer could
/// free that page, which redb notices and refuses, and the log would fail for good.
#[test]
fn records_can_be_read_while_others_are_written() {
    let (_dir, path) = log_path();
    let log = open(&path);
    log.set_meta("node", &[0]).unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    assert!(log.meta("node").unwrap().is_some());
                }
            });
        }
        let written = (1..400_u64).try_for_each(|n| log.set_meta("node", &n.to_le_bytes()));
        stop.store(true, Ordering::Relaxed);
        written.unwrap();
    });
}

/// Callers that wait for the writer must get an error once the writer is gone.
#[test]
fn a_panic_of_the_writer_is_no_success_and_ends_the_log() {
    let (_dir, path) = log_path();
    let log = open(&path);
    log.append(entries(1, 0..2), Box::new(|_| panic!("for the test")));
    for first in [2, 3] {
        let (done, result) = completion();
        log.append(entries(1, first..first + 1), done);
        assert!(!matches!(result.recv(), Ok(Ok(()))));
    }
}

/// If the `done` callbacks of the group were dropped, openraft would never learn that the log has failed.
#[test]
fn after_a_panic_of_the_writer_the_operations_of_its_current_group_get_an_error() {
    let (_dir, path) = log_path();
    let log = open(&path);
    let (same_log, (done, result)) = (log.clone(), completion());
    // This runs on the writer's thread, so both operations are in the next group.
    let queue_group: Done = Box::new(move |_| {
        same_log.append(entries(1, 1..2), Box::new(|_| panic!("for the test")));
        same_log.append(entries(1, 2..3), done);
    });
    log.append(entries(1, 0..1), queue_group);
    wait_for_result(&result).unwrap_err();
    assert!(log.close().is_err());
}
