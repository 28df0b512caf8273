//! Conversion from SQLite back to redb. The tool reads one committed state of the source, as SQLite
//! would show it, and refuses a source with data that it cannot copy.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use aspen::internal::names::sqlite_companions;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rusqlite::{Connection, ErrorCode};

use super::{REDB, SQLITE, legacy_node, plain_rows, run, tool};
use common::disk::is_root;
use common::fixture::Scratch;
use common::killed::killed_in_transaction;
use common::node::node_on;
use common::{Run, contents, finished, listing, read};

/// A node whose state machine is in SQLite.
fn sqlite_node() -> Scratch {
    let work = legacy_node();
    assert_eq!(run(&mut tool(&work, REDB, SQLITE)).code, 0);
    work
}

/// Starts a conversion, and pauses it with SIGSTOP once its temporary file exists.
fn start_paused(work: &Path, source: &str, target: &str) -> Child {
    let mut slow = tool(work, source, target);
    slow.env("ASPEN_TEST_SLOW_MS_PER_STEP", "50");
    let child = slow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.unwrap();
    let temporary = work.join(format!("{target}.aspen-tmp"));
    let deadline = Instant::now() + Duration::from_secs(60);
    while !temporary.exists() {
        assert!(Instant::now() < deadline, "it did not begin");
        std::thread::sleep(Duration::from_millis(1));
    }
    send(&child, Signal::SIGSTOP);
    child
}

fn send(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().try_into().unwrap()), signal).unwrap();
}

/// Resumes a paused conversion and waits until it exits.
fn resume_and_wait(child: Child) -> Run {
    send(&child, Signal::SIGCONT);
    finished(&child.wait_with_output().unwrap())
}

const UPDATE: &str = "UPDATE state_machine_kv SET value = 'new'";

#[test(slow)]
fn a_concurrent_writer_of_the_source_gets_a_busy_error() {
    let work = sqlite_node();
    let writer = Connection::open(work.join(SQLITE)).unwrap();
    writer
        .execute_batch("PRAGMA journal_mode = DELETE; PRAGMA busy_timeout = 0")
        .unwrap();
    let child = start_paused(&work, SQLITE, "back.redb");
    let refused = writer.execute(UPDATE, []).unwrap_err();
    assert_eq!(refused.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
    let run = resume_and_wait(child);
    assert_eq!(run.code, 0, "{}", run.err);
    let (rows, _) = read::redb_tables(&work.join("back.redb"));
    assert_eq!(read::rows_sha256(&rows), plain_rows());
    assert_eq!(writer.execute(UPDATE, []).unwrap(), 1234);
}

#[test(slow)]
fn two_tools_may_read_the_same_sqlite_source() {
    let work = sqlite_node();
    // A copy outside the data directory, so that the tools need no lock.
    std::fs::copy(work.join(SQLITE), work.join("a.db")).unwrap();
    let first = start_paused(&work, "a.db", "first.redb");
    let second = run(&mut tool(&work, "a.db", "second.redb"));
    assert_eq!(second.code, 0, "{}", second.err);
    assert_eq!(resume_and_wait(first).code, 0);
}

/// In WAL mode, a reader's lock does not block writers.
#[test(slow)]
fn a_source_that_changes_during_the_conversion_is_refused() {
    let work = sqlite_node();
    let child = start_paused(&work, SQLITE, "back.redb");
    let writer = Connection::open(work.join(SQLITE)).unwrap();
    writer.execute(UPDATE, []).unwrap();
    drop(writer);
    let run = resume_and_wait(child);
    assert_eq!(run.code, 75, "{}", run.err);
    assert!(run.err.contains("was written to by another process"));
    assert_eq!(listing(&work), ["data"]);
    // The edit does not match the file's checksum.
    assert_eq!(self::run(&mut tool(&work, SQLITE, "back.redb")).code, 65);
}

#[test]
fn a_source_whose_writer_was_killed_in_a_transaction_is_refused_until_sqlite_rolls_back() {
    let work = sqlite_node();
    killed_in_transaction(&work.join(SQLITE));
    let before = contents(&work.join("data/node-1"));
    for options in [["--dry-run"], ["--full-verify"]] {
        let refused = run(tool(&work, SQLITE, "back.redb").args(options));
        assert_eq!(refused.code, 65, "{}", refused.err);
        let advice = format!("sqlite3 {SQLITE} 'SELECT count(*) FROM state_machine_kv'");
        assert!(refused.err.contains(&advice), "{}", refused.err);
        assert_eq!(contents(&work.join("data/node-1")), before);
    }
    let count = "SELECT count(*) FROM state_machine_kv";
    assert_eq!(read::query(&work.join(SQLITE), count), [["1234"]]);
    let recovered = run(tool(&work, SQLITE, "back.redb").arg("--full-verify"));
    assert_eq!(recovered.code, 0, "{}", recovered.err);
    let (rows, _) = read::redb_tables(&work.join("back.redb"));
    assert_eq!(read::rows_sha256(&rows), plain_rows());
}

/// Regression test: the message named the database and said "remove it".
#[test]
fn a_companion_that_is_no_regular_file_is_named_and_not_the_database() {
    let work = sqlite_node();
    for companion in sqlite_companions(Path::new(SQLITE)) {
        std::fs::create_dir(work.join(&companion)).unwrap();
        let refused = run(&mut tool(&work, SQLITE, "back.redb"));
        let message = format!("{}: it is not a regular file", companion.display());
        assert!(refused.err.contains(&message), "{refused:?}");
        std::fs::remove_dir(work.join(&companion)).unwrap();
    }
}

/// SQLite's shell removes the file that a planted journal names as its super-journal.
#[test]
fn the_advice_to_root_runs_sqlite3_as_the_owner_of_the_directory() {
    if !is_root("a directory of another user") {
        return;
    }
    let work = sqlite_node();
    killed_in_transaction(&work.join(SQLITE));
    chown(work.join("data/node-1"), Some(65_534), Some(65_533)).unwrap();
    let refused = run(&mut tool(&work, SQLITE, "back.redb"));
    let advice = format!("setpriv --reuid=65534 --regid=65533 --clear-groups sqlite3 {SQLITE} ");
    assert!(refused.err.contains(&advice), "{refused:?}");
}

/// Regression test: SQLite changed the file's owner to that of the database.
#[test]
fn a_file_of_root_that_is_linked_as_a_companion_is_refused_and_keeps_its_owner() {
    if !is_root("a directory of another user") {
        return;
    }
    let work = sqlite_node();
    let (dir, outside) = (work.join("data/node-1"), work.join("outside"));
    std::fs::remove_file(work.join(REDB)).unwrap();
    for path in [&dir, &work.join(SQLITE)] {
        chown(path, Some(65_534), Some(65_534)).unwrap();
    }
    std::fs::write(&outside, "precious").unwrap();
    for companion in sqlite_companions(&work.join(SQLITE)) {
        std::fs::hard_link(&outside, &companion).unwrap();
        let of_tool = run(&mut tool(&work, SQLITE, "back.redb")).err;
        let of_node = node_on(&dir).start().end().with(77).log;
        for message in [of_tool, of_node] {
            assert!(
                message.contains("hard link to a file of another"),
                "{message}"
            );
        }
        assert_eq!(outside.metadata().unwrap().uid(), 0);
        assert_eq!(std::fs::read(&outside).unwrap(), b"precious");
        std::fs::remove_file(companion).unwrap();
    }
}

#[test(slow)]
fn a_row_that_is_not_text_is_named() {
    let rows = [
        (
            "SET value = x'00ff'",
            "the value in row 17 of state_machine_kv is a BLOB",
        ),
        (
            "SET value = CAST(x'ff41' AS TEXT)",
            "row 17 of state_machine_kv is not valid UTF-8",
        ),
        (
            "SET key = NULL",
            "the key in row 17 of state_machine_kv is NULL",
        ),
        (
            "SET key = x'41'",
            "the key in row 17 of state_machine_kv is a BLOB",
        ),
    ];
    for (change, message) in rows {
        let work = sqlite_node();
        let node = Connection::open(work.join(SQLITE)).unwrap();
        let change = format!("UPDATE state_machine_kv {change} WHERE rowid = 17");
        assert_eq!(node.execute(&change, []).unwrap(), 1);
        drop(node);
        for options in [["--dry-run"], ["--verify"]] {
            let refused = run(tool(&work, SQLITE, "back.redb").args(options));
            assert_eq!(refused.code, 65, "{}", refused.err);
            assert!(refused.err.contains(message), "{}", refused.err);
            assert!(refused.err.contains("WHERE rowid = 17'"), "{}", refused.err);
            assert!(refused.err.contains("Check its disk"), "{}", refused.err);
            assert_eq!(listing(&work), ["data"]);
        }
    }
}

#[test]
fn a_source_with_an_unknown_table_or_column_is_refused() {
    let added = [
        ("CREATE TABLE notes(a)", "the table \"notes\""),
        (
            "ALTER TABLE state_machine_kv ADD COLUMN note TEXT",
            "the table \"state_machine_kv\"",
        ),
    ];
    for (change, message) in added {
        let work = sqlite_node();
        let node = Connection::open(work.join(SQLITE)).unwrap();
        node.execute_batch(change).unwrap();
        drop(node);
        let refused = run(&mut tool(&work, SQLITE, "back.redb"));
        assert_eq!(refused.code, 65, "{}", refused.err);
        assert!(refused.err.contains(message), "{}", refused.err);
        assert_eq!(listing(&work), ["data"]);
    }
}

#[test(slow)]
fn a_rollback_journal_that_appears_beside_the_target_keeps_it_from_being_published() {
    let work = legacy_node();
    let child = start_paused(&work, REDB, "new.db");
    std::fs::write(work.join("new.db-journal"), "pages").unwrap();
    let run = resume_and_wait(child);
    assert_eq!(run.code, 65, "{}", run.err);
    assert!(run.err.contains("rm -f new.db-journal"), "{}", run.err);
    assert_eq!(listing(&work), ["data", "new.db-journal"]);
}

#[test]
fn a_rollback_journal_beside_the_target_is_found_before_anything_is_written() {
    let work = legacy_node();
    std::fs::write(work.join("new.db-journal"), "pages").unwrap();
    let run = run(&mut tool(&work, REDB, "new.db"));
    assert_eq!(run.code, 65, "{}", run.err);
    let message = "belongs to a database that is not there";
    assert!(run.err.contains(message), "{}", run.err);
    assert_eq!(listing(&work), ["data", "new.db-journal"]);
}
