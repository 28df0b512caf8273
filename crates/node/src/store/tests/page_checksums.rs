//! Each page of SQLite has a checksum. A page that fails is never used, unless the rows are intact.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use super::{Backend, Fixture, contents, entry, file, open, scrub, set, try_open};
use crate::store::StorageError;
use aspen_base::fs::names;
use aspen_base::model::entry::Request;
use aspen_base::os::exit::Exit;
use aspen_migration::sqlite::vfs::arriving_pages::ArrivingPages;
use aspen_migration::sqlite::vfs::page_checksum::{PAGE_BYTES, is_intact, is_kept};
use aspen_migration::sqlite::{self, Access};

const KEYS: u64 = 600;
const INDEX_LEAF: u8 = 10;

fn path_of(fixture: &Fixture) -> PathBuf {
    file(Backend::Sqlite, fixture.dir.path())
}

/// The last value overflows its page.
fn fill(mut fixture: Fixture) -> Fixture {
    let pair = |n| set(n, &format!("key {n:020}"), &format!("value {n:03}"));
    let mut entries = Vec::from_iter((1..KEYS).map(pair));
    entries.push(set(KEYS, "long", &format!("{:^30000}", "middle")));
    fixture.store.apply(&entries).unwrap();
    fixture.reopen();
    fixture
}

fn filled() -> Fixture {
    fill(Fixture::new(Backend::Sqlite))
}

/// As a release without page checksums has left it.
fn filled_without_checksums() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let backend = Backend::Sqlite;
    run_elsewhere(&file(backend, dir.path()), sqlite::SCHEMA);
    let store = open(backend, dir.path());
    scrub(store.as_ref(), false, &mut || {}).unwrap();
    fill(Fixture {
        backend,
        dir,
        store,
    })
}

/// On a connection that keeps no checksums, like that of another program.
fn run_elsewhere(path: &Path, sql: &str) {
    Connection::open(path).unwrap().execute_batch(sql).unwrap();
}

fn failed_pages(path: &Path) -> usize {
    let bytes = std::fs::read(path).unwrap();
    assert!(is_kept(&bytes));
    let pages = (1..).zip(bytes.chunks(PAGE_BYTES));
    pages
        .filter(|(number, page)| !is_intact(*number, page))
        .count()
}

fn change(path: &Path, how: impl FnOnce(&mut [u8])) {
    let mut bytes = std::fs::read(path).unwrap();
    how(&mut bytes);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&bytes, 0).unwrap();
}

fn find(bytes: &[u8], text: &str) -> usize {
    let mut windows = bytes.windows(text.len());
    windows
        .rposition(|window| window == text.as_bytes())
        .unwrap()
}

fn assert_fails(fixture: &Fixture, key: &str) {
    let error = fixture.store.get(&[key.to_owned()]).unwrap_err();
    assert!(
        error.corruption().unwrap().contains("wrong checksum"),
        "{error}"
    );
}

#[test]
fn databases_snapshots_backups_and_compactions_have_a_checksum_on_each_page() {
    let fixture = filled();
    let path = path_of(&fixture);
    assert_eq!(failed_pages(&path), 0);
    for source in Fixture::all() {
        source.store.apply(&[set(KEYS + 1, "a", "b")]).unwrap();
        let copy = fixture.empty_file("copy");
        source.store.write_snapshot(&copy).unwrap();
        assert_eq!(failed_pages(&copy), 0, "{:?}", source.backend);
        sqlite::backup::mark(&aspen_base::fs::durable::open_to_write(&copy).unwrap()).unwrap();
        assert_eq!(failed_pages(&copy), 0);
        fixture.store.install_snapshot(&copy).unwrap();
        assert_eq!(failed_pages(&path), 0);
    }

    let old = filled_without_checksums();
    let rows = contents(old.store.as_ref());
    assert_eq!(old.store.has_page_checksums(), Some(false));
    old.store
        .compact(&old.empty_file("copy"), &|_, _| Ok(Vec::new()))
        .unwrap();
    assert_eq!(old.store.has_page_checksums(), Some(true));
    assert_eq!(failed_pages(&path_of(&old)), 0);
    assert_eq!(contents(old.store.as_ref()), rows);
}

/// With its tiny cache, the transaction also overwrites its own frames.
#[test]
fn another_program_recovers_the_write_ahead_log_and_checkpoints_valid_pages() {
    let fixture = filled();
    let path = path_of(&fixture);
    fixture.store.apply(&[set(KEYS + 1, "long", "")]).unwrap();
    let update = "UPDATE state_machine_kv SET value = value || hex(randomblob(100)) || '!';";
    let writer = sqlite::open(&path, Access::Write).unwrap();
    let sql = format!("PRAGMA cache_size = 1; BEGIN; {update} {update} COMMIT");
    writer.execute_batch(&sql).unwrap();
    fixture.store.apply(&[set(KEYS + 2, "last", "!!")]).unwrap();

    let killed = fixture.dir.path().join("killed.db");
    let wal = |path: &Path| names::with_suffix(path, "-wal");
    std::fs::copy(&path, &killed).unwrap();
    std::fs::copy(wal(&path), wal(&killed)).unwrap();
    let count = "SELECT count(*) FROM state_machine_kv WHERE value LIKE '%!%!'";
    let other = Connection::open(&killed).unwrap();
    assert_eq!(
        other.query_row(count, [], |row| row.get(0)),
        Ok(KEYS.cast_signed() + 1)
    );
    other.close().unwrap();
    assert!(!wal(&killed).exists());
    assert_eq!(failed_pages(&killed), 0);
}

#[test]
fn a_corrupt_page_fails_reads_and_writes_of_its_keys_alone() {
    for (key, text) in [
        (format!("key {:020}", 300), "value 300"),
        ("long".into(), "middle"),
    ] {
        let fixture = filled();
        change(&path_of(&fixture), |bytes| bytes[find(bytes, text)] ^= 1);
        assert_fails(&fixture, &key);
        let write = fixture.store.apply(&[set(KEYS + 1, &key, "")]);
        assert!(write.unwrap_err().corruption().is_some());
        let other = format!("key {:020}", 1);
        fixture
            .store
            .apply(&[set(KEYS + 1, &other, "different")])
            .unwrap();
        assert_eq!(fixture.get(&other).as_deref(), Some("different"));
        scrub(fixture.store.as_ref(), true, &mut || {}).unwrap();
        assert!(fixture.get(&key).is_some());
    }
}

#[test]
fn a_checkpoint_gives_no_valid_checksum_to_a_page_that_has_changed_in_the_log() {
    let fixture = filled();
    fixture
        .store
        .apply(&[set(KEYS + 1, "new", "in the log")])
        .unwrap();
    let wal = names::with_suffix(&path_of(&fixture), "-wal");
    change(&wal, |bytes| bytes[find(bytes, "in the log")] ^= 1);
    fixture.store.checkpoint().unwrap();
    assert_fails(&fixture, "new");
}

#[test]
fn a_changed_or_missing_page_in_the_log_fails_reads_and_copies() {
    let faults: [fn(&mut Vec<u8>, usize); 2] = [|bytes, at| bytes[at] ^= 1, Vec::truncate];
    for fault in faults {
        let fixture = filled();
        let key = format!("key {:020}", 300);
        fixture
            .store
            .apply(&[set(KEYS + 1, &key, "euros=100")])
            .unwrap();
        let wal = names::with_suffix(&path_of(&fixture), "-wal");
        let mut bytes = std::fs::read(&wal).unwrap();
        let at = find(&bytes, "euros=100");
        fault(&mut bytes, at);
        std::fs::write(&wal, bytes).unwrap();
        let copied = fixture.store.write_snapshot(&fixture.empty_file("copy"));
        assert!(copied.unwrap_err().corruption().is_some());
        assert_fails(&fixture, &key);
        assert!(fixture.get("long").is_some());
    }
}

/// The log is longer than the first region of its index.
#[test]
fn the_pages_of_another_program_are_renewed_in_the_log_which_stays_valid() {
    let fixture = filled();
    let path = path_of(&fixture);
    let reader = Connection::open(&path).unwrap();
    reader
        .execute_batch("BEGIN; SELECT count(*) FROM state_machine_meta")
        .unwrap();
    let large = "v".repeat(2100 * PAGE_BYTES);
    fixture
        .store
        .apply(&[set(KEYS + 1, "large", &large)])
        .unwrap();
    run_elsewhere(&path, "VACUUM");
    assert!(fixture.get("large") == Some(large));
    fixture
        .store
        .apply(&[set(KEYS + 2, "last", "kept")])
        .unwrap();

    let killed = fixture.dir.path().join("killed.db");
    for suffix in ["", "-wal"] {
        let [from, to] = [&path, &killed].map(|path| names::with_suffix(path, suffix));
        std::fs::copy(from, to).unwrap();
    }
    let last = sqlite::value_of(&Connection::open(&killed).unwrap(), "last");
    assert_eq!(last.unwrap().as_deref(), Some("kept"));
    assert_eq!(failed_pages(&killed), 0);
}

/// The outdated index leads from the deleted key to the row that has taken its place.
#[test]
fn no_key_is_read_or_written_once_a_dropped_write_is_known() {
    let finders: [fn(&Fixture) -> bool; 2] = [
        |fixture| scrub(fixture.store.as_ref(), false, &mut || {}).is_err(),
        |fixture| {
            fixture
                .store
                .write_snapshot(&fixture.empty_file("copy"))
                .is_err()
        },
    ];
    for finds in finders {
        let mut fixture = filled();
        let path = path_of(&fixture);
        fixture
            .store
            .apply(&[set(KEYS + 1, "a/lock", "held")])
            .unwrap();
        fixture.reopen();
        let before = std::fs::read(&path).unwrap();
        let delete = entry(
            KEYS + 2,
            Request::Delete {
                key: "a/lock".into(),
            },
        );
        fixture
            .store
            .apply(&[delete, set(KEYS + 3, "z/password", "secret")])
            .unwrap();
        let intact = fixture.empty_file("intact");
        fixture.store.write_snapshot(&intact).unwrap();
        fixture.reopen();
        change(&path, |bytes| {
            for (page, old) in bytes.chunks_mut(PAGE_BYTES).zip(before.chunks(PAGE_BYTES)) {
                if old[0] == INDEX_LEAF && old.windows(6).any(|text| text == b"a/lock") {
                    page.copy_from_slice(old);
                }
            }
        });
        assert!(finds(&fixture));
        for _ in 0..2 {
            let read = fixture.store.get(&["a/lock".to_owned()]);
            assert!(read.unwrap_err().corruption().is_some());
            let write = fixture.store.apply(&[set(KEYS + 4, "a/lock", "")]);
            assert!(write.unwrap_err().corruption().is_some());
            fixture.reopen();
        }
        fixture.store.install_snapshot(&intact).unwrap();
        assert_eq!(fixture.get("a/lock"), None);
    }
}

#[test]
fn no_checksum_overwrites_the_data_of_a_restored_file_without_reserved_bytes() {
    for is_checkpointed in [false, true] {
        let (mut fixture, old) = (filled(), filled_without_checksums());
        let mut shell = Connection::open(path_of(&fixture)).unwrap();
        let no_progress = None::<fn(rusqlite::backup::Progress)>;
        shell
            .restore(rusqlite::MAIN_DB, path_of(&old), no_progress)
            .unwrap();
        drop(shell);
        if is_checkpointed {
            fixture.store.checkpoint().unwrap();
        }
        let write = fixture.store.apply(&[set(KEYS + 1, "long", "")]);
        for result in [write.map(drop), fixture.store.require_own_content()] {
            assert!(
                matches!(result, Err(StorageError::Overwritten(_))),
                "{result:?}"
            );
        }
        fixture.reopen();
        assert_eq!(
            contents(fixture.store.as_ref()),
            contents(old.store.as_ref())
        );
        scrub(fixture.store.as_ref(), false, &mut || {}).unwrap();
    }
}

#[test]
fn whatever_meets_the_pages_of_another_program_renews_their_checksums() {
    let works: [fn(&Fixture); 5] = [
        |fixture| assert!(fixture.get("long").is_some()),
        |fixture| drop(fixture.store.apply(&[set(KEYS + 1, "a", "")]).unwrap()),
        |fixture| {
            drop(
                fixture
                    .store
                    .write_snapshot(&fixture.empty_file("copy"))
                    .unwrap(),
            )
        },
        |fixture| {
            assert!(
                fixture
                    .store
                    .compact(&fixture.empty_file("copy"), &|_, _| Ok(Vec::new()))
                    .unwrap()
            )
        },
        |fixture| _ = scrub(fixture.store.as_ref(), false, &mut || {}).unwrap(),
    ];
    let mut fixture = filled();
    let path = path_of(&fixture);
    for (n, work) in works.into_iter().enumerate() {
        run_elsewhere(&path, "VACUUM");
        if n % 2 == 0 {
            fixture.reopen();
        } else {
            fixture.store.checkpoint().unwrap();
        }
        assert!(failed_pages(&path) > 0, "{n}");
        work(&fixture);
        assert_eq!(failed_pages(&path), 0, "{n}");
        let _ = std::fs::remove_file(fixture.dir.path().join("copy"));
    }
}

#[test]
fn no_copy_succeeds_after_two_leaves_of_the_index_were_exchanged() {
    for fixture in [filled(), filled_without_checksums()] {
        change(&path_of(&fixture), |bytes| {
            let mut leaves = bytes
                .chunks_mut(PAGE_BYTES)
                .rev()
                .filter(|page| page[0] == INDEX_LEAF);
            leaves
                .next()
                .unwrap()
                .swap_with_slice(leaves.next().unwrap());
        });
        let copied = fixture.store.write_snapshot(&fixture.empty_file("copy"));
        assert!(copied.unwrap_err().corruption().is_some());
    }
}

#[test]
fn corruption_cannot_pass_for_a_file_without_checksums() {
    let fixture = filled();
    let path = path_of(&fixture);
    // The first byte of the term.
    let last_applied = "last_applied_log\u{1}\u{3}";
    change(&path, |bytes| {
        bytes[find(bytes, last_applied) + last_applied.len() - 1] ^= 4
    });
    assert_fails(&fixture, "long");

    fixture.store.close().unwrap();
    // The number of reserved bytes.
    change(&path, |bytes| bytes[20] = 0);
    let refused = try_open(Backend::Sqlite, fixture.dir.path()).err().unwrap();
    assert_eq!(refused.exit(), Exit::Data);
}

#[test]
fn only_a_copy_whose_pages_all_arrive_intact_needs_no_second_check() {
    let arrives_intact = |bytes: &[u8]| {
        let mut pages = ArrivingPages::default();
        for chunk in bytes.chunks(5000) {
            pages.add(chunk);
        }
        pages.are_intact()
    };
    let fixture = filled_without_checksums();
    assert!(!arrives_intact(&std::fs::read(path_of(&fixture)).unwrap()));
    let copy = fixture.empty_file("copy");
    fixture.store.write_snapshot(&copy).unwrap();
    let bytes = std::fs::read(&copy).unwrap();
    assert!(arrives_intact(&bytes));
    assert!(!arrives_intact(&[]) && !arrives_intact(&bytes[..bytes.len() - 1]));
    for at in (20..bytes.len()).step_by(PAGE_BYTES) {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(!arrives_intact(&changed), "{at}");
    }
}
