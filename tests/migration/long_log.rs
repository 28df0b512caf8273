//! Of a long legacy Raft log, a start takes over only the end, and never loses an entry that the
//! state machine lacks.

use std::path::Path;

use aspen::internal::config::DEFAULT_LOG_KEEP;
use aspen::internal::model::{self, Change, Entry, LogId, Payload};
use aspen::{Control, DataDir, LockedDir, MigrationOptions, NoObserver};
use common::client::{put, value};
use common::fixture::{self, Scratch};
use common::node::{Launch, node_on};
use common::{convert, listing, read};
use redb2::{Database, ReadableTable as _, TableDefinition};

const LOG: &str = "raft-log.redb";
const R: &str = "state-machine.redb";
/// The last index of the fixture. Its log begins at 0.
const OLD: u64 = 1234;
/// The entries that are added to it.
const ADDED: u64 = 20;
/// So many of them hold 1 MiB.
const KEPT: u64 = 11;
const ALL: u64 = OLD + 1 + ADDED;

fn pair(n: u64) -> (String, String) {
    (format!("added-{n}"), format!("{n:02}").repeat(50_000))
}

/// A legacy directory whose state machine has `applied` of the added entries. Its last applied entry
/// is of `later_terms` after the one in the log.
fn legacy(applied: u64, later_terms: u64) -> Scratch {
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let files = [LOG, R].map(|name| Database::open(dir.join(name)).unwrap());
    let [log, state] = files.each_ref().map(|file| file.begin_write().unwrap());
    {
        let mut entries = log
            .open_table(TableDefinition::<u64, &[u8]>::new("raft_log"))
            .unwrap();
        let mut rows = state
            .open_table(TableDefinition::<&str, &str>::new("sm_kv"))
            .unwrap();
        let mut meta = state
            .open_table(TableDefinition::<&str, &[u8]>::new("sm_meta"))
            .unwrap();
        let last = Entry::decode(entries.get(OLD).unwrap().unwrap().value())
            .unwrap()
            .log_id;
        for n in 1..=ADDED {
            let ((key, value), index) = (pair(n), OLD + n);
            if n <= applied {
                rows.insert(&*key, &*value).unwrap();
            }
            let entry = Entry {
                log_id: LogId { index, ..last },
                payload: Payload::Normal(Change::Set { key, value }),
            };
            entries.insert(index, &*entry.encode().unwrap()).unwrap();
        }
        let (index, term) = (OLD + applied, last.term + later_terms);
        let record = model::encode_last_applied(Some(LogId {
            index,
            term,
            ..last
        }));
        meta.insert(model::LAST_APPLIED, &*record.unwrap()).unwrap();
    }
    log.commit().unwrap();
    state.commit().unwrap();
    dir
}

fn launch(dir: &Path, backend: &str) -> Launch {
    let launch = node_on(dir).env("ASPEN_RAFT__LOG_KEEP", "1MiB");
    launch.env("ASPEN_STORAGE_BACKEND", backend)
}

/// Starts the node, which must have every added key and take a write. Returns what it has logged.
fn serve(dir: &Path, backend: &str) -> String {
    let mut node = launch(dir, backend).start();
    let address = node.ready();
    for (key, expected) in (1..=ADDED).map(pair) {
        assert!(value(address, &key) == Some(expected), "{key}");
    }
    put(address, "later", "kept");
    node.stop().with(0).log
}

fn backup_of(dir: &Path, name: &str) -> std::path::PathBuf {
    let prefix = format!("{name}.backup-");
    dir.join(
        listing(dir)
            .iter()
            .find(|it| it.starts_with(&prefix))
            .unwrap(),
    )
}

#[test(slow)]
fn only_the_end_is_taken_over_if_it_holds_the_last_applied_entry() {
    for (backend, applied, expected) in [
        ("sqlite", ADDED, KEPT),
        ("sqlite", KEPT, ADDED),
        ("sqlite", 0, ALL),
        ("redb", ADDED, KEPT),
        ("memory", ADDED, ALL),
    ] {
        let dir = legacy(applied, 0);
        let original = read::sha256(&dir.join(LOG));
        let log = serve(&dir, backend);
        assert!(
            log.contains(&format!("Converted {expected} ")),
            "{applied}: {log}"
        );
        assert_eq!(read::sha256(&backup_of(&dir, LOG)), original);
        serve(&dir, backend);
    }
}

#[test(slow)]
fn a_single_node_takes_over_all_that_is_not_applied_and_a_short_tail_before_it() {
    for (unapplied, mode) in [(0, "live"), (5, "live"), (0, "offline"), (5, "offline")] {
        let dir = legacy(ADDED - unapplied, 0);
        let launch = node_on(&dir).env("ASPEN_MIGRATION__MODE", mode);
        let log = launch.start().ready_then_stop().log;
        assert!(
            log.contains(&format!("Converted {} ", KEPT + unapplied)),
            "{log}"
        );
        serve(&dir, "sqlite");
    }
}

#[test(slow)]
fn after_a_migration_by_hand_only_the_end_is_taken_over() {
    let dir = legacy(ADDED, 0);
    assert_eq!(
        convert(&dir.join(R), &dir.join("state-machine.db"), &[]).code,
        0
    );
    assert!(serve(&dir, "sqlite").contains(&format!("Converted {KEPT} ")));
}

#[test(slow)]
fn without_a_state_machine_every_entry_is_taken_over_and_with_anothers_none() {
    let all = format!("Converted {ALL} ");
    let dir = legacy(ADDED, 0);
    std::fs::remove_file(dir.join(R)).unwrap();
    assert!(serve(&dir, "sqlite").contains(&all));
    let dir = legacy(ADDED, 1);
    let original = read::sha256(&dir.join(LOG));
    launch(&dir, "sqlite").start().end().with(65);
    assert_eq!(read::sha256(&dir.join(LOG)), original);
}

#[test(slow)]
fn the_backup_of_the_state_machine_still_fits_the_shortened_log() {
    let dir = legacy(ADDED - 2, 0);
    serve(&dir, "sqlite");
    std::fs::remove_file(dir.join("state-machine.db")).unwrap();
    std::fs::copy(backup_of(&dir, R), dir.join(R)).unwrap();
    let mut node = launch(&dir, "redb").start();
    assert_eq!(value(node.ready(), "later").as_deref(), Some("kept"));
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no crash points
fn a_kill_before_or_after_the_rename_of_the_shortened_log_loses_nothing() {
    for operation in ["rename over raft-log.redb", "rename state-machine.db"] {
        let dir = legacy(ADDED - 2, 0);
        let killed = launch(&dir, "sqlite").env("ASPEN_TEST_CRASH_AT", operation);
        killed.start().end().killed();
        serve(&dir, "sqlite");
    }
}

#[test]
fn the_library_has_the_nodes_defaults_and_keeps_every_entry_unless_it_is_told_otherwise() {
    let dir = legacy(ADDED, 0);
    let loaded = aspen::internal::config::load(&Default::default(), [], &dir.join("none"));
    let (node, options) = (loaded.unwrap().settings, MigrationOptions::new("test"));
    assert_eq!(node.raft.log_keep, DEFAULT_LOG_KEEP);
    assert_eq!(node.migration.keep_backups, options.keep_backups);
    let locked = LockedDir::take(DataDir::new(&*dir), "test").unwrap();
    aspen::prepare(&locked, &options, &Control::new(&NoObserver)).unwrap();
    assert_eq!(read::log_tables(&dir.join(LOG)).0.len() as u64, ALL);
}
