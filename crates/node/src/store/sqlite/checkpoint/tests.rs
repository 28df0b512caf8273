//! Routine checkpoints, and their warnings.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::store::sqlite::tests::{LARGE_THRESHOLD, entry, fixture};
use aspen_base::telemetry::testing::text_of;

/// How many warnings follow a checkpoint that left a log of `bytes`.
fn warnings(report: &mut Report, complete: bool, bytes: u64) -> usize {
    let sizes = Sizes {
        database: 0,
        wal: Some(bytes),
    };
    let done = CheckpointOutcome {
        complete,
        pages: 1,
        copied: 1,
        before: sizes,
        after: sizes,
        took: Duration::ZERO,
        writer_waited: Duration::ZERO,
    };
    text_of("warn", || report.record(Ok(done), Path::new("s.db"))).len()
}

#[test]
fn a_log_that_a_reader_makes_long_is_warned_of_once_until_it_was_short_again() {
    let mut report = Report::default();
    assert_eq!(warnings(&mut report, false, PINNED_BYTES), 0);
    for _ in 0..2 {
        assert_eq!(warnings(&mut report, false, PINNED_BYTES + 1), 1);
        assert_eq!(warnings(&mut report, false, PINNED_BYTES + 2), 0);
        assert_eq!(warnings(&mut report, true, 0), 0);
    }
}

#[test]
fn a_table_of_another_program_is_warned_of_once_while_the_node_serves() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    aspen_migration::sqlite::build::create_empty(&path).unwrap();
    let (connection, mut report) = (Connection::open(&path).unwrap(), Report::default());
    let mut warnings = || {
        let checked = schema::check(&connection, &path);
        text_of("warn", || report.warn_of_foreign_schema(checked, &path)).len()
    };
    assert_eq!(warnings(), 0);
    let tool = Connection::open(&path).unwrap();
    tool.execute_batch("CREATE TABLE _litestream_lock(id INTEGER)")
        .unwrap();
    assert_eq!([warnings(), warnings()], [1, 0]);
}

#[test]
fn an_idle_checkpoint_does_not_block_writes_that_have_begun_again() {
    let (_dir, store) = fixture(LARGE_THRESHOLD);
    let database = &store.inner.database;
    let blocks_the_writer = |commits| {
        let checkpointer = database.checkpointer.lock();
        let priority = Priority::WhileIdle { commits };
        let outcome = database.run_checkpoint(checkpointer.as_ref().unwrap(), TRUNCATE, priority);
        outcome.unwrap().complete
    };
    let commits = database.wal_monitor.commits();
    store.apply(&[entry(1, "key", "value")]).unwrap();
    assert!(!blocks_the_writer(commits));
    assert!(blocks_the_writer(database.wal_monitor.commits()));
}
