//! What the next start finds, and what another process does, after a crash.

use std::process::Command;

use super::*;

/// If the process died of a failed sync, a checkpoint's pages may never have reached the disk, although
/// the write-ahead log's index says that they did. The index outlives the process while another program
/// has the database open.
#[test]
fn a_start_reads_the_write_ahead_log_again_although_its_index_says_that_it_was_copied() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    let path = dir.path().join("state-machine.db");
    let shell = Connection::open(&path).unwrap();
    store.apply(&[entry(1, "a", "1")]).unwrap();
    let on_disk = std::fs::read(&path).unwrap();
    let run = |sql| shell.query_row(sql, [], |row| row.get::<_, bool>(0));
    assert!(!run("PRAGMA wal_checkpoint(PASSIVE)").unwrap(), "blocked");
    store.close().unwrap();
    assert_ne!(std::fs::read(&path).unwrap(), on_disk);
    std::fs::write(&path, on_disk).unwrap();
    let store = Served::new(SqliteBackend::open(&path, 3).unwrap());
    assert_eq!(store.persist().unwrap().unwrap().index, 1);
    store.checkpoint().unwrap();
    store.close().unwrap();
    drop(shell);
    let store = Served::new(SqliteBackend::open(&path, 3).unwrap());
    let value = store.get(&["a".to_owned()]).unwrap();
    assert_eq!(value, [Some("1".to_owned())]);
}

/// What a crash would leave of the database and its log, opened again.
fn after_a_crash(dir: &TempDir) -> Connection {
    let copy = dir.path().join("copy");
    std::fs::create_dir_all(&copy).unwrap();
    // By another process: closing the files here would drop the locks on them.
    let files = ["state-machine.db", "state-machine.db-wal"].map(|name| dir.path().join(name));
    let copied = Command::new("cp").args(files).arg(&copy).status();
    assert!(copied.unwrap().success());
    let connection = Connection::open(copy.join("state-machine.db")).unwrap();
    let check = |row: &rusqlite::Row<'_>| row.get::<_, String>(0);
    let checked = connection.query_row("PRAGMA integrity_check", [], check);
    assert_eq!(checked.unwrap(), "ok");
    connection
}

fn rows(connection: &Connection, like: &str) -> usize {
    connection
        .query_row(
            "SELECT count(*) FROM state_machine_kv WHERE key LIKE ?1",
            [like],
            |row| row.get::<_, i64>(0),
        )
        .map(|n| usize::try_from(n).unwrap())
        .unwrap()
}

/// Makes SQLite write pages to the log in the middle of a transaction.
fn with_a_small_cache(store: &Served<SqliteBackend>) {
    let writer = store.inner.database.writer.lock();
    let connection = &writer.as_ref().unwrap().connection;
    connection.pragma_update(None, "cache_size", 10).unwrap();
}

#[test]
fn a_transaction_larger_than_the_page_cache_is_whole_in_the_write_ahead_log() {
    let (dir, store) = fixture(1 << 30);
    with_a_small_cache(&store);
    let mut index = 0;
    for round in 0..5 {
        // Scattered, so that pages that are already in the log are changed again.
        let value = round.to_string().repeat(100);
        let entries: Vec<_> = (0..1000)
            .map(|n| {
                index += 1;
                entry(index, &format!("k{}", n * 617 % 1000), &value)
            })
            .collect();
        store.apply(&entries).unwrap();
        let left = after_a_crash(&dir);
        assert_eq!(rows(&left, "k%"), 1000);
        let newest = "SELECT min(value) FROM state_machine_kv";
        let newest: String = left.query_row(newest, [], |row| row.get(0)).unwrap();
        assert_eq!(newest, value);
    }
}

#[test]
fn rolled_back_changes_do_not_get_into_the_writes_of_another_process() {
    let (dir, store) = fixture(1 << 30);
    with_a_small_cache(&store);
    store.apply(&[entry(1, "ours", "1")]).unwrap();
    let at_most = |pages: u32| {
        let writer = store.inner.database.writer.lock();
        let connection = &writer.as_ref().unwrap().connection;
        connection
            .pragma_update_and_check(None, "max_page_count", pages, |row| row.get::<_, i64>(0))
            .unwrap();
    };
    at_most(100);
    let large = "v".repeat(3000);
    let too_many: Vec<_> = (2..200)
        .map(|index| entry(index, &format!("lost{index}"), &large))
        .collect();
    store.apply(&too_many).unwrap_err();
    let other = Connection::open(dir.path().join("state-machine.db")).unwrap();
    for n in 0..60 {
        let (key, value) = (format!("theirs{n}"), &large);
        other
            .execute("INSERT INTO state_machine_kv VALUES (?1, ?2)", (key, value))
            .unwrap();
    }
    scrub(&store, true, &mut || {}).unwrap();
    at_most(1 << 20);
    store.apply(&[entry(2, "ours too", "2")]).unwrap();
    let left = after_a_crash(&dir);
    assert_eq!(rows(&left, "theirs%"), 60);
    assert_eq!(rows(&left, "ours%"), 2);
    assert_eq!(rows(&left, "lost%"), 0);
}

/// This note tells the next start whether the write-ahead log continues the database beside it.
#[test]
fn each_log_begins_with_a_note_of_what_was_applied_before_it() {
    let (dir, store) = fixture(LARGE_THRESHOLD);
    let log = dir.path().join("state-machine.db-wal");
    // Nobody has locks on this file, which closing it would drop.
    let noted =
        || sqlite::wal_matches_database::count_at_wal_start(&File::open(&log).unwrap()).unwrap();
    store.apply(&[entry(1, "a", "1")]).unwrap();
    assert_eq!(noted(), None);
    for next in [2, 3] {
        store.checkpoint().unwrap();
        store.apply(&[entry(next.into(), "a", "2")]).unwrap();
        assert_eq!(noted(), Some(next));
    }
}
