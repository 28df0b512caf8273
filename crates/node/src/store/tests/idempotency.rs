//! A request with an idempotency key happens once, on every backend, however
//! often it is in the log; and what is remembered of it is bounded.

use super::{Fixture, at, digest, once, set};
use crate::store::eviction::{MAX_BYTES, MAX_RECORDS};
use aspen_base::model::entry::{MAX_CONFLICT_VALUE_BYTES, Outcome, Plain};

fn put(key: &str, value: &str) -> Plain {
    Plain::Set {
        key: key.to_owned(),
        value: value.to_owned(),
    }
}

fn swap(key: &str, expect: Option<&str>, value: &str) -> Plain {
    Plain::CompareAndSet {
        key: key.to_owned(),
        expect: expect.map(str::to_owned),
        value: value.to_owned(),
    }
}

fn delete(key: &str) -> Plain {
    Plain::Delete { key: key.into() }
}

const DONE: Outcome = Outcome::Done { deleted: 0 };

fn replayed(index: u64, deleted: u64) -> Outcome {
    Outcome::ReplayedDone { index, deleted }
}

#[test]
fn a_repetition_changes_nothing_and_returns_the_first_outcome() {
    for mut fixture in Fixture::all() {
        let first = fixture.store.apply(&[
            once(1, "set", put("a", "1")),
            // A repetition in the same batch is treated like one in a later batch.
            once(2, "set", put("a", "1")),
            once(3, "swap", swap("a", Some("1"), "2")),
            once(4, "lost", swap("a", Some("1"), "3")),
            once(5, "gone", delete("a")),
            once(6, "none", delete("a")),
        ]);
        let current = Some("2".to_owned());
        let wanted = [
            DONE,
            replayed(1, 0),
            DONE,
            Outcome::Conflict {
                current: current.clone(),
            },
            Outcome::Done { deleted: 1 },
            DONE,
        ];
        assert_eq!(first.unwrap(), wanted, "{:?}", fixture.backend);
        fixture.store.apply(&[set(7, "a", "later")]).unwrap();
        if fixture.backend != super::Backend::Memory {
            fixture.reopen();
        }
        let second = fixture.store.apply(&[
            once(8, "set", put("a", "1")),
            once(9, "swap", swap("a", Some("1"), "2")),
            once(10, "lost", swap("a", Some("1"), "3")),
            once(11, "gone", delete("a")),
            once(12, "none", delete("a")),
        ]);
        let wanted = [
            replayed(1, 0),
            replayed(3, 0),
            Outcome::ReplayedConflict { index: 4, current },
            replayed(5, 1),
            replayed(6, 0),
        ];
        assert_eq!(second.unwrap(), wanted, "{:?}", fixture.backend);
        assert_eq!(fixture.get("a").as_deref(), Some("later"));
        assert_eq!(fixture.store.applied().last_applied, Some(at(12)));
    }
}

#[test]
fn another_request_with_the_same_key_is_refused_and_does_nothing() {
    for fixture in Fixture::all() {
        let outcomes = fixture.store.apply(&[
            once(1, "k", put("a", "1")),
            once(2, "k", put("a", "2")),
            once(3, "k", delete("a")),
            once(4, "k", put("a", "1")),
        ]);
        let wanted = [DONE, Outcome::KeyReused, Outcome::KeyReused, replayed(1, 0)];
        assert_eq!(outcomes.unwrap(), wanted, "{:?}", fixture.backend);
        assert_eq!(fixture.get("a").as_deref(), Some("1"));
    }
}

#[test]
fn a_conflict_with_a_long_value_is_reported_without_the_value() {
    for fixture in Fixture::all() {
        let long = "x".repeat(MAX_CONFLICT_VALUE_BYTES + 1);
        let request = || swap("a", None, "2");
        let outcomes = fixture.store.apply(&[
            set(1, "a", &long),
            once(2, "k", request()),
            set(3, "a", "short"),
            once(4, "k", request()),
        ]);
        let wanted = [
            DONE,
            Outcome::LargeConflict,
            DONE,
            Outcome::ReplayedLargeConflict { index: 2 },
        ];
        assert_eq!(outcomes.unwrap(), wanted, "{:?}", fixture.backend);
    }
}

#[test]
fn the_oldest_are_forgotten_when_there_are_too_many() {
    for fixture in Fixture::all() {
        let request = |n: u64| once(n, &format!("k{n}"), put("a", "1"));
        let entries: Vec<_> = (1..=MAX_RECORDS).map(request).collect();
        fixture.store.apply(&entries).unwrap();
        assert_eq!(digest(&fixture.store).idempotency.rows, MAX_RECORDS);
        let next = MAX_RECORDS + 1;
        // A repetition is nothing new to remember: all are still there.
        let again = fixture.store.apply(&[once(next, "k1", put("a", "1"))]);
        assert_eq!(again.unwrap(), [replayed(1, 0)]);
        fixture.store.apply(&[request(next + 1)]).unwrap();
        assert_eq!(digest(&fixture.store).idempotency.rows, MAX_RECORDS);
        let outcomes = fixture.store.apply(&[
            once(next + 2, "k2", put("a", "1")),
            once(next + 3, "k1", put("a", "1")),
        ]);
        assert_eq!(
            outcomes.unwrap(),
            [replayed(2, 0), DONE],
            "{:?}",
            fixture.backend
        );
    }
}

#[test]
fn what_is_forgotten_does_not_depend_on_the_batches() {
    // The second `k1` finds its record, and the third comes just after that record was evicted.
    let keys = (1..=MAX_RECORDS).chain([1, MAX_RECORDS + 1, 1, 3, 2]);
    let entries = keys
        .zip(1..)
        .map(|(n, index)| once(index, &format!("k{n}"), put("a", "1")));
    let entries = Vec::from_iter(entries);
    let mut digests = Vec::new();
    for batch in [1, 7, entries.len()] {
        for fixture in Fixture::all() {
            let apply = |entries| fixture.store.apply(entries).unwrap();
            let outcomes = Vec::from_iter(entries.chunks(batch).flat_map(apply));
            let wanted = [replayed(1, 0), DONE, DONE, replayed(3, 0), DONE];
            assert!(outcomes.ends_with(&wanted), "{batch}: {outcomes:?}");
            digests.push(digest(&fixture.store).idempotency);
        }
    }
    assert!(digests.iter().all(|it| *it == digests[0]), "{digests:?}");
}

#[test]
fn the_oldest_are_forgotten_when_they_take_too_much() {
    for fixture in Fixture::all() {
        let value = "x".repeat(MAX_CONFLICT_VALUE_BYTES);
        fixture.store.apply(&[set(1, "a", &value)]).unwrap();
        let conflicts = MAX_BYTES / MAX_CONFLICT_VALUE_BYTES as u64 + 1;
        assert!(conflicts < MAX_RECORDS);
        let entries: Vec<_> = (2..2 + conflicts)
            .map(|n| once(n, &format!("k{n}"), swap("a", None, "1")))
            .collect();
        fixture.store.apply(&entries).unwrap();
        let left = digest(&fixture.store).idempotency.rows;
        assert!(left < conflicts && left > conflicts / 2, "{left}");
        let last = 2 + conflicts;
        let outcomes = fixture.store.apply(&[once(last, "k2", put("a", "1"))]);
        assert_eq!(outcomes.unwrap(), [DONE], "{:?}", fixture.backend);
    }
}
