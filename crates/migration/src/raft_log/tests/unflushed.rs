//! Entries that are in the WAL and not yet flushed to the file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::disk::{Faults, copy_of};
use super::*;
use crate::redb::header::{HEADER_BYTES, Header};
use aspen_base::fs::names;
use aspen_base::model::entry::Vote;
use aspen_base::os::exit::Exit;

/// More entries than the WAL has room for, at one page each.
const MANY: u64 = 10_000;

/// A log that writes to its WAL, with some of its entries in there.
fn log_with_wal(path: &Path) -> (Arc<Faults>, Log) {
    let faults = Arc::<Faults>::default();
    let log = faults.open(path, 0);
    let mut next = 0;
    // The WAL is made while the first entries are written to the file.
    let is_used = || {
        std::fs::read(names::raft_log_wal(path)).is_ok_and(|bytes| bytes.iter().any(|b| *b != 0))
    };
    while next < 40 || !is_used() {
        wait(|done| log.append(entries(1, next..next + 1), done));
        next += 1;
        assert!(next < MANY, "the WAL is never used");
    }
    (faults, log)
}

/// Appends until an entry waits while the file has no room. Returns the next index, and that entry's
/// response. Both segments can be full before the flusher has even tried to write.
fn fill_wal(log: &Log) -> (u64, Receiver<io::Result<()>>) {
    for index in log.bounds().last.unwrap().index + 1..MANY {
        let (done, result) = completion();
        log.append(entries(1, index..index + 1), done);
        loop {
            match result.recv_timeout(Duration::from_millis(500)) {
                Ok(outcome) => break outcome.unwrap(),
                Err(_) if log.stalled().is_some() => return (index + 1, result),
                Err(_) => {}
            }
        }
    }
    unreachable!("the WAL is never full")
}

/// The log as a process that is killed now leaves it.
fn killed(path: &Path) -> (tempfile::TempDir, PathBuf) {
    let (dir, copy) = log_path();
    copy_of(path, &copy);
    (dir, copy)
}

#[test]
fn confirmed_entries_survive_a_kill_whether_flushed_or_not() {
    let (_dir, path) = log_path();
    let (_faults, log) = log_with_wal(&path);
    let first = log.bounds().last.unwrap().index + 1;
    // Enough for several segments of the WAL.
    for index in first..first + 100 {
        wait(|done| log.append(vec![entry(1, index, 100)], done));
        log.save_committed(Some(id(1, index - 1)));
        if index % 5 == 0 {
            let (_dir, copy) = killed(&path);
            let survivor = open(&copy);
            assert_eq!(all(&survivor), entries(1, 0..index + 1));
            if index > first + 1 {
                assert!(survivor.committed() >= Some(id(1, index - 2)));
            }
            assert!(!names::raft_log_wal(&copy).exists());
            // It can go on, and a close leaves all of it in the file.
            wait(|done| survivor.append(entries(2, index + 1..index + 2), done));
            survivor.close().unwrap();
            assert_eq!(all(&open(&copy)).len() as u64, index + 2);
        }
    }
}

/// Regression: the flush of the WAL was the first commit after redb's repair. A crash in it could
/// leave a header that the next start refused.
#[test]
fn a_crash_in_any_commit_of_a_start_after_a_kill_leaves_a_header_that_is_accepted() {
    /// The offset of the flags in the file's header.
    const FLAGS: usize = 9;
    let (_dir, path) = log_path();
    let (_faults, _log) = log_with_wal(&path);
    let (_killed, copy) = killed(&path);
    let (faults, copies) = (Arc::<Faults>::default(), tempfile::tempdir().unwrap());
    faults.copy(&copy, copies.path());
    let _survivor = faults.open(&copy, 0);
    let at_syncs = faults.copied();
    assert!(at_syncs.len() > 2, "{at_syncs:?}");
    for pair in at_syncs.windows(2) {
        let [before, after] = [&pair[0], &pair[1]].map(|path| std::fs::read(path).unwrap());
        // The commit has written its slot, but has not changed the flags yet.
        let mut torn: [u8; HEADER_BYTES] = after[..HEADER_BYTES].try_into().unwrap();
        torn[FLAGS] = before[FLAGS];
        let commit = Header::parse(torn, after.len() as u64).unwrap().commit();
        assert_eq!(
            commit.err().map(|error| error.to_string()),
            None,
            "{pair:?}"
        );
    }
}

#[test]
fn removed_entries_do_not_come_back_from_the_wal() {
    let (_dir, path) = log_path();
    let (_faults, log) = log_with_wal(&path);
    let last = log.bounds().last.unwrap().index;
    wait(|done| log.truncate_after(Some(id(1, last - 5)), done));
    let (_one, copy) = killed(&path);
    assert_eq!(all(&open(&copy)), entries(1, 0..last - 4));
    wait(|done| log.append(entries(2, last - 4..last), done));
    let expected = [entries(1, 0..last - 4), entries(2, last - 4..last)].concat();
    let (_two, copy) = killed(&path);
    assert_eq!(all(&open(&copy)), expected);
    wait(|done| log.purge(id(3, last + 100), done));
    let (_three, copy) = killed(&path);
    let survivor = open(&copy);
    assert_eq!(all(&survivor), []);
    assert_eq!(survivor.bounds().last, Some(id(3, last + 100)));
}

#[test]
fn a_log_that_was_closed_is_all_in_its_file() {
    let (_dir, path) = log_path();
    let (_faults, log) = log_with_wal(&path);
    let there = all(&log);
    let foreign = path.with_extension("kept");
    std::fs::copy(names::raft_log_wal(&path), &foreign).unwrap();
    log.close().unwrap();
    assert!(!names::raft_log_wal(&path).exists());
    // A WAL that was left over, or is another log's, does not count.
    std::fs::copy(&foreign, names::raft_log_wal(&path)).unwrap();
    assert_eq!(all(&open(&path)), there);
    assert!(!names::raft_log_wal(&path).exists());
}

#[test]
fn a_log_whose_wal_is_missing_corrupt_or_newer_does_not_open() {
    let (_dir, path) = log_path();
    let (_faults, log) = log_with_wal(&path);
    let old = killed(&path);
    let refused = |copy: &Path, word: &str| {
        let error = Log::open(copy, None).err().expect("it opened");
        let text = error.to_string();
        assert_eq!(error.exit(), Exit::Data, "{text}");
        for word in [word, "acknowledged entries", "raft-log.redb"] {
            assert!(text.contains(word), "{word} is not in: {text}");
        }
    };
    let (_one, copy) = killed(&path);
    std::fs::remove_file(names::raft_log_wal(&copy)).unwrap();
    refused(&copy, "missing");
    let (_short, copy) = killed(&path);
    let whole = std::fs::read(names::raft_log_wal(&copy)).unwrap();
    std::fs::write(names::raft_log_wal(&copy), &whole[..whole.len() / 2]).unwrap();
    refused(&copy, "has the wrong length");

    // Every record but the last is known to have been confirmed.
    let next = log.bounds().last.unwrap().index + 1;
    wait(|done| log.save_vote(vote(), done));
    wait(|done| log.append(entries(1, next..next + 1), done));
    wait(|done| log.append(entries(1, next + 1..next + 2), done));
    let (_two, copy) = killed(&path);
    let mut bytes = std::fs::read(names::raft_log_wal(&copy)).unwrap();
    let text = format!("key {next}");
    let at = bytes
        .windows(text.len())
        .position(|found| found == text.as_bytes());
    bytes[at.unwrap()] ^= 1;
    std::fs::write(names::raft_log_wal(&copy), bytes).unwrap();
    refused(&copy, "corrupt");

    // One of another log.
    let (_other, foreign) = log_path();
    let (_foreign_faults, _foreign_log) = log_with_wal(&foreign);
    let (_four, copy) = killed(&path);
    std::fs::copy(names::raft_log_wal(&foreign), names::raft_log_wal(&copy)).unwrap();
    refused(&copy, "of another log");

    // Epochs later.
    for term in 2..6 {
        wait(|done| log.save_vote(Vote { term, ..vote() }, done));
        let next = log.bounds().last.unwrap().index + 1;
        wait(|done| log.append(entries(term, next..next + 1), done));
    }
    let (_three, copy) = old;
    std::fs::copy(names::raft_log_wal(&path), names::raft_log_wal(&copy)).unwrap();
    refused(&copy, "older than its write-ahead log");
}

#[test]
fn entries_that_are_too_large_for_the_wal_are_still_stored() {
    let (_dir, path) = log_path();
    let (_faults, log) = log_with_wal(&path);
    let first = log.bounds().last.unwrap().index + 1;
    let sizes = [1, 70_000, 1, 60_000, 300_000, 1, 1, 65_400, 1];
    for (index, size) in (first..).zip(sizes) {
        wait(|done| log.append(vec![entry(1, index, size)], done));
        let (_dir, copy) = killed(&path);
        let there = all(&open(&copy));
        assert_eq!(there.last(), Some(&entry(1, index, size)));
        assert_eq!(there.len() as u64, index + 1);
    }
}

fn vote() -> Vote {
    Vote {
        term: 1,
        node_id: 1,
        committed: true,
    }
}

#[test]
fn entries_that_fit_in_the_wal_are_confirmed_while_the_file_has_no_room() {
    let (_dir, path) = log_path();
    let (faults, log) = log_with_wal(&path);
    *faults.only.lock().unwrap() = Some(DiskFile::Log);
    faults.write.store(nix::libc::ENOSPC, Ordering::SeqCst);
    let (next, held) = fill_wal(&log);
    assert_eq!(all(&log), entries(1, 0..next));
    let (_copied, copy) = killed(&path);
    let there = all(&open(&copy));
    assert!(there.len() as u64 >= next - 1);
    assert_eq!(there, entries(1, 0..there.len() as u64));
    faults.write.store(0, Ordering::SeqCst);
    wait_for_result(&held).unwrap();
    wait(|done| log.append(entries(1, next..next + 1), done));
    log.close().unwrap();
    assert_eq!(all(&open(&path)), entries(1, 0..next + 1));
}

#[test]
fn a_log_that_is_closed_while_its_file_has_no_room_keeps_confirmed_entries_in_its_wal() {
    let (_dir, path) = log_path();
    let (faults, log) = log_with_wal(&path);
    *faults.only.lock().unwrap() = Some(DiskFile::Log);
    faults.write.store(nix::libc::ENOSPC, Ordering::SeqCst);
    let (next, held) = fill_wal(&log);
    assert!(log.close().is_err());
    let next = next - u64::from(wait_for_result(&held).is_err());
    let log = open(&path);
    assert_eq!(all(&log), entries(1, 0..next));
}

#[test]
fn an_error_of_either_file_is_final_and_what_was_confirmed_is_there_afterwards() {
    for (part, number) in [
        (DiskFile::Wal, nix::libc::EIO),
        // After a failed fsync, free space does not help either.
        (DiskFile::Wal, nix::libc::ENOSPC),
        (DiskFile::Log, nix::libc::EIO),
    ] {
        let (_dir, path) = log_path();
        let (faults, log) = log_with_wal(&path);
        *faults.only.lock().unwrap() = Some(part);
        faults.sync.store(number, Ordering::SeqCst);
        let mut next = log.bounds().last.unwrap().index + 1;
        let error = loop {
            let (done, result) = completion();
            log.append(entries(1, next..next + 1), done);
            match wait_for_result(&result) {
                Ok(()) => next += 1,
                Err(error) => break error,
            }
            assert!(
                part == DiskFile::Log && next < MANY,
                "{part:?}: no sync, no error"
            );
        };
        assert!(error.to_string().contains("raft-log.redb"), "{error}");
        let (done, result) = completion();
        log.save_vote(vote(), done);
        wait_for_result(&result).unwrap_err();
        assert!(log.close().is_err());
        faults.sync.store(0, Ordering::SeqCst);
        drop(log);
        let there = all(&open(&path));
        assert!(
            there.len() as u64 >= next,
            "{part:?}: {} of {next}",
            there.len()
        );
        assert_eq!(there, entries(1, 0..there.len() as u64));
    }
}

#[test]
fn writes_go_to_the_file_when_the_wal_has_no_room() {
    let (_dir, path) = log_path();
    let (faults, log) = log_with_wal(&path);
    *faults.only.lock().unwrap() = Some(DiskFile::Wal);
    faults.write.store(nix::libc::ENOSPC, Ordering::SeqCst);
    let next = log.bounds().last.unwrap().index + 1;
    for index in next..next + 20 {
        wait(|done| log.append(entries(1, index..index + 1), done));
        let (_copied, copy) = killed(&path);
        assert_eq!(all(&open(&copy)), entries(1, 0..index + 1));
    }
    faults.write.store(0, Ordering::SeqCst);
    wait(|done| log.append(entries(1, next + 20..next + 21), done));
    let (_copied, copy) = killed(&path);
    assert_eq!(all(&open(&copy)), entries(1, 0..next + 21));
}

/// A leader can commit an entry before its own disk has it. It once saved that committed position
/// first, and after a power cut the log could not be opened.
#[test]
fn the_saved_committed_position_never_exceeds_the_stored_entries() {
    let (_dir, path) = log_path();
    let log = open(&path);
    wait(|done| log.append(entries(1, 0..3), done));
    log.save_committed(Some(id(1, 9)));
    log.close().unwrap();
    assert_eq!(open(&path).committed(), None);
}
