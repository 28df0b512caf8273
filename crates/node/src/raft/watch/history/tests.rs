//! A watcher gets exactly its changes, or learns that they are gone.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn write(history: &WatchHistory, keys: &[&str], bytes: usize) -> Vec<KeyChange> {
    let (index, value) = (history.span().1 + 1, Some("v".repeat(bytes)));
    let change = |key: &&str| KeyChange {
        index,
        key: (*key).to_owned(),
        value: value.clone(),
        ttl: None,
    };
    let changes = Vec::from_iter(keys.iter().map(change));
    history.record(changes.clone(), index);
    changes
}

fn cursor(history: &Arc<WatchHistory>, prefix: &str) -> WatchCursor {
    WatchCursor::new(Arc::clone(history), KeyFilter::Prefix(prefix.into()), 0)
}

fn read(cursor: &mut WatchCursor) -> Vec<KeyChange> {
    let changes = cursor.read().unwrap().changes.into_iter();
    changes
        .map(|change| (*change.upgrade().unwrap()).clone())
        .collect()
}

proptest! {
    #![proptest_config(common::seed::cases(200))]

    #[test]
    fn a_write_wakes_the_watchers_of_its_prefixes_and_no_others(
        prefixes in prop::collection::vec("[aäö]{0,3}", 1..12),
        keys in prop::collection::vec("[aäö]{0,4}", 1..12),
    ) {
        let history = Arc::default();
        let mut cursors = Vec::from_iter(prefixes.iter().map(|prefix| cursor(&history, prefix)));
        cursors.iter_mut().for_each(|cursor| drop(read(cursor)));
        for key in keys {
            let written = write(&history, &[&key], 1);
            for (cursor, prefix) in cursors.iter_mut().zip(&prefixes) {
                let is_woken = cursor.asleep.as_ref().unwrap().borrow().is_some();
                prop_assert_eq!(is_woken, key.starts_with(prefix));
                prop_assert_eq!(read(cursor), &written[..usize::from(is_woken)]);
            }
        }
        drop(cursors);
        prop_assert!(history.recent.lock().sleepers.is_empty());
    }
}

#[test]
fn only_a_watcher_that_has_missed_its_own_changes_falls_out() {
    let history = Arc::default();
    let [mut quiet, mut slow] = ["quiet", "busy"].map(|prefix| cursor(&history, prefix));
    read(&mut quiet);
    write(&history, &["busy"], 1);
    let unsent = slow.read().unwrap();
    (0..20).for_each(|_| drop(write(&history, &["busy"], 1 << 20)));
    assert!(unsent.changes[0].upgrade().is_none());
    assert_eq!(slow.read().unwrap_err(), HistoryFloor(5));
    assert_eq!(write(&history, &["quiet"], 1), read(&mut quiet));
    history.restart(30);
    assert_eq!(quiet.read().unwrap_err(), HistoryFloor(30));
}

#[test]
fn a_batch_ends_between_two_entries() {
    let history = Arc::default();
    let mut all = cursor(&history, "");
    let entries = [(3, BATCH_BYTES), (SCANNED_CHANGES + 1, 0), (1, 0)];
    for written in entries.map(|(keys, bytes)| write(&history, &vec!["k"; keys], bytes)) {
        assert_eq!(read(&mut all), written);
    }
}
