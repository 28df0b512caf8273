//! The digests of what a backend holds.

use std::sync::atomic::{AtomicBool, Ordering};

use super::{Backend, Fixture, at, digest, entry, once, set};
use crate::store::StorageError;
use aspen_base::model::digest::{Digester, RowsDigest};
use aspen_base::model::entry::{Plain, Request};

fn put(key: &str, value: &str) -> Plain {
    Plain::Set {
        key: key.to_owned(),
        value: value.to_owned(),
    }
}

/// The digest of pairs, computed the plain way.
fn digest_of<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> RowsDigest {
    let mut digester = Digester::default();
    for (key, value) in pairs {
        digester.row(key.as_bytes(), value.as_bytes());
    }
    digester.finish()
}

/// Each entry sets all of these keys to its index, so that any mixture of two
/// states, or of rows and position, shows.
#[test]
fn a_digest_computed_while_entries_are_applied_is_of_one_moment() {
    const KEYS: usize = 300;
    let keys: Vec<_> = (0..KEYS).map(|n| format!("k{n:03}")).collect();
    for fixture in Fixture::all() {
        let (fixture, keys, stop) = (&fixture, &keys, &AtomicBool::new(false));
        let all_equal = |index: u64| {
            let value = format!("{index:0500}");
            let pairs = keys.iter().map(|key| (key.clone(), value.clone()));
            let pairs = pairs.collect();
            entry(index, Request::SetMulti { pairs })
        };
        fixture.store.apply(&[all_equal(1)]).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || {
                let mut index = 1;
                while !stop.load(Ordering::Relaxed) {
                    let name = index.to_string();
                    let entries = [all_equal(index + 1), once(index + 2, &name, put("z", ""))];
                    fixture.store.apply(&entries).unwrap();
                    index += 2;
                }
            });
            for _ in 0..10 {
                let found = digest(&fixture.store);
                let index = found.last_applied.unwrap().index;
                // The entry before it, but for the first.
                let value = format!("{:0500}", (index - 1).max(1));
                let mut pairs: Vec<_> = keys.iter().map(|key| (&**key, &*value)).collect();
                pairs.extend((index > 1).then_some(("z", "")));
                assert_eq!(found.pairs, digest_of(pairs), "{:?}", fixture.backend);
                let remembered = (index / 2).min(crate::store::eviction::MAX_RECORDS);
                assert_eq!(found.idempotency.rows, remembered);
            }
            stop.store(true, Ordering::Relaxed);
            writer.join().unwrap();
        });
        // Nothing holds on to an old state.
        if fixture.backend == Backend::Sqlite {
            let done = fixture.store.checkpoint().unwrap().unwrap();
            assert_eq!(done.wal_bytes_after, 0);
        }
    }
}

#[test]
fn backends_with_the_same_entries_have_the_same_digest_and_only_they() {
    let fixtures = Fixture::all();
    let entries = [
        set(1, "b", "2"),
        set(2, "a", "1"),
        once(3, "k", put("c", "3")),
        set(4, "a", ""),
    ];
    let of = |fixture: &Fixture| digest(&fixture.store);
    for fixture in &fixtures {
        assert_eq!(of(fixture).pairs.rows, 0);
        assert_eq!(of(fixture), of(&fixtures[0]));
    }
    for fixture in &fixtures {
        fixture.store.apply(&entries).unwrap();
        assert_eq!(of(fixture).last_applied, Some(at(4)));
    }
    for fixture in &fixtures {
        assert_eq!(of(fixture), of(&fixtures[0]), "{:?}", fixture.backend);
    }
    let (known, other) = (of(&fixtures[0]), Fixture::new(Backend::Memory));
    other.store.apply(&entries[..2]).unwrap();
    let plain = [set(3, "c", "3"), set(4, "a", "")];
    other.store.apply(&plain).unwrap();
    let found = of(&other);
    assert_eq!(found.pairs, known.pairs);
    assert_ne!(found.idempotency, known.idempotency);
}

/// The digest that the migration puts on record and `aspen-migrate` prints.
#[test]
fn the_digest_is_the_migrations() {
    for fixture in Fixture::all() {
        let big = "v".repeat(200_000);
        let entries = [set(1, "b", &big), set(2, "a", "1"), set(3, "\u{e9}", "")];
        fixture.store.apply(&entries).unwrap();
        let wanted = digest_of([("a", "1"), ("b", &*big), ("\u{e9}", "")]);
        assert_eq!(digest(&fixture.store).pairs, wanted);
    }
}

#[test]
fn a_digest_can_be_cancelled() {
    for fixture in Fixture::all() {
        let entries: Vec<_> = (1..2000).map(|n| set(n, &n.to_string(), "v")).collect();
        fixture.store.apply(&entries).unwrap();
        let stopped = fixture.store.digest(&AtomicBool::new(true), &mut || {});
        assert!(matches!(stopped, Err(StorageError::Closed)));
    }
}
