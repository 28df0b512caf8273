//! A live migration switches only to a copy that has applied the same entries with the same results.

use super::*;
use crate::store::{CatchUp, StateMachine};
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::MigrationOptions;
use aspen_migration::migration::live::{self, StorageToOpen};
use aspen_migration::migration::progress::{Control, NoObserver};

/// Closes a redb fixture, and serves its file as the source of a live migration. The returned function
/// copies the file, lets the copy catch up with the given entries, and switches to the copy.
pub(super) fn serve_live(
    fixture: &Fixture,
) -> (
    Arc<StateMachine>,
    impl Fn(&[Entry]) -> Result<(), StorageError> + use<>,
) {
    fixture.store.close().unwrap();
    let locked = LockedDir::take(DataDir::new(fixture.dir.path()), "test").unwrap();
    let (options, control) = (MigrationOptions::new("test"), Control::new(&NoObserver));
    let StorageToOpen::Live(source) = live::begin(&locked, &options, 0, &control).unwrap() else {
        unreachable!("the fixture is on redb");
    };
    let backend = Arc::new(StateMachine::open_live(*source, locked.dir(), 2).unwrap());
    (Arc::clone(&backend), move |log: &[Entry]| {
        let how = CatchUp {
            log: &|range, bytes| {
                let entries = log.iter().filter(|it| range.contains(&it.log_id.index));
                let most = usize::try_from(bytes / 64).unwrap();
                Ok(entries.take(most).cloned().collect())
            },
            stop: &control.stop,
            progress: &|_| {},
        };
        let copy = live::convert_at(
            &locked,
            &options,
            backend.source_commit().unwrap(),
            &control,
        );
        backend.switch_to(&copy.unwrap(), how)
    })
}

#[test]
fn a_copy_that_skips_repeats_or_misjudges_an_entry_is_not_used() {
    let delete = |key: &str| entry(3, Request::Delete { key: key.into() });
    let [a, b, c] = [set(2, "a", "1"), delete("old"), set(4, "c", "1")];
    for log in [
        vec![&a, &c],
        vec![&a, &a, &b, &c],
        vec![&a, &delete("other"), &c],
    ] {
        let fixture = Fixture::new(Backend::Redb);
        fixture.store.apply(&[set(1, "old", "1")]).unwrap();
        let (backend, switch) = serve_live(&fixture);
        backend.apply(&[&a, &b, &c].map(Entry::clone)).unwrap();
        let switched = switch(&Vec::from_iter(log.into_iter().cloned()));
        assert!(matches!(switched, Err(StorageError::Diverged)));
        assert_eq!(backend.persist().unwrap(), None);
        assert!(contents(&backend).into_keys().eq(["a", "c"]));
    }
}

#[test]
fn the_catch_up_keeps_the_write_ahead_log_short() {
    // Each pair fills a page, so each of the small puts changes another one.
    let (fixture, keys) = (Fixture::new(Backend::Redb), 20_000_u64);
    let puts = |first: u64, value: &str| {
        Vec::from_iter((0..keys).map(|n| set(first + n, &format!("{n:05}"), value)))
    };
    fixture.store.apply(&puts(1, &"x".repeat(3900))).unwrap();
    let ((backend, switch), log) = (serve_live(&fixture), puts(keys + 1, ""));
    backend.apply(&log).unwrap();
    switch(&log).unwrap();
    let sizes = backend.sizes();
    assert!(sizes.wal.unwrap() < 48 << 20, "{sizes:?}");
}
