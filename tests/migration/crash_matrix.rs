//! Kills a start at every durable operation, and again during its recovery. The next undisturbed
//! start must give the same result as a start that was never killed.
//!
//! Debug builds count their durable operations (`crates/base/src/fs/durable.rs`) and can crash right before any
//! of them. Writes of SQLite and redb to unpublished files are not counted; `interruptions.rs`
//! covers those with kills at random times.
//!
//! A complete sweep takes every first crash point, and second crash points that cover each operation once.
//! The plain migration always gets one. A sampled run gives the other scenarios up to five first crash
//! points and a few second ones. `ASPEN_TEST_EXHAUSTIVE=all` tests all pairs, which takes most of an hour.
#![cfg(debug_assertions)] // release builds have no crash points

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use common::outcome::Outcome;
use common::scenario::{Scenario, write_older_state};
use common::seed::{self, is_sampled};
use common::{convert, listing, read};

/// A backup whose name the operator chose, by a clock that is behind.
const OPERATORS_BACKUP: &str = "state-machine.redb.backup-20250102-030405";
/// A backup that was named by a clock that is ahead.
const FROM_THE_FUTURE: &str = "state-machine.redb.backup-20991231-235959";

/// Two crashes: before the `first` operation of a start, and before the `second` operation of the
/// recovery.
#[derive(Clone, Debug)]
struct CrashPair {
    first: usize,
    second: usize,
    /// The operation that the second crash prevents.
    operation: String,
}

/// Does a [`sweep`] that is complete unless this run is sampled.
pub(super) fn crash_everywhere(scenario: &Scenario) -> Outcome {
    sweep(scenario, !is_sampled())
}

/// Kills a start at its operations, and again during the recoveries. Returns the outcome of an undisturbed
/// start.
fn sweep(scenario: &Scenario, is_complete: bool) -> Outcome {
    let (expected, operations) = scenario.copy().complete_traced();
    assert!(operations.len() > 4, "{operations:#?}");
    let mut firsts = Vec::from_iter(1..=operations.len());
    if !is_complete {
        firsts = seed::steps(&operations, "rename state-machine");
        firsts.extend(seed::choose(1, 1..=operations.len()));
        firsts.sort_unstable();
        firsts.dedup();
    }
    let seconds = Mutex::new(Vec::new());
    common::each(
        &firsts,
        |n| format!("died at {n}"),
        |&first| {
            let copy = scenario.copy();
            assert!(copy.dies_at(first));
            let (found, operations) = copy.complete_traced();
            assert_eq!(found, expected, "died at {first}");
            let crashes = operations
                .into_iter()
                .zip(1..)
                .map(|(operation, second)| CrashPair {
                    first,
                    second,
                    operation,
                });
            seconds.lock().unwrap().extend(crashes);
        },
    );
    let mut crashes = seconds.into_inner().unwrap();
    if std::env::var("ASPEN_TEST_EXHAUSTIVE").as_deref() != Ok("all") {
        crashes = sample(crashes);
    }
    if !is_complete {
        crashes = seed::sample(2, crashes);
    }
    let died_twice = AtomicUsize::new(0);
    common::each(
        &crashes,
        |crashes| format!("{crashes:?}"),
        |crashes| {
            let copy = scenario.copy();
            assert!(copy.dies_at(crashes.first));
            let died = copy.dies_at(crashes.second);
            died_twice.fetch_add(usize::from(died), Ordering::Relaxed);
            assert_eq!(copy.complete(), expected, "{crashes:?}");
        },
    );
    let died_twice = died_twice.into_inner();
    println!(
        "{} operations, {died_twice} times two deaths",
        operations.len()
    );
    // A recovery that never reaches its crash point would test nothing.
    let is_most = died_twice > crashes.len() / 2;
    assert!(is_most || !is_complete, "of {}", crashes.len());
    expected
}

/// Picks one pair for each operation of a recovery, with varying first crash points.
fn sample(mut crashes: Vec<CrashPair>) -> Vec<CrashPair> {
    crashes.sort_unstable_by_key(|crashes| (crashes.first, crashes.second));
    let operations: BTreeSet<_> = crashes.iter().map(|d| d.operation.clone()).collect();
    let chosen = operations.iter().enumerate().map(|(n, operation)| {
        let alike: Vec<_> = crashes
            .iter()
            .filter(|d| d.operation == *operation)
            .collect();
        alike[n * 7 % alike.len()].clone()
    });
    chosen.collect()
}

/// Checks that exactly `files` exist, that `backup` equals the source, and that no data was lost.
fn assert_files(scenario: &Scenario, outcome: &Outcome, files: &[&str], backup: &str) {
    let names: Vec<&str> = outcome
        .files
        .iter()
        .map(|(name, ..)| name.as_str())
        .collect();
    assert_eq!(names, files);
    let (_, _, sha256) = outcome
        .files
        .iter()
        .find(|(name, ..)| name == backup)
        .unwrap();
    assert_eq!(sha256.as_ref(), Some(&scenario.source));
    assert_eq!(
        outcome.rows_sha256.as_ref(),
        Some(&scenario.state.rows_sha256)
    );
    if let Some([log, entries]) = &scenario.log {
        let mut files = outcome.files.iter();
        let (_, _, sha256) = files.find(|(name, ..)| name == NEW_LOG_BACKUP).unwrap();
        assert_eq!(sha256.as_ref(), Some(log));
        assert_eq!(outcome.log_sha256.as_ref(), Some(entries));
    }
    let metadata = scenario.state.metadata().into_iter();
    let metadata = metadata
        .map(|(key, value)| (key.into_bytes(), value))
        .collect();
    assert_eq!(outcome.metadata, metadata);
}

/// Like `assert_files`, for a complete migration. Also checks its record and the configuration.
fn assert_migrated(scenario: &Scenario, outcome: &Outcome, backup: &str) {
    let files = [
        "aspen.lock",
        "migrations.jsonl",
        "raft-log.redb",
        NEW_LOG_BACKUP,
        "state-machine.db",
        backup,
    ];
    assert_files(scenario, outcome, &files, backup);
    let record = outcome.record.as_ref().unwrap();
    assert_eq!(record["keys"], scenario.state.rows);
    assert!(
        record["backup"].as_str().unwrap().ends_with(backup),
        "{record}"
    );
    let (listing, config) = outcome.config.as_ref().unwrap();
    assert_eq!(listing, &["config.toml"]);
    assert!(
        config.contains("\nstorage_backend = \"sqlite\"  # the old one\n"),
        "{config}"
    );
    assert!(config.contains("\n[cluster.migrated]\n"), "{config}");
}

const NEW_BACKUP: &str = "state-machine.redb.backup-TIME";
const NEW_LOG_BACKUP: &str = "raft-log.redb.backup-TIME";

/// Runs the tool, as the guide tells the operator to do before the node starts.
fn aspen_migrate(dir: &Path) {
    let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
    let run = convert(&source, &target, &["--verify"]);
    assert_eq!(run.code, 0, "{run:?}");
}

fn back_up_to(name: &str) -> impl Fn(&Path) {
    move |dir| {
        std::fs::copy(dir.join("state-machine.redb"), dir.join(name)).unwrap();
    }
}

/// Flips one bit in the middle of the file, so that its header stays the same.
fn flip(path: &Path) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (mut byte, middle) = ([0], file.metadata().unwrap().len() / 2);
    file.read_exact_at(&mut byte, middle).unwrap();
    file.write_all_at(&[byte[0] ^ 1], middle).unwrap();
}

#[test(slow)]
fn a_clean_source_is_migrated_once_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let outcome = sweep(&scenario, true);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    let modes = outcome.files.iter().map(|(name, mode, _)| (name, *mode));
    assert!(
        modes.clone().all(|(_, mode)| mode == 0o600),
        "{:?}",
        modes.collect::<Vec<_>>()
    );
}

#[test(slow)]
fn a_source_that_was_not_closed_is_migrated_once_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "unclean", "sqlite");
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    assert_eq!(outcome.record.unwrap()["source_closed_cleanly"], false);
}

#[test(slow)]
fn a_backup_by_hard_link_keeps_the_inode_of_the_source_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").with_links();
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    let private = outcome.files.iter().all(|(_, mode, _)| *mode == 0o600);
    assert!(private, "{:?}", outcome.files);
    let copy = scenario.copy();
    let inode = copy
        .data()
        .join("state-machine.redb")
        .metadata()
        .unwrap()
        .ino();
    copy.complete();
    let backup = listing(&copy.data()).into_iter().next_back().unwrap();
    let backup = copy.data().join(backup).metadata().unwrap();
    assert_eq!((backup.ino(), backup.nlink()), (inode, 1));
}

#[test(slow)]
fn a_backup_of_kind_auto_is_made_once_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "unclean", "sqlite").with_any_backup();
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
}

#[test(slow)]
fn the_operators_own_backup_is_used_and_no_second_one_made() {
    let plain = Scenario::new("legacy", "plain", "sqlite");
    let scenario = plain.after(back_up_to(OPERATORS_BACKUP));
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, OPERATORS_BACKUP);
}

#[test(slow)]
fn a_corrupt_backup_of_the_operator_is_kept_and_a_new_one_is_made() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|dir| {
        back_up_to(FROM_THE_FUTURE)(dir);
        flip(&dir.join(FROM_THE_FUTURE));
    });
    let mut outcome = crash_everywhere(&scenario);
    outcome.files.retain(|(name, ..)| name != FROM_THE_FUTURE);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
}

#[test(slow)]
fn the_oldest_backups_are_removed_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|dir| {
        for year in 2020..2025 {
            let name = format!("state-machine.redb.backup-{year}0102-030405");
            write_older_state(&dir.join(name));
        }
    });
    let mut outcome = crash_everywhere(&scenario);
    let (kept, others) = outcome
        .files
        .into_iter()
        .partition(|(name, ..)| scenario.known.contains(name) && name.contains(".backup-"));
    outcome.files = others;
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    let kept: Vec<(String, u32, Option<String>)> = kept;
    let kept: Vec<&str> = kept.iter().map(|(name, ..)| name.as_str()).collect();
    assert_eq!(
        kept,
        [
            "state-machine.redb.backup-20230102-030405",
            "state-machine.redb.backup-20240102-030405"
        ]
    );
}

#[test(slow)]
fn a_migration_by_the_tool_is_finished_whatever_kills_the_node() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(aspen_migrate);
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    let program = &outcome.record.unwrap()["program"];
    assert!(
        program.as_str().unwrap().starts_with("aspen-migrate "),
        "{program}"
    );
}

#[test(slow)]
fn after_a_manual_migration_the_operators_backup_is_the_only_backup() {
    let scenario = Scenario::new("legacy", "unclean", "sqlite").after(|dir| {
        back_up_to(OPERATORS_BACKUP)(dir);
        aspen_migrate(dir);
    });
    let outcome = crash_everywhere(&scenario);
    assert_migrated(&scenario, &outcome, OPERATORS_BACKUP);
}

#[test(slow)]
fn after_a_manual_migration_with_a_corrupt_backup_the_source_becomes_the_backup() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|dir| {
        back_up_to(FROM_THE_FUTURE)(dir);
        flip(&dir.join(FROM_THE_FUTURE));
        aspen_migrate(dir);
    });
    let mut outcome = crash_everywhere(&scenario);
    outcome.files.retain(|(name, ..)| name != FROM_THE_FUTURE);
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
}

#[test(slow)]
fn a_redb_file_of_version_2_is_upgraded_once_whatever_kills_the_node() {
    let clean = Scenario::new("legacy", "plain", "redb").with_links();
    let unclean = Scenario::new("legacy", "unclean", "redb");
    for scenario in [clean, unclean] {
        let outcome = crash_everywhere(&scenario);
        let files = [
            "aspen.lock",
            "raft-log.redb",
            NEW_LOG_BACKUP,
            "state-machine.redb",
            NEW_BACKUP,
        ];
        assert_files(&scenario, &outcome, &files, NEW_BACKUP);
        let config = std::fs::read_to_string(scenario.copy().config()).unwrap();
        let (listing, text) = outcome.config.unwrap();
        assert_eq!(
            (listing, text + "\n"),
            (vec!["config.toml".to_owned()], config)
        );
    }
}

#[test(slow)]
fn a_redb_file_with_a_hard_link_to_a_backup_gets_its_own_inode_whatever_kills_the_node() {
    let scenario = Scenario::new("golden", "ordinary-redb-4.6-unclean", "redb").after(|dir| {
        std::fs::hard_link(dir.join("state-machine.redb"), dir.join(OPERATORS_BACKUP)).unwrap();
    });
    let outcome = crash_everywhere(&scenario);
    let files = [
        "aspen.lock",
        "raft-log.redb",
        "state-machine.redb",
        OPERATORS_BACKUP,
    ];
    assert_files(&scenario, &outcome, &files, OPERATORS_BACKUP);
}

fn without_state_machine(dir: &Path) {
    std::fs::remove_file(dir.join("state-machine.redb")).unwrap();
}

#[test(slow)]
fn a_raft_log_without_a_state_machine_is_converted_once_whatever_kills_the_node() {
    let migrated = Scenario::new("legacy", "unclean", "sqlite").after(aspen_migrate);
    // The state machine is migrated already. Only the log still has the legacy format.
    let scenario = migrated.after(without_state_machine);
    let outcome = crash_everywhere(&scenario);
    let names = outcome.files.iter().map(|(name, ..)| name.as_str());
    assert!(
        names.clone().any(|name| name == NEW_LOG_BACKUP),
        "{outcome:?}"
    );
    let [_, entries] = scenario.log.as_ref().unwrap();
    assert_eq!(outcome.log_sha256.as_ref(), Some(entries));
}

#[test(slow)]
fn the_raft_log_of_the_memory_backend_is_converted_once_whatever_kills_the_node() {
    let plain = Scenario::new("legacy", "plain", "memory").with_links();
    let scenario = plain.after(without_state_machine);
    let outcome = crash_everywhere(&scenario);
    let names: Vec<&str> = outcome
        .files
        .iter()
        .map(|(name, ..)| name.as_str())
        .collect();
    assert_eq!(names, ["aspen.lock", "raft-log.redb", NEW_LOG_BACKUP]);
    let [log, entries] = scenario.log.as_ref().unwrap();
    assert_eq!(outcome.files[2].2.as_ref(), Some(log));
    assert_eq!(outcome.log_sha256.as_ref(), Some(entries));
}

/// The index of the first line, from `start` on, that begins with `operation` and ends with `name`.
fn find(operations: &[String], start: usize, operation: &str, name: &str) -> usize {
    let found = operations[start..]
        .iter()
        .position(|line| line.starts_with(operation) && line.ends_with(name));
    start + found.unwrap_or_else(|| panic!("no {operation} {name}: {operations:#?}"))
}

#[test(slow)]
fn every_rename_and_removal_comes_after_the_syncs_that_it_relies_on() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let (_, operations) = scenario.copy().complete_traced();
    let after = |start, operation, name| find(&operations, start, operation, name);
    let backup = after(0, "rename ", NEW_BACKUP);
    let content = after(0, "fsync ", "state-machine.redb.backup.aspen-tmp");
    assert!(
        content < backup,
        "the backup's content comes before its name: {operations:#?}"
    );
    let backup_durable = after(backup, "fsync directory ", "ROOT/data");

    let publish = after(0, "rename ", "/state-machine.db");
    let content = after(0, "fsync ", "/state-machine.db.aspen-tmp");
    assert!(
        content < publish,
        "the copy's content comes before its name: {operations:#?}"
    );
    assert!(
        backup_durable < publish,
        "the backup comes first: {operations:#?}"
    );
    let published = after(publish, "fsync directory ", "ROOT/data");

    let log_backup = after(0, "rename ", NEW_LOG_BACKUP);
    let log_backup_durable = after(log_backup, "fsync directory ", "ROOT/data");
    let log_content = after(0, "fsync ", "/raft-log.redb.aspen-tmp");
    let log = after(0, "rename over ", "/raft-log.redb");
    assert!(
        log_backup_durable < log && log_content < log,
        "the log's backup and content come before its name: {operations:#?}"
    );
    assert!(
        after(log, "fsync directory ", "ROOT/data") < publish,
        "the log comes first: {operations:#?}"
    );

    let retire = after(0, "rename ", "/state-machine.redb.aspen-retired");
    assert!(
        published < retire,
        "the copy comes before the source goes: {operations:#?}"
    );
    let retire = after(retire, "remove ", "/state-machine.redb.aspen-retired");
    let retired = after(retire, "fsync directory ", "ROOT/data");
    let history = after(0, "append ", "/migrations.jsonl");
    let config = after(0, "rename over ", "/config.toml");
    let recorded = after(config, "fsync directory ", "ROOT/etc");
    assert!(retired < config && recorded < history, "{operations:#?}");
    let content = after(0, "fsync ", "/.config.toml.aspen-tmp");
    assert!(content < config, "{operations:#?}");
    let last = after(history, "fsync directory ", "ROOT/data");
    assert!(
        operations[last + 1..].iter().all(is_startup_sync),
        "{operations:#?}"
    );
}

#[test(slow)]
fn the_directory_is_synced_before_the_source_is_renamed_to_a_backup() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(aspen_migrate);
    let (outcome, operations) = scenario.copy().complete_traced();
    assert_migrated(&scenario, &outcome, NEW_BACKUP);
    // The tool may have been killed between its rename and the sync of the directory.
    let published = find(&operations, 0, "fsync directory ", "ROOT/data");
    assert!(
        published < find(&operations, 0, "rename ", NEW_BACKUP),
        "{operations:#?}"
    );
}

/// Whether this is Raft's sync of the existing state machine at startup, which changes no data.
fn is_startup_sync(operation: &String) -> bool {
    operation == "fsync ROOT/data/state-machine.db-wal"
}

#[test(slow)]
fn a_second_start_changes_nothing() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    copy.complete();
    // The Raft log changes at every start and stop, because it records whether it is open.
    let data = || {
        let mut contents = common::contents(&copy.data());
        contents.remove("raft-log.redb");
        contents
    };
    let found = (data(), common::contents(&copy.root.join("etc")));
    let (_, operations) = copy.complete_traced();
    assert!(operations.iter().all(is_startup_sync), "{operations:#?}");
    assert_eq!((data(), common::contents(&copy.root.join("etc"))), found);
    assert_eq!(
        read::query(
            &copy.data().join("state-machine.db"),
            "PRAGMA integrity_check"
        ),
        [["ok"]]
    );
}
