//! An operator restores one file next to files from another time. Each file is intact, but together
//! they describe a state that never existed.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;

use common::client::{flush, put, send_request, value};
use common::fixture::scratch;
use common::node::{Ended, node_on};
use common::operator::move_wal_away;
use common::paths::ctl_program;

const DATABASE: &str = "state-machine.db";

/// How many keys each run of a node sets.
const KEYS: u32 = 50;

fn assert_start_refused(dir: &Path) -> Ended {
    let mut node = node_on(dir).start();
    assert!(!node.wait_for_notification("READY=1"), "it started");
    node.end().with(65)
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-aT").arg(from).arg(to).status();
    assert!(copied.unwrap().success());
}

/// Runs a node once, which sets all keys to `value`.
fn write_all_keys(dir: &Path, value: &str) {
    let mut node = node_on(dir).start();
    let address = node.ready();
    for n in 0..KEYS {
        put(address, &format!("{n}"), value);
    }
    node.stop().with(0);
}

/// SQLite itself accepts any write-ahead log as that of the database.
#[test(slow)]
fn an_older_database_beside_a_newer_log_is_refused_and_the_printed_command_loses_nothing() {
    let dir = scratch();
    let (database, older) = (dir.join(DATABASE), dir.join("older.db"));
    write_all_keys(&dir, "old");
    copy(&database, &older);

    let mut node = node_on(&dir).start();
    let address = node.ready();
    for n in 0..KEYS {
        put(address, &format!("{n}"), "new");
    }
    // After the checkpoint, these writes are no longer in the write-ahead log.
    assert_eq!(
        send_request(address, "POST", "/admin/checkpoint", None).status,
        200
    );
    put(address, "0", "newest");
    flush(address);
    node.signal(Signal::SIGKILL);
    node.end().killed();
    std::fs::rename(&older, &database).unwrap();

    move_wal_away(&assert_start_refused(&dir).log);
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(value(address, "0").as_deref(), Some("newest"));
    for n in 1..KEYS {
        assert_eq!(value(address, &format!("{n}")).as_deref(), Some("new"));
    }
    node.stop().with(0);
}

/// Regression: the node recorded its count only after a checkpoint of its own had reset the
/// write-ahead log. But any commit resets it once all pages are copied, here by another program.
#[test(slow)]
fn an_older_database_is_refused_whoever_has_reset_the_log() {
    let dir = scratch();
    let (database, older) = (dir.join(DATABASE), dir.join("older.db"));
    write_all_keys(&dir, "old");
    copy(&database, &older);
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for n in 0..KEYS {
        put(address, &format!("{n}"), "new");
    }
    flush(address);
    let other = rusqlite::Connection::open(&database).unwrap();
    other
        .busy_timeout(std::time::Duration::from_secs(60))
        .unwrap();
    common::client::eventually("all pages are copied", || {
        let blocked = other.query_row("PRAGMA wal_checkpoint(RESTART)", [], |row| row.get(0));
        blocked == Ok(false)
    });
    drop(other);
    put(address, "other", "newest");
    flush(address);
    node.signal(Signal::SIGKILL);
    node.end().killed();
    std::fs::rename(&older, &database).unwrap();
    let message = assert_start_refused(&dir).log;
    assert!(message.contains("belongs to another state"), "{message}");
}

/// A write-ahead log can be left over after its checkpoint. It is then older than the database.
#[test(slow)]
fn an_older_log_beside_a_newer_database_is_refused_and_the_database_stays_whole() {
    let dir = scratch();
    let (database, log) = (dir.join(DATABASE), dir.join("state-machine.db-wal"));
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "first", "old");
    flush(address);
    let older = std::fs::read(&log).unwrap();
    for n in 0..KEYS {
        put(address, &format!("{n}"), "new");
    }
    put(address, "first", "new");
    node.stop().with(0);
    std::fs::write(&log, older).unwrap();
    let before = std::fs::read(&database).unwrap();
    assert_start_refused(&dir);
    assert!(std::fs::read(&database).unwrap() == before);
    std::fs::remove_file(&log).unwrap();
    let _ = std::fs::remove_file(dir.join("state-machine.db-shm"));
    let mut node = node_on(&dir).start();
    assert_eq!(value(node.ready(), "first").as_deref(), Some("new"));
    node.stop().with(0);
}

/// `raft-log.journal` holds the latest confirmed writes. The right log file is useless without it.
#[test(slow)]
fn an_older_raft_log_is_refused_and_the_wal_of_the_newer_one_stays() {
    let dir = scratch();
    let (log, newer) = (dir.join("raft-log.redb"), dir.join("newer.redb"));
    write_all_keys(&dir, "old");
    let older = std::fs::read(&log).unwrap();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let wal = dir.join("raft-log.journal");
    let mut count = 0;
    // The file appears after some writes, and is used a little later.
    while !wal.exists() || count % 100 != 0 {
        put(address, "count", &format!("{count}"));
        count += 1;
        assert!(count < 10_000, "no write-ahead log is made");
    }
    for _ in 0..100 {
        put(address, "count", &format!("{count}"));
    }
    node.signal(Signal::SIGKILL);
    node.end().killed();
    std::fs::rename(&log, &newer).unwrap();
    std::fs::write(&log, older).unwrap();
    assert_start_refused(&dir);
    std::fs::rename(&newer, &log).unwrap();
    let mut node = node_on(&dir).start();
    let count = format!("{count}");
    assert_eq!(value(node.ready(), "count"), Some(count));
    node.stop().with(0);
}

/// Both copies of a single node go on in the next term, so their entries have the same ids.
#[test(slow)]
fn a_state_machine_from_a_diverged_copy_of_the_node_is_refused() {
    let (root, root_of_copy) = (scratch(), scratch());
    let [dir, other] = [&root, &root_of_copy].map(|root| root.join("data"));
    write_all_keys(&dir, "common");
    copy(&dir, &other);
    for (dir, value) in [(&dir, "here"), (&other, "there")] {
        let mut node = node_on(dir).start();
        let address = node.ready();
        put(address, "0", value);
        // The last write is the same in both copies.
        put(address, "lock", "free");
        node.stop().with(0);
    }
    copy(&other.join(DATABASE), &dir.join(DATABASE));
    let message = assert_start_refused(&dir).log;
    assert!(message.contains("two copies of this node"), "{message}");
}

/// Runs a node on keys that are "old" in `older.db`, sets them to "new", and lets `overwrite` copy
/// that file over the database. The node must exit, and the next start must have all writes.
fn overwritten_while_it_runs(keeps_writing: bool, overwrite: impl Fn(&Path, &Path)) {
    let dir = scratch();
    let (database, older) = (dir.join(DATABASE), dir.join("older.db"));
    write_all_keys(&dir, "old");
    copy(&database, &older);
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for n in 0..KEYS {
        put(address, &format!("{n}"), "new");
    }
    assert_eq!(
        send_request(address, "POST", "/admin/checkpoint", None).status,
        200
    );
    // Stopped, so that the node never sees half a file.
    node.signal(Signal::SIGSTOP);
    overwrite(&older, &database);
    let writer = keeps_writing.then(|| {
        let mut stream = TcpStream::connect(address).unwrap();
        let request = "DELETE /api/kv/other HTTP/1.1\r\nHost: localhost\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        stream
    });
    node.signal(Signal::SIGCONT);
    let ended = node.end().with(66);
    drop(writer);
    assert!(ended.log.contains("has overwritten"), "{}", ended.log);

    // SQLite has put the older state into the write-ahead log, unless a checkpoint has moved it on.
    let mut node = node_on(&dir).start();
    match node.wait_for_notification("READY=1") {
        true => drop(node.stop().with(0)),
        false => move_wal_away(&node.end().with(65).log),
    }
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for n in 0..KEYS {
        assert_eq!(value(address, &format!("{n}")).as_deref(), Some("new"));
    }
    node.stop().with(0);
}

/// Regression: the node stayed healthy without the keys. After more writes, a restart did not
/// detect the loss either.
#[test(slow)]
fn a_node_exits_and_loses_no_write_if_cp_overwrites_its_database() {
    for keeps_writing in [false, true] {
        overwritten_while_it_runs(keeps_writing, |older, database| {
            std::fs::write(database, std::fs::read(older).unwrap()).unwrap();
        });
    }
}

/// As `.restore` in SQLite's shell does it.
#[test(slow)]
fn a_node_exits_and_loses_no_write_if_sqlite_restores_an_older_copy_into_its_database() {
    for keeps_writing in [false, true] {
        overwritten_while_it_runs(keeps_writing, |older, database| {
            let mut database = rusqlite::Connection::open(database).unwrap();
            let no_progress = None::<fn(rusqlite::backup::Progress)>;
            database
                .restore(rusqlite::MAIN_DB, older, no_progress)
                .unwrap();
        });
    }
}

/// A recent backup has the same count in its header as the database.
#[test]
fn a_node_exits_if_cp_overwrites_its_database_with_a_recent_backup() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "old");
    let backup = dir.join("backup.db");
    let made = Command::new(ctl_program())
        .args(["--endpoint", &format!("http://{address}"), "backup"])
        .arg(&backup)
        .output();
    assert!(made.unwrap().status.success());
    put(address, "key", "new");
    assert_eq!(
        send_request(address, "POST", "/admin/checkpoint", None).status,
        200
    );
    node.signal(Signal::SIGSTOP);
    std::fs::write(dir.join(DATABASE), std::fs::read(backup).unwrap()).unwrap();
    node.signal(Signal::SIGCONT);
    let message = node.end().with(66).log;
    assert!(message.contains("has overwritten"), "{message}");
}
