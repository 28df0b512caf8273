//! A legacy state machine holds all its rows a second time, as one value. Regression: every program
//! read that value into memory, up to twice its size, only to verify its checksum.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use common::client::eventually;
use common::fixture::{self, Scratch};
use common::node::{get, node_on};
use common::paths::ctl_program;
use common::{convert, convert_in_little_memory, finished};
use nix::sys::resource::{UsageWho, getrusage};

const R: &str = "state-machine.redb";
const S: &str = "state-machine.db";
/// More than any of the programs needs.
const SNAPSHOT_BYTES: usize = 100 << 20;

fn legacy() -> Scratch {
    fixture::one("golden", "alone-redb-2.6-clean").unpack()
}

fn add_snapshot(path: &Path, bytes: usize, is_closed: bool) {
    let database = redb2::Database::open(path).unwrap();
    let write = database.begin_write().unwrap();
    let table = redb2::TableDefinition::<&str, &[u8]>::new("snapshots");
    let mut table = write.open_table(table).unwrap();
    table.insert("current", &*vec![b's'; bytes]).unwrap();
    drop(table);
    write.commit().unwrap();
    if !is_closed {
        let killed = path.with_extension("killed");
        std::fs::copy(path, &killed).unwrap();
        std::fs::rename(killed, path).unwrap();
    }
}

/// A child's peak memory begins as that of its parent, which has held the snapshot.
fn reset_peak_memory() {
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
}

/// Each test is a process, so only its own programs count.
fn assert_little_memory(program: &str) {
    let peak = getrusage(UsageWho::RUSAGE_CHILDREN).unwrap().max_rss();
    let peak = usize::try_from(peak).unwrap() << 10;
    assert!(peak < SNAPSHOT_BYTES, "{program}: {} MiB", peak >> 20);
}

fn run_tools(source: &Path) {
    let out = fixture::scratch();
    for run in [
        convert(source, &out.join("none"), &["--dry-run"]),
        convert(source, &out.join("copy"), &[]),
        convert_in_little_memory(source, &out.join("sorted"), &[]),
        finished(
            &Command::new(ctl_program())
                .arg("verify")
                .arg(source)
                .output()
                .unwrap(),
        ),
    ] {
        assert!(
            run.code == 0 && !run.out.contains("in key order"),
            "{run:?}"
        );
    }
    assert_little_memory("the tools");
}

#[test(slow)]
fn no_program_holds_the_snapshot_of_a_redb_file_in_memory() {
    for is_closed in [true, false] {
        let original = legacy();
        add_snapshot(&original.join(R), SNAPSHOT_BYTES, is_closed);
        reset_peak_memory();
        run_tools(&original.join(R));
        for (variable, value) in [
            ("ASPEN_MIGRATION__MODE", "offline"),
            ("ASPEN_MIGRATION__MODE", "live"),
            ("ASPEN_STORAGE_BACKEND", "redb"),
        ] {
            let dir = legacy();
            std::fs::remove_file(dir.join(R)).unwrap();
            std::fs::hard_link(original.join(R), dir.join(R)).unwrap();
            let mut node = node_on(&dir).env(variable, value).start();
            let address = node.ready();
            eventually("the end of the migration", || {
                get(address, "/status").json()["live_migration"].is_null()
            });
            node.stop().with(0);
            assert_little_memory(value);
        }
    }
}

#[test(slow)]
fn no_program_holds_the_snapshot_of_a_sqlite_file_in_memory() {
    let dir = legacy();
    node_on(&dir).start().ready_then_stop().with(0);
    let insert = format!("INSERT INTO snapshots VALUES ('current', zeroblob({SNAPSHOT_BYTES}))");
    let database = rusqlite::Connection::open(dir.join(S)).unwrap();
    database.execute_batch(&insert).unwrap();
    drop(database);
    reset_peak_memory();
    run_tools(&dir.join(S));
    let mut node = node_on(&dir).start();
    let mut backup = Command::new(ctl_program());
    backup.arg(format!("--endpoint={}", node.ready()));
    let run = finished(
        &backup
            .arg("backup")
            .arg(dir.join("saved"))
            .output()
            .unwrap(),
    );
    assert_eq!(run.code, 0, "{run:?}");
    node.stop().with(0);
    assert_little_memory("the node");
}

#[test(slow)]
fn a_flipped_bit_in_any_piece_of_a_snapshot_is_found() {
    const BYTES: usize = 2_500_000;
    let dir = legacy();
    let source = dir.join(R);
    add_snapshot(&source, BYTES, true);
    let bytes = std::fs::read(&source).unwrap();
    let first = bytes
        .windows(32)
        .position(|part| part == [b's'; 32])
        .unwrap();
    let file = File::options().write(true).open(&source).unwrap();
    for at in [first, first + BYTES / 2, first + BYTES - 1] {
        file.write_all_at(b"r", at as u64).unwrap();
        for convert in [convert, convert_in_little_memory] {
            let run = convert(&source, &dir.join(S), &[]);
            assert!(run.code == 65 && run.err.contains("checksum"), "{run:?}");
        }
        file.write_all_at(b"s", at as u64).unwrap();
    }
}
