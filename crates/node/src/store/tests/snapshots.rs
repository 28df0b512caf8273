//! A snapshot of any backend installs into any other, whole or not at all.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use super::{BACKENDS, Backend, Fixture, ON_DISK, at, contents, digest, once, set};
use crate::store::{StateMachine, StorageError};
use aspen_base::fs::names;
use aspen_base::model::entry::{Entry, Outcome, Payload, Plain};
use aspen_base::model::raft_metadata::Membership;

fn membership(index: u64) -> Entry {
    Entry {
        log_id: at(index),
        payload: Payload::Membership(Membership {
            configs: vec![[1, 2].into()],
            ..Membership::default()
        }),
    }
}

/// Writes rows of several sizes, from entry `from` on.
fn fill(store: &StateMachine, from: u64, rows: u64) {
    let entries: Vec<_> = (from..from + rows)
        .map(|n| {
            let value = "v".repeat(usize::try_from(n % 7 * 300).unwrap());
            set(n, &format!("key/{:03}\u{e9}", n % 500), &value)
        })
        .collect();
    store.apply(&entries).unwrap();
}

/// A write under an idempotency key.
fn remembered(index: u64, key: &str) -> Entry {
    let change = Plain::Set {
        key: key.to_owned(),
        value: "once".to_owned(),
    };
    once(index, key, change)
}

#[test]
fn a_snapshot_of_any_backend_installs_into_any_backend() {
    for from in BACKENDS {
        for to in BACKENDS {
            let (old, mut new) = (Fixture::new(from), Fixture::new(to));
            old.store.apply(&[membership(0)]).unwrap();
            fill(&old.store, 1, 700);
            old.store
                .apply(&[remembered(701, "first"), remembered(702, "second")])
                .unwrap();
            new.store
                .apply(&[set(1, "only here", "x"), remembered(2, "only here")])
                .unwrap();
            let snapshot = new.empty_file("snapshot");
            let covered = old.store.write_snapshot(&snapshot).unwrap();
            assert_eq!(covered, old.store.applied());
            for beside in names::sqlite_companions(&snapshot) {
                assert!(!beside.exists(), "{from:?} to {to:?}");
            }
            let installed = new.store.install_snapshot(&snapshot).unwrap();
            assert_eq!(installed, covered, "{from:?} to {to:?}");
            assert!(!snapshot.exists());
            let wanted = contents(&old.store);
            assert_eq!(wanted.len(), 502);
            assert_eq!(contents(&new.store), wanted, "{from:?} to {to:?}");
            assert_eq!(new.store.applied(), covered);
            let digests = (digest(&old.store), digest(&new.store));
            assert_eq!(digests.0, digests.1, "{from:?} to {to:?}");
            assert_eq!(digests.0.idempotency.rows, 2);
            new.store.apply(&[set(703, "after", "y")]).unwrap();
            assert_eq!(new.get("after").as_deref(), Some("y"));
            if to != Backend::Memory {
                new.reopen();
                assert_eq!(contents(&new.store).len(), 503);
                assert_eq!(new.store.applied().last_applied, Some(at(703)));
                assert_eq!(new.store.applied().membership, covered.membership);
            }
            // What had been done there is not repeated here. What had been done only here was
            // undone by the snapshot, so it is done again.
            let outcomes = new.store.apply(&[
                remembered(704, "first"),
                remembered(705, "second"),
                remembered(706, "only here"),
            ]);
            let replayed = |index| Outcome::ReplayedDone { index, deleted: 0 };
            let wanted = [replayed(701), replayed(702), Outcome::Done { deleted: 0 }];
            assert_eq!(outcomes.unwrap(), wanted, "{from:?} to {to:?}");
        }
    }
}

/// A snapshot as release 0.1.0 wrote it, in `dir`. It gave the same as a backup.
fn earlier_snapshot(dir: &Path) -> PathBuf {
    const ARCHIVE: &[u8] =
        include_bytes!("../../../../../tests/fixtures/release-0.1.0/backup.tar.zst");
    let mut archive = ruzstd::decoding::StreamingDecoder::new(ARCHIVE).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["-x", "--strip-components=1", "-C"]).arg(dir);
    let mut tar = tar.stdin(Stdio::piped()).spawn().unwrap();
    std::io::copy(&mut archive, &mut tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
    dir.join("backup.db")
}

#[test]
fn a_snapshot_of_release_0_1_0_installs_into_any_backend() {
    for fixture in Fixture::all() {
        let snapshot = earlier_snapshot(fixture.dir.path());
        let applied = fixture.store.install_snapshot(&snapshot).unwrap();
        assert_eq!(applied.last_applied.map(|last| last.index), Some(79));
        let pairs = digest(&fixture.store).pairs;
        let checksum = "578838b0c7e6b88b9253f9557882b37d";
        assert_eq!((pairs.rows, &*pairs.to_string()), (196, checksum));
    }
}

/// Releases refuse a snapshot with a table that they do not know.
#[test]
fn at_feature_level_0_a_snapshot_has_the_tables_of_release_0_1_0_and_no_other() {
    let statements = |path: &Path| {
        let connection = rusqlite::Connection::open(path).unwrap();
        let all = "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL";
        let mut select = connection.prepare(all).unwrap();
        let statements = select.query_map([], |row| row.get::<_, String>(0));
        BTreeSet::from_iter(statements.unwrap().map(Result::unwrap))
    };
    for fixture in Fixture::all() {
        fixture.store.apply(&[remembered(1, "once")]).unwrap();
        let snapshot = fixture.empty_file("snapshot");
        fixture.store.write_snapshot(&snapshot).unwrap();
        let known = statements(&earlier_snapshot(fixture.dir.path()));
        let found = statements(&snapshot);
        assert!(found.is_subset(&known), "{:?}: {found:#?}", fixture.backend);
    }
}

#[test]
fn a_state_machine_in_memory_begins_with_the_snapshot_that_it_got_last() {
    let (old, mut new) = (Fixture::new(Backend::Sqlite), Fixture::new(Backend::Memory));
    for round in 0..2 {
        fill(&old.store, 1 + 100 * round, 100);
        let snapshot = new.empty_file("snapshot");
        let covered = old.store.write_snapshot(&snapshot).unwrap();
        new.store.install_snapshot(&snapshot).unwrap();
        new.store.apply(&[set(900, "late", "x")]).unwrap();
        new.reopen();
        assert_eq!(new.store.applied(), covered);
        assert_eq!(contents(&new.store), contents(&old.store));
    }
    // A corrupt one is an error, and never an empty state machine.
    let kept = super::file(Backend::Memory, new.dir.path());
    std::fs::write(kept, [7; 8192]).unwrap();
    assert!(
        crate::store::memory::Memory::open(&super::file(Backend::Memory, new.dir.path())).is_err()
    );
}

/// An operator may put a backup in place while the node runs.
#[test]
fn a_snapshot_does_not_replace_what_another_program_has_put_in_place() {
    for fixture in Fixture::all() {
        let other = Fixture::new(Backend::Memory);
        fill(&other.store, 1, 10);
        let snapshots = ["first", "second"].map(|name| fixture.empty_file(name));
        for snapshot in &snapshots {
            other.store.write_snapshot(snapshot).unwrap();
        }
        // The memory backend has a file only after it has installed a snapshot.
        fixture.store.install_snapshot(&snapshots[0]).unwrap();
        let path = super::file(fixture.backend, fixture.dir.path());
        let theirs = fixture.dir.path().join("theirs");
        std::fs::write(&theirs, "newer").unwrap();
        std::fs::rename(&theirs, &path).unwrap();
        let refused = fixture.store.install_snapshot(&snapshots[1]).unwrap_err();
        let is_replaced = matches!(refused, StorageError::Replaced(_));
        assert!(is_replaced, "{:?}: {refused}", fixture.backend);
        assert_eq!(std::fs::read(&path).unwrap(), b"newer");
    }
}

#[test]
fn an_empty_state_machine_has_a_snapshot_too() {
    for fixture in Fixture::all() {
        let snapshot = fixture.empty_file("snapshot");
        let covered = fixture.store.write_snapshot(&snapshot).unwrap();
        fixture.store.apply(&[set(1, "a", "1")]).unwrap();
        assert_eq!(fixture.store.install_snapshot(&snapshot).unwrap(), covered);
        assert_eq!(contents(&fixture.store).len(), 0);
        assert_eq!(fixture.store.applied(), covered);
    }
}

#[test]
fn a_snapshot_can_be_read_where_nothing_may_be_written() {
    for fixture in Fixture::all() {
        fill(&fixture.store, 1, 100);
        let snapshot = fixture.empty_file("snapshot");
        fixture.store.write_snapshot(&snapshot).unwrap();
        let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY;
        let reader = rusqlite::Connection::open_with_flags(&snapshot, flags).unwrap();
        let mode: String = reader
            .query_row("PRAGMA journal_mode", [], |row| row.get(0))
            .unwrap();
        assert_eq!(mode, "delete");
        let rows = "SELECT count(*) FROM state_machine_kv";
        let rows: i64 = reader.query_row(rows, [], |row| row.get(0)).unwrap();
        assert_eq!(rows, 100);
    }
}

/// Each entry sets all of these keys to its index, so that any mixture of two
/// states, or of rows and position, shows.
#[test]
fn a_snapshot_made_while_entries_are_applied_is_of_one_moment() {
    const KEYS: usize = 300;
    for fixture in Fixture::all() {
        let (fixture, stop) = (&fixture, &AtomicBool::new(false));
        let all_equal = |index: u64| {
            let value = format!("{index:0500}");
            let pairs = (0..KEYS).map(|n| (format!("k{n}"), value.clone()));
            let pairs = pairs.collect();
            super::entry(index, super::Request::SetMulti { pairs })
        };
        fixture.store.apply(&[all_equal(1)]).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || {
                let mut index = 1;
                while !stop.load(Ordering::Relaxed) {
                    index += 1;
                    fixture.store.apply(&[all_equal(index)]).unwrap();
                }
            });
            let other = Fixture::new(Backend::Memory);
            for n in 0..10 {
                let snapshot = fixture.empty_file(&format!("snapshot-{n}"));
                let covered = fixture.store.write_snapshot(&snapshot).unwrap();
                assert_eq!(other.store.install_snapshot(&snapshot).unwrap(), covered);
                let index = covered.last_applied.unwrap().index;
                let found = contents(&other.store);
                assert_eq!(found.len(), KEYS);
                let wanted = format!("{index:0500}");
                assert!(
                    found.values().all(|value| *value == wanted),
                    "{:?}",
                    fixture.backend
                );
            }
            stop.store(true, Ordering::Relaxed);
            writer.join().unwrap();
        });
    }
}

#[test]
fn an_invalid_snapshot_is_refused_and_the_old_content_stays() {
    for fixture in Fixture::all() {
        fill(&fixture.store, 1, 300);
        let (wanted, applied) = (contents(&fixture.store), fixture.store.applied());
        let intact = fixture.empty_file("intact");
        fixture.store.write_snapshot(&intact).unwrap();
        let bytes = std::fs::read(&intact).unwrap();
        let mut corrupt = bytes.clone();
        let middle = corrupt.len() / 2;
        corrupt[middle..].fill(0x55);
        let other = fixture.dir.path().join("other");
        let connection = rusqlite::Connection::open(&other).unwrap();
        connection.execute_batch("CREATE TABLE t(a)").unwrap();
        drop(connection);
        let other = std::fs::read(other).unwrap();
        for (n, content) in [&b""[..], b"text", &corrupt, &bytes[..middle], &other]
            .into_iter()
            .enumerate()
        {
            let snapshot = fixture.dir.path().join(format!("snapshot-{n}"));
            std::fs::write(&snapshot, content).unwrap();
            let refused = fixture.store.install_snapshot(&snapshot);
            assert!(refused.is_err(), "{:?}: {n}", fixture.backend);
        }
        let missing = fixture.dir.path().join("missing");
        assert!(fixture.store.install_snapshot(&missing).is_err());
        assert_eq!(contents(&fixture.store), wanted);
        assert_eq!(fixture.store.applied(), applied);
        fixture.store.apply(&[set(301, "after", "y")]).unwrap();
        assert_eq!(fixture.get("after").as_deref(), Some("y"));
    }
}

/// The sender does not matter: a trigger would change all later writes on this node.
#[test]
fn a_snapshot_with_extra_schema_objects_or_invalid_text_is_refused() {
    let changes = [
        "CREATE TRIGGER t AFTER INSERT ON state_machine_kv BEGIN DELETE FROM state_machine_kv; END",
        "CREATE VIEW v AS SELECT * FROM state_machine_kv",
        "CREATE TABLE t(a)",
        "CREATE INDEX i ON state_machine_kv(value)",
        "ALTER TABLE state_machine_kv ADD COLUMN more",
        "UPDATE state_machine_kv SET value = x'00'",
    ];
    for fixture in Fixture::all() {
        fill(&fixture.store, 1, 10);
        let wanted = contents(&fixture.store);
        for (n, change) in changes.iter().enumerate() {
            let snapshot = fixture.empty_file(&format!("snapshot-{n}"));
            fixture.store.write_snapshot(&snapshot).unwrap();
            let connection = rusqlite::Connection::open(&snapshot).unwrap();
            connection.execute_batch(change).unwrap();
            connection.close().unwrap();
            let refused = fixture.store.install_snapshot(&snapshot);
            assert!(refused.is_err(), "{:?}: {change}", fixture.backend);
        }
        assert_eq!(contents(&fixture.store), wanted);
    }
}

/// A record that cannot be read would stop the node at the next idempotent write.
#[test]
fn a_snapshot_whose_idempotent_writes_are_corrupt_is_refused() {
    for fixture in Fixture::all() {
        fixture.store.apply(&[remembered(1, "k")]).unwrap();
        let snapshot = fixture.empty_file("snapshot");
        fixture.store.write_snapshot(&snapshot).unwrap();
        let connection = rusqlite::Connection::open(&snapshot).unwrap();
        let changed = connection.execute("UPDATE aspen_idempotency SET record = x'00'", []);
        assert_eq!(changed.unwrap(), 1);
        connection.close().unwrap();
        assert!(
            fixture.store.install_snapshot(&snapshot).is_err(),
            "{:?}",
            fixture.backend
        );
        let again = fixture.store.apply(&[remembered(2, "k")]).unwrap();
        assert_eq!(
            again,
            [Outcome::ReplayedDone {
                index: 1,
                deleted: 0
            }]
        );
    }
}

#[test]
fn reads_during_an_installation_see_the_old_or_the_new_state() {
    for fixture in Fixture::all() {
        fixture
            .store
            .apply(&[set(1, "a", "0"), set(2, "b", "0")])
            .unwrap();
        let (fixture, stop) = (&fixture, &AtomicBool::new(false));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(move || {
                    let keys = ["a".to_owned(), "b".to_owned()];
                    while !stop.load(Ordering::Relaxed) {
                        let values = fixture.store.get(&keys).unwrap();
                        assert_eq!(values[0], values[1]);
                        assert!(values[0].is_some());
                    }
                });
            }
            for n in 1..10_u64 {
                let other = Fixture::new(Backend::Memory);
                let value = n.to_string();
                let entries = [set(10 * n, "a", &value), set(10 * n + 1, "b", &value)];
                other.store.apply(&entries).unwrap();
                let snapshot = fixture.empty_file(&format!("snapshot-{n}"));
                other.store.write_snapshot(&snapshot).unwrap();
                fixture.store.install_snapshot(&snapshot).unwrap();
                assert_eq!(fixture.get("a"), Some(value));
            }
            stop.store(true, Ordering::Relaxed);
        });
    }
}

/// What the child process of the test below does.
#[test]
#[ignore = "runs in a process of its own, which dies"]
fn install_in_a_process_of_its_own() {
    let Some(dir) = std::env::var_os("ASPEN_TEST_INSTALL_DIR") else {
        return;
    };
    let (dir, backend) = (Path::new(&dir), std::env::var("ASPEN_TEST_ENGINE"));
    let backend = match backend.unwrap().as_str() {
        "Sqlite" => Backend::Sqlite,
        _ => Backend::Redb,
    };
    let store = super::open(backend, dir);
    // Stays in the write-ahead log.
    store.apply(&[set(2, "a", "old")]).unwrap();
    store.install_snapshot(&dir.join("snapshot")).unwrap();
    store.close().unwrap();
}

#[test]
#[cfg(debug_assertions)]
fn a_crash_during_an_installation_leaves_the_old_state_or_the_new_one() {
    use std::os::unix::process::ExitStatusExt as _;
    for backend in ON_DISK {
        let mut died = 0_u64;
        let mut new_state = false;
        for crash_at in 1.. {
            let fixture = Fixture::new(backend);
            fixture
                .store
                .apply(&[set(1, "a", "old"), set(2, "b", "old")])
                .unwrap();
            fixture.store.close().unwrap();
            let other = Fixture::new(Backend::Memory);
            fill(&other.store, 1, 50);
            other
                .store
                .apply(&[set(51, "a", "new"), set(52, "b", "new")])
                .unwrap();
            let snapshot = fixture.empty_file("snapshot");
            other.store.write_snapshot(&snapshot).unwrap();
            let name = "store::tests::snapshots::install_in_a_process_of_its_own";
            let child = Command::new(std::env::current_exe().unwrap())
                .args([name, "--exact", "--ignored", "--nocapture"])
                .env("ASPEN_TEST_INSTALL_DIR", fixture.dir.path())
                .env("ASPEN_TEST_ENGINE", format!("{backend:?}"))
                .env("ASPEN_TEST_CRASH_AT", crash_at.to_string())
                .output()
                .unwrap();
            let killed = child.status.signal().is_some();
            assert!(killed || child.status.success(), "{child:?}");
            let store = super::open(backend, fixture.dir.path());
            let keys = ["a".to_owned(), "b".to_owned()];
            let found = store.get(&keys).unwrap();
            let index = store.applied().last_applied.unwrap().index;
            match found[0].as_deref() {
                Some("old") => assert!(index == 2 && !new_state, "{backend:?} at {crash_at}"),
                _ => {
                    assert_eq!((found[0].as_deref(), index), (Some("new"), 52));
                    assert_eq!(contents(&store).len(), 52);
                    new_state = true;
                }
            }
            assert_eq!(found[0], found[1]);
            if !killed {
                break;
            }
            died += 1;
        }
        assert!(new_state && died > 3, "{backend:?} died {died} times");
    }
}
