//! A start compares each copy with its source before it publishes the copy. If the copy of a state
//! machine or of the Raft log has changed, the start fails and leaves all files unchanged. The
//! tests of `crates/migration/src/datafile/writer` show exactly what is compared.

use std::path::Path;

use aspen::{Backend, BackupKind, MigrationEvent, Phase};

use super::concurrent_changes::start_while;
use common::{contents, fixture, read};

fn copied(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Verifying(true))
}

fn log_copied(event: &MigrationEvent<'_>) -> bool {
    matches!(event, MigrationEvent::Finished(Phase::LogCopy))
}

/// The longest value of a table that fits into one page.
fn longest(table: &read::Table) -> &[u8] {
    let rows = table.values().filter(|row| row.len() < 500);
    rows.max_by_key(|row| row.len()).unwrap()
}

/// Changes one bit of `row`, wherever the file has it.
fn alter(path: &Path, row: &[u8]) {
    let found = std::fs::read(path).unwrap();
    let mut altered = found.clone();
    let windows = found.windows(row.len()).enumerate();
    for (at, _) in windows.filter(|(_, window)| *window == row) {
        altered[at + row.len() / 2] ^= 1;
    }
    assert_ne!(altered, found);
    std::fs::write(path, altered).unwrap();
}

#[test(slow)]
fn a_copy_that_changes_before_its_verification_is_not_published_and_nothing_changes() {
    let source = fixture::one("legacy", "plain").unpack();
    let (rows, _) = read::legacy_tables(&source.join("state-machine.redb"));
    let (entries, _) = read::legacy_log_tables(&source.join("raft-log.redb"));
    let log = "raft-log.redb.aspen-tmp";
    let cases = [
        (Backend::Sqlite, "state-machine.db.aspen-tmp", &rows),
        (Backend::Redb, "state-machine.redb.aspen-tmp", &rows),
        (Backend::Sqlite, log, &entries),
        (Backend::Redb, log, &entries),
        (Backend::Memory, log, &entries),
    ];
    for (backend, copy, table) in cases {
        let dir = fixture::one("legacy", "plain").unpack();
        let mut before = contents(&dir);
        before.insert("aspen.lock".to_owned(), String::new());
        let trigger = match copy == log {
            true => log_copied as fn(&MigrationEvent<'_>) -> bool,
            false => copied,
        };
        let act = || alter(&dir.join(copy), longest(table));
        let error = start_while(&dir, backend, BackupKind::Copy, trigger, act).unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains(copy) || message.contains("Checksum mismatch"),
            "{backend:?} {copy}: {message}"
        );
        assert_eq!(contents(&dir), before, "{backend:?} {copy}");
    }
}
