//! What a start has copied is compared with its source before it gets a name: whatever changes it in
//! between, in any engine or in the Raft log, ends the start, and all is as it was found. What exactly is
//! compared, the tests of `src/statefile/writer` show.

use std::path::Path;

use aspen::config::settings::{Backend, BackupKind};
use aspen::migration::progress::{Event, Phase};

use super::meanwhile::start_while;
use crate::common::{contents, fixture, read};

fn copied(event: &Event<'_>) -> bool {
    matches!(event, Event::Verifying(true))
}

fn log_copied(event: &Event<'_>) -> bool {
    matches!(event, Event::Finished(Phase::LogCopy))
}

/// The longest row of a table that stands in one page.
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

#[test]
fn a_copy_that_changes_after_it_was_made_gets_no_name_and_all_is_as_it_was() {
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
        let chosen = match copy == log {
            true => log_copied as fn(&Event<'_>) -> bool,
            false => copied,
        };
        let act = || alter(&dir.join(copy), longest(table));
        let error = start_while(&dir, backend, BackupKind::Copy, chosen, act).unwrap_err();
        let told = error.to_string();
        assert!(
            told.contains(copy) || told.contains("Checksum mismatch"),
            "{backend:?} {copy}: {told}"
        );
        assert_eq!(contents(&dir), before, "{backend:?} {copy}");
    }
}
