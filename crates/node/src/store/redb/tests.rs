//! Tests that apply only to redb. The tests for all backends are in `store::tests`.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::store::tests::Served;
use aspen_base::model::entry::Request;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::detect::facts::corrupt_records::require_usable;
use aspen_migration::redb::build::v3;
use aspen_migration::redb::header::Header;
use aspen_migration::redb::tables::FileRole;

/// The offset of the flags in the file's header.
const FLAGS: usize = 9;
const TWO_PHASE_COMMIT: u8 = 4;

fn empty() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    let file = durable::create_new(&path).unwrap();
    v3::create_empty(&path, &file).unwrap();
    (dir, path)
}

fn set(index: u64, key: &str, value: &str) -> Entry {
    let (key, value) = (key.to_owned(), value.to_owned());
    let log_id = LogId::of(1, 1, index);
    let payload = Payload::Normal(Request::Set { key, value });
    Entry { log_id, payload }
}

/// A node that was killed in its first commit after a start could never open its data again: the
/// header pointed back at another commit.
#[test]
fn an_open_database_can_be_recovered_after_a_crash_in_the_next_commit() {
    let (_dir, path) = empty();
    let flags = || std::fs::read(&path).unwrap()[FLAGS];
    assert_ne!(flags() & TWO_PHASE_COMMIT, 0, "closed");
    for _ in 0..2 {
        let store = Served::new(RedbBackend::open(&path).unwrap());
        assert_eq!(flags() & TWO_PHASE_COMMIT, 0, "open");
        store.close().unwrap();
    }
}

/// Regression: only a start made the empty commit. An open after a snapshot or a failure did not.
#[test]
fn a_replaced_or_reopened_database_can_be_recovered_after_a_crash_in_the_next_commit() {
    let (dir, path) = empty();
    let flags = || std::fs::read(&path).unwrap()[FLAGS];
    let store = Served::new(RedbBackend::open(&path).unwrap());
    store.apply(&[set(1, "a", "1")]).unwrap();

    let snapshot = dir.path().join("snapshot.db");
    drop(durable::create_new(&snapshot).unwrap());
    store.write_snapshot(&snapshot).unwrap();
    store.install_snapshot(&snapshot).unwrap();
    assert_eq!(flags() & TWO_PHASE_COMMIT, 0, "replaced");

    store.inner.mark_failed();
    store.inner.open_again().unwrap();
    let last_commit = || {
        let header = Header::read(&durable::open(&path).unwrap()).unwrap();
        header.commit().unwrap().transaction_id
    };
    let commits_of = |entry| {
        let before = last_commit();
        store.apply(&[entry]).unwrap();
        last_commit() - before
    };
    let (first, second) = (commits_of(set(2, "a", "2")), commits_of(set(3, "a", "3")));
    assert!(first > second, "an empty one first: {first}, {second}");
}

/// Regression: a commit reported a full disk although it was in the file, and the file could not be
/// reopened at once. The next attempt applied the batch a second time.
#[test]
fn a_batch_whose_commit_is_in_doubt_is_applied_once() {
    let (dir, path) = empty();
    let store = Served::new(RedbBackend::open(&path).unwrap());
    let value = || store.get(&["a".to_owned()]).unwrap().remove(0).unwrap();
    let outcomes = store.apply(&[set(1, "a", "once")]).unwrap();
    let fail = || {
        *store.inner.in_doubt.lock() = Some(vec![outcomes[0].clone().into()]);
        store.inner.mark_failed();
    };

    // The other value shows whether the entry is applied again.
    fail();
    assert_eq!(store.apply(&[set(1, "a", "twice")]).unwrap(), outcomes);
    assert_eq!(value(), "once");

    fail();
    store.apply(&[set(2, "a", "was not in the file")]).unwrap();
    assert_eq!(value(), "was not in the file");

    // While the file cannot be reopened, a failed batch stays in doubt.
    let elsewhere = dir.path().join("elsewhere");
    std::fs::rename(&path, &elsewhere).unwrap();
    store.inner.mark_failed();
    store.apply(&[set(3, "a", "later")]).unwrap_err();
    assert!(store.inner.in_doubt.lock().is_some());
    std::fs::rename(&elsewhere, &path).unwrap();
    store.apply(&[set(3, "a", "later")]).unwrap();
    assert_eq!(value(), "later");
}

#[test]
fn a_database_that_failed_is_opened_again_with_all_that_was_committed() {
    let (_dir, path) = empty();
    let store = Served::new(RedbBackend::open(&path).unwrap());
    store.apply(&[set(1, "a", "1")]).unwrap();
    // After a failed write, redb returns this error for every operation.
    let failed = store
        .inner
        .with("write", |_| Err::<(), _>(redb::Error::PreviousIo));
    let failed = failed.unwrap_err();
    assert!(!failed.is_full());
    assert_eq!(failed.exit(), aspen_base::os::exit::Exit::Io);
    let value = store.get(&["a".to_owned()]).unwrap();
    assert_eq!(value, [Some("1".to_owned())]);
    let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
    let failed = store
        .inner
        .with("write", |_| Err::<(), _>(redb::Error::Io(full)));
    assert!(failed.unwrap_err().is_full());
    store.apply(&[set(2, "a", "2")]).unwrap();
    assert_eq!(store.persist().unwrap().unwrap().index, 2);
    store.close().unwrap();
    let applied = store.apply(&[set(3, "a", "3")]);
    assert!(matches!(applied, Err(StorageError::Closed)));
    // A read that was under way at the close may fail now.
    store.inner.mark_failed();
    let value = store.get(&["a".to_owned()]);
    assert!(matches!(value, Err(StorageError::Closed)));
}

/// Regression: a read found the database failed again after it had opened it, and reported that
/// the node stops.
#[test]
fn a_database_that_fails_twice_in_a_row_does_not_count_as_closed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    let file = durable::create_new(&path).unwrap();
    v3::create_empty(&path, &file).unwrap();
    let store = Served::new(RedbBackend::open(&path).unwrap());
    store.inner.mark_failed();
    std::thread::scope(|scope| {
        // This lock stops the reader in `open_again`, where it holds the state for writing.
        let stops_reader = store.inner.file.lock();
        let reader = scope.spawn(|| store.get(&["a".to_owned()]));
        while !store.inner.state.is_locked_exclusive() && !reader.is_finished() {
            std::thread::yield_now();
        }
        drop(stops_reader);
        // This call waits for the state, and usually gets it before the reader has it back.
        store.inner.mark_failed();
        assert_eq!(reader.join().unwrap().unwrap(), [None]);
    });
}

/// With two transactions, a power cut could keep only one of them: an entry would be applied twice, or
/// never.
#[test]
fn rows_and_the_last_applied_position_change_together_or_not_at_all() {
    let (_dir, path) = empty();
    let store = Served::new(RedbBackend::open(&path).unwrap());
    store.apply(&[set(1, "a", "1")]).unwrap();
    let digest = || store.digest(&AtomicBool::new(false), &mut || {}).unwrap();
    let before = digest();
    for name in [tables::KV, tables::META] {
        let [table, away] = [name, "away"].map(TableDefinition::<u8, u8>::new);
        // A table of other types cannot be opened; one that is missing would be made.
        let replaced = store.inner.with("write", |database| {
            let write = database.begin_write()?;
            write.rename_table(table, away)?;
            write.open_table(table)?;
            Ok(write.commit()?)
        });
        replaced.unwrap();
        assert!(store.apply(&[set(2, "b", "2")]).is_err(), "{name}");
        let put_back = store.inner.with("write", |database| {
            let write = database.begin_write()?;
            write.delete_table(table)?;
            write.rename_table(away, table)?;
            Ok(write.commit()?)
        });
        put_back.unwrap();
        assert_eq!(digest(), before, "{name}");
    }
    store.apply(&[set(2, "b", "2")]).unwrap();
    store.close().unwrap();
}

#[test]
fn an_empty_file_is_no_new_database_and_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.redb");
    drop(durable::create_new(&path).unwrap());
    let refused = RedbBackend::open(&path).err().unwrap();
    assert!(
        matches!(refused, StorageError::OpenRedb { .. }),
        "{refused}"
    );
    assert_eq!(path.metadata().unwrap().len(), 0);
}

/// Only the plan of a start names the repair, and only what it finds is repaired.
#[test]
fn a_flipped_bit_in_the_header_that_stops_redb_is_found_beforehand() {
    let (_dir, path) = empty();
    let intact = std::fs::read(&path).unwrap();
    let mut missed = Vec::new();
    // No checksum covers the first 64 bytes, and redb reads the version of each slot before its checksum.
    for at in (0..=64).chain([192]) {
        for bit in 0..8 {
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << bit;
            std::fs::write(&path, bytes).unwrap();
            let planned = Source::peek(&path, FileRole::StateMachine)
                .and_then(|state| require_usable(&state, &state.metadata()?));
            if planned.is_ok()
                && let Err(error) = RedbBackend::open(&path)
            {
                missed.push(format!(
                    "{at}.{bit}: {}",
                    aspen_base::telemetry::Chain(&error)
                ));
            }
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
