//! The guide's rollback to redb, a second migration after it, and the retention of backups.

use std::path::Path;
use std::process::Command;

use common::client::healthy as healthy_node;
use common::killed::killed_in_transaction;
use common::node::{get, node_on};
use common::scenario::{Scenario, ScenarioCopy, write_older_state};
use common::{contents, convert, fixture, listing, read};
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime};

const PREFIX: &str = "state-machine.redb.backup-";
/// The format of the guide's `date +%Y%m%d-%H%M%S`.
pub(super) const STAMP: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]-[hour][minute][second]");

fn backups(dir: &Path) -> Vec<String> {
    let names = listing(dir).into_iter();
    names.filter(|name| name.starts_with(PREFIX)).collect()
}

/// The name of a backup of this age.
fn backup_of(age: Duration) -> String {
    let at = OffsetDateTime::now_utc() - age;
    format!("{PREFIX}{}", at.format(STAMP).unwrap())
}

/// The guide's rollback, steps 2 and 3, by its own commands.
fn roll_back(copy: &ScenarioCopy<'_>, backup: &str) {
    let dir = copy.data();
    for name in [
        "state-machine.db",
        "state-machine.db-wal",
        "state-machine.db-shm",
    ] {
        let _ = std::fs::remove_file(dir.join(name));
    }
    std::fs::copy(dir.join(backup), dir.join("state-machine.redb")).unwrap();
    change_backend(copy, "\"sqlite\"", "\"redb\"");
}

/// Changes the backend in the configuration, as the guide's `sed` does.
fn change_backend(copy: &ScenarioCopy<'_>, from: &str, to: &str) {
    let text = std::fs::read_to_string(copy.config()).unwrap();
    let line = |value: &str| format!("storage_backend = {value}");
    assert!(text.contains(&line(from)), "{text}");
    std::fs::write(copy.config(), text.replace(&line(from), &line(to))).unwrap();
}

/// Starts and stops a node with only the configuration file. Returns its health and its log.
fn start(copy: &ScenarioCopy<'_>) -> (String, String) {
    let mut node = node_on(&copy.data()).config(&copy.config()).start();
    let health = healthy_node(node.ready()).body;
    (health, node.stop().with(0).log)
}

fn healthy(storage: &str, last_applied: u64) -> String {
    format!(r#"{{"status":"healthy","storage":"{storage}","last_applied":{last_applied}}}"#)
}

#[test(slow)]
fn after_the_guides_rollback_the_node_serves_redb_and_can_migrate_again() {
    for (name, last_applied) in [("plain", 1235), ("unclean", 801)] {
        let scenario = Scenario::new("legacy", name, "sqlite");
        let copy = scenario.copy();
        change_backend(&copy, "\"redb\"", "\"sqlite\"");
        assert_eq!(start(&copy).0, healthy("sqlite", last_applied));
        let first = backups(&copy.data());
        assert_eq!(first.len(), 1);

        roll_back(&copy, &first[0]);
        let (health, log) = start(&copy);
        assert_eq!(health, healthy("redb", last_applied));
        assert!(log.contains("The redb backend is deprecated"), "{log}");
        // Brought to the current format: the backup that was there was reused.
        assert_eq!(backups(&copy.data()), first);
        assert_eq!(read::sha256(&copy.data().join(&first[0])), scenario.source);
        let rows = read::redb_tables(&copy.data().join("state-machine.redb")).0;
        assert_eq!(read::rows_sha256(&rows), scenario.state.rows_sha256);
        // Later starts stay on redb.
        assert_eq!(start(&copy).0, healthy("redb", last_applied));

        change_backend(&copy, "\"redb\"", "\"sqlite\"");
        assert_eq!(start(&copy).0, healthy("sqlite", last_applied));
        let both = backups(&copy.data());
        assert_eq!((both.len(), &both[0]), (2, &first[0]));
        let history = std::fs::read_to_string(copy.data().join("migrations.jsonl")).unwrap();
        assert_eq!(history.lines().count(), 2, "{history}");
        let config = std::fs::read_to_string(copy.config()).unwrap();
        assert_eq!(config.matches("[cluster.migrated]").count(), 1, "{config}");
        assert!(config.contains(&both[1]), "{config}");
        let database = copy.data().join("state-machine.db");
        let rows = read::sqlite_table(&database, "state_machine_kv");
        assert_eq!(read::rows_sha256(&rows), scenario.state.rows_sha256);
    }
}

/// The guide removes the database and its write-ahead log, but not the rollback journal of a killed
/// `sqlite3`. SQLite would apply that journal to the next database.
#[test(slow)]
fn a_leftover_rollback_journal_allows_the_rollback_and_blocks_the_next_migration() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    change_backend(&copy, "\"redb\"", "\"sqlite\"");
    start(&copy);
    let database = copy.data().join("state-machine.db");
    killed_in_transaction(&database);
    roll_back(&copy, &backups(&copy.data())[0]);
    let journal = copy.data().join("state-machine.db-journal");
    let remove = format!("rm -f {}", journal.display());
    let (health, log) = start(&copy);
    assert_eq!(health, healthy("redb", 1235));
    assert!(log.contains(&format!("remove it: {remove}")), "{log}");
    assert!(journal.exists());

    change_backend(&copy, "\"redb\"", "\"sqlite\"");
    let before = contents(&copy.data());
    let node = node_on(&copy.data()).config(&copy.config()).start();
    let log = node.end().with(65).log;
    assert!(log.contains(&remove), "{log}");
    assert_eq!(contents(&copy.data()), before);
    let removed = Command::new("sh").args(["-c", &remove]).status();
    assert!(removed.unwrap().success());
    assert_eq!(start(&copy).0, healthy("sqlite", 1235));
    let rows = read::sqlite_table(&database, "state_machine_kv");
    assert_eq!(read::rows_sha256(&rows), scenario.state.rows_sha256);
}

#[test(slow)]
fn a_conversion_back_to_redb_keeps_the_writes_made_after_the_migration() {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    change_backend(&copy, "\"redb\"", "\"sqlite\"");
    start(&copy);
    let (source, target) = (
        copy.data().join("state-machine.db"),
        copy.data().join("state-machine.redb"),
    );
    let write = "INSERT INTO state_machine_kv VALUES ('since', 'the migration')";
    read::query(&source, write);
    let unchecked = "DELETE FROM state_machine_meta WHERE key = 'aspen_checksum'";
    read::query(&source, unchecked);
    // What the node says when only the configuration was changed.
    change_backend(&copy, "\"sqlite\"", "\"redb\"");
    let before = contents(&copy.data());
    let node = node_on(&copy.data()).config(&copy.config()).start();
    let log = node.end().with(78).log;
    let advice = format!(
        "aspen-migrate --source {} --target {} --full-verify",
        source.display(),
        target.display()
    );
    assert!(log.contains(&advice), "{log}");
    assert_eq!(contents(&copy.data()), before);

    let run = convert(&source, &target, &["--full-verify"]);
    assert_eq!(run.code, 0, "{run:?}");
    std::fs::rename(&source, copy.data().join("state-machine.db.set-aside")).unwrap();
    assert_eq!(start(&copy).0, healthy("redb", 1235));
    let mut node = node_on(&copy.data()).config(&copy.config()).start();
    let response = get(node.ready(), "/api/kv/since?consistency=stale");
    assert_eq!(response.json()["value"], "the migration");
    node.stop().with(0);
}

/// Migrates with old backups called `names`. Returns the remaining backups and the log.
fn start_with_backups(names: &[String], keep: &str) -> (Vec<String>, String) {
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    for name in names {
        write_older_state(&copy.data().join(name));
    }
    let launch = copy.launch().env("ASPEN_MIGRATION__KEEP_BACKUPS", keep);
    let log = launch.start().ready_then_stop().log;
    (backups(&copy.data()), log)
}

#[test(slow)]
fn old_backups_beyond_the_limit_are_removed_and_recent_ones_are_kept() {
    let ages = [300, 30, 8, 6, 3, 1].map(Duration::days);
    let names = ages.map(backup_of);
    // The new one counts among those to keep.
    for (keep, removed) in [("1", 3), ("3", 3), ("5", 2), ("6", 1), ("7", 0), ("100", 0)] {
        let (mut kept, log) = start_with_backups(&names, keep);
        let new = kept.pop().unwrap();
        assert!(!names.contains(&new), "the newest is the new one");
        assert_eq!(kept, names[removed..], "keeping {keep}");
        let message = format!("Removed {removed} old backups");
        assert_eq!(log.contains(&message), removed > 0, "{log}");
    }
}

#[test]
fn files_that_only_look_like_backups_are_never_removed() {
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|data| {
        for name in [
            "state-machine.redb.backup-manual",
            "state-machine.redb.backup-20200101",
            "state-machine.redb.backup-20200101-000000",
            "state-machine.redb.backup-20200101-000000.gz",
            "raft-log.redb.backup-manual",
            "state-machine.db.backup-20200101-000000",
            "notes.txt",
        ] {
            std::fs::write(data.join(name), name).unwrap();
        }
    });
    let copy = scenario.copy();
    let launch = copy.launch().env("ASPEN_MIGRATION__KEEP_BACKUPS", "1");
    launch.start().ready_then_stop();
    let left = listing(&copy.data());
    for name in &scenario.known {
        assert!(
            left.contains(name) || name == "state-machine.redb",
            "{name} is gone"
        );
    }
}

#[test(slow)]
fn the_only_backup_of_what_was_migrated_stays_however_old_it_is() {
    // Reused, since it has the same content: the operator copied it long ago.
    let name = backup_of(Duration::days(400));
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|dir| {
        std::fs::copy(dir.join("state-machine.redb"), dir.join(&name)).unwrap();
        for age in [20, 30, 40] {
            let other = dir.join(backup_of(Duration::days(age)));
            write_older_state(&other);
        }
    });
    let copy = scenario.copy();
    // With a relative and an absolute path to the directory.
    for data in ["data".into(), copy.data()] {
        let launch = node_on(&data).cwd(&copy.root).config(&copy.config());
        let launch = launch.env("ASPEN_STORAGE_BACKEND", "sqlite");
        let launch = launch.env("ASPEN_MIGRATION__KEEP_BACKUPS", "1");
        launch.start().ready_then_stop();
        let kept = backups(&copy.data());
        assert_eq!(kept.len(), 2, "{kept:?}");
        assert_eq!(kept[0], name);
    }
    assert_eq!(read::sha256(&copy.data().join(&name)), scenario.source);
}

#[test(slow)]
fn the_log_of_a_migration_names_sqlite_and_says_why_a_backup_copies_nothing() {
    let dir = fixture::one("legacy", "plain").unpack();
    let launch = node_on(&dir).env("ASPEN_MIGRATION__BACKUP", "link");
    let log = launch.start().ready_then_stop().log;
    let first = log.lines().find(|line| line.contains("aspen::migration"));
    assert!(first.unwrap().contains("B) from redb to SQLite"), "{log}");
    assert!(
        log.contains("backup finished: a hard link to state-machine.redb"),
        "{log}"
    );
    assert!(!log.contains(" bytes"), "{log}");
}

#[test]
fn a_migration_whose_source_the_operator_has_removed_is_in_the_history() {
    let dir = fixture::one("legacy", "plain").unpack();
    let [source, target] = ["state-machine.redb", "state-machine.db"].map(|name| dir.join(name));
    assert_eq!(convert(&source, &target, &[]).code, 0);
    std::fs::remove_file(source).unwrap();
    node_on(&dir).start().ready_then_stop();
    let history = std::fs::read_to_string(dir.join("migrations.jsonl")).unwrap();
    assert_eq!(history.lines().count(), 1, "{history}");
}
