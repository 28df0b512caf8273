//! Any sequence of batches does to each backend what it does to a `BTreeMap`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::live::serve_live;
use super::{Backend, Fixture, contents, digest, entry};
use crate::store::eviction::{MAX_BYTES, MAX_RECORDS};
use crate::store::{Query, Range, StateMachine};
use aspen_base::model::entry::{
    Entry, Idempotent, MAX_CONFLICT_VALUE_BYTES, Outcome, Plain, Request, Transaction,
    UnmetCondition,
};
use aspen_base::model::expiry::Expiries;

type Pairs = BTreeMap<String, String>;

/// Pairs, and idempotent writes in their order.
#[derive(Default)]
struct Model {
    pairs: Pairs,
    expiries: Expiries,
    once: Vec<Once>,
    log: Vec<Entry>,
}

struct Once {
    request: Idempotent,
    index: u64,
    outcome: Outcome,
}

/// Few keys, so that they meet; some beyond ASCII, one empty.
pub(in crate::store) const KEYS: &[&str] = &["", "a", "aa", "ab", "\u{e9}", "\u{10FFFF}", "z\0"];

pub(in crate::store) fn key() -> impl Strategy<Value = String> {
    prop::sample::select(KEYS).prop_map(str::to_owned)
}

fn value() -> impl Strategy<Value = String> {
    prop_oneof![
        "[a-c]{0,2}",
        Just("x".repeat(9000)),
        Just("y".repeat(MAX_CONFLICT_VALUE_BYTES))
    ]
}

pub(in crate::store) fn request() -> impl Strategy<Value = Request> {
    let once = ("[a-g]{1,2}", change()).prop_map(|(key, change)| {
        Request::Idempotent(Box::new(Idempotent::new(key, change).unwrap()))
    });
    prop_oneof![change().prop_map(Request::from), once]
}

fn change() -> impl Strategy<Value = Plain> {
    let pairs = || prop::collection::vec((key(), value()), 0..4);
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Plain::Set { key, value }),
        pairs().prop_map(|pairs| Plain::SetMulti { pairs }),
        key().prop_map(|key| Plain::Delete { key }),
        (key(), prop::option::of("[a-c]{0,1}"), value())
            .prop_map(|(key, expect, value)| Plain::CompareAndSet { key, expect, value }),
        (pairs(), prop::collection::vec(key(), 0..4)).prop_map(|(set, mut delete)| {
            // As requests are validated: no key stands twice.
            let set: Pairs = set.into_iter().collect();
            delete.sort_unstable();
            delete.dedup();
            delete.retain(|key| !set.contains_key(key));
            let set = set.into_iter().collect();
            Plain::Batch { set, delete }
        }),
        transaction(),
        transaction(),
        // Every second write of that key.
        (key(), 0..2_u64).prop_map(|(key, first)| Plain::Expire {
            keys: (first..90)
                .step_by(2)
                .map(|index| (key.clone(), index))
                .collect()
        }),
    ]
}

fn transaction() -> impl Strategy<Value = Plain> {
    let expect = prop::collection::vec((key(), prop::option::of("[a-c]{0,1}")), 0..3);
    let set = prop::collection::vec(
        (key(), value(), prop::option::weighted(0.8, 1..9_u32)),
        0..4,
    );
    (expect, set, prop::collection::vec(key(), 0..2)).prop_map(|(expect, set, delete)| {
        Plain::Transaction(Transaction {
            expect,
            set,
            delete,
        })
    })
}

impl Model {
    fn apply(&mut self, index: u64, request: &Request) -> Outcome {
        let Request::Idempotent(once) = request else {
            return self.change(index, request);
        };
        if let Some(first) = self.once.iter().find(|first| first.request.key == once.key) {
            return if first.request.change == once.change {
                replay(first)
            } else {
                Outcome::KeyReused
            };
        }
        let outcome = self.change(index, &once.change.clone().into());
        self.once.push(Once {
            request: (**once).clone(),
            index,
            outcome: outcome.clone(),
        });
        let bytes = |once: &Once| {
            let value = match &once.outcome {
                Outcome::Conflict {
                    current: Some(value),
                } => value.len(),
                Outcome::Unmet(it) => it.key.len() + it.current.as_deref().map_or(0, str::len),
                _ => 0,
            };
            (64 + once.request.key.len() + value) as u64
        };
        while self.once.len() as u64 > MAX_RECORDS
            || self.once[1..].iter().map(bytes).sum::<u64>() > MAX_BYTES
        {
            self.once.remove(0);
        }
        outcome
    }
}

fn replay(first: &Once) -> Outcome {
    let index = first.index;
    match first.outcome.clone() {
        Outcome::Conflict { current } => Outcome::ReplayedConflict { index, current },
        Outcome::LargeConflict => Outcome::ReplayedLargeConflict { index },
        Outcome::Done { deleted } => Outcome::ReplayedDone { index, deleted },
        Outcome::Unmet(condition) => Outcome::ReplayedUnmet { index, condition },
        other => other,
    }
}

impl Model {
    fn change(&mut self, index: u64, request: &Request) -> Outcome {
        let permanent =
            |pairs: Vec<_>| Vec::from_iter(pairs.into_iter().map(|(k, v)| (k, v, None)));
        let (set, delete) = match request.clone() {
            Request::CompareAndSet { key, expect, .. }
                if self.pairs.get(&key) != expect.as_ref() =>
            {
                return match self.pairs.get(&key).cloned() {
                    Some(value) if value.len() > MAX_CONFLICT_VALUE_BYTES => Outcome::LargeConflict,
                    current => Outcome::Conflict { current },
                };
            }
            Request::Set { key, value } | Request::CompareAndSet { key, value, .. } => {
                (vec![(key, value, None)], vec![])
            }
            Request::SetMulti { pairs } => (permanent(pairs), vec![]),
            Request::Delete { key } => (vec![], vec![key]),
            Request::Batch { set, delete } => (permanent(set), delete),
            Request::Transaction(Transaction {
                expect,
                set,
                delete,
            }) => {
                if let Some((key, _)) = expect
                    .iter()
                    .find(|it| self.pairs.get(&it.0) != it.1.as_ref())
                {
                    return Outcome::Unmet(UnmetCondition::new(
                        key.clone(),
                        self.pairs.get(key).cloned(),
                    ));
                }
                (set, delete)
            }
            Request::Expire { mut keys } => {
                keys.retain(|(key, at)| self.expiries.get(key).is_some_and(|it| it.0 == *at));
                (vec![], keys.into_iter().map(|(key, _)| key).collect())
            }
            other => unreachable!("{other}"),
        };
        for (key, value, ttl) in set {
            self.expiries.remove(&key);
            self.expiries
                .extend(ttl.map(|ttl| (key.clone(), (index, ttl))));
            self.pairs.insert(key, value);
        }
        self.expiries.retain(|key, _| !delete.contains(key));
        let deleted = delete
            .iter()
            .filter_map(|key| self.pairs.remove(key))
            .count() as u64;
        Outcome::Done { deleted }
    }

    /// Applies a batch to the model and to `store`, which must answer alike.
    fn apply_to(&mut self, store: &StateMachine, batch: &[Request]) {
        let entries = (self.log.len() as u64..).zip(batch);
        let (entries, wanted): (Vec<_>, Vec<_>) = entries
            .map(|(index, request)| (entry(index, request.clone()), self.apply(index, request)))
            .unzip();
        assert_eq!(store.apply(&entries).unwrap(), wanted);
        self.log.extend(entries);
    }

    fn assert_held_by(&self, store: &StateMachine, range: &Range) {
        assert_eq!(
            store.applied().last_applied,
            self.log.last().map(|last| last.log_id)
        );
        assert_eq!(contents(store), self.pairs);
        let keys = Vec::from_iter(KEYS.iter().map(|key| (*key).to_owned()));
        let values = keys.iter().map(|key| self.pairs.get(key).cloned());
        assert_eq!(store.get(&keys).unwrap(), Vec::from_iter(values));
        assert_eq!(store.expiries().unwrap(), self.expiries);
        let read = store.read(Query::Keys(&keys)).unwrap();
        let ttls = keys.iter().map(|key| self.expiries.get(key).map(|it| it.1));
        assert_eq!(
            (read.index + 1, read.ttls),
            (self.log.len() as u64, ttls.collect())
        );
        let mut wanted = Vec::from_iter(self.pairs.clone());
        wanted
            .retain(|(key, _)| key.starts_with(&range.prefix) && Some(key) > range.after.as_ref());
        let page = store.scan(range).unwrap();
        assert_eq!(page.more, wanted.len() > range.limit);
        wanted.truncate(range.limit);
        assert_eq!(page.pairs, wanted);
    }
}

proptest! {
    #![proptest_config(common::seed::cases(24))]

    #[test]
    fn every_backend_does_what_a_map_does(
        batches in prop::collection::vec(prop::collection::vec(request(), 1..12), 1..8),
        prefix in key(),
        after in prop::option::of(key()),
        limit in 1_usize..5,
    ) {
        let range = Range { prefix, after, limit, max_bytes: usize::MAX };
        let run = |model: &mut Model, store: &StateMachine, batches: &[Vec<Request>]| {
            for batch in batches {
                model.apply_to(store, batch);
                model.assert_held_by(store, &range);
            }
        };

        // A live migration: some batches are in its source, and some come after its switch.
        let (fixture, mut model) = (Fixture::new(Backend::Redb), Model::default());
        let (old, new) = batches.split_at(batches.len() / 3);
        let (during, afterwards) = new.split_at(new.len() - new.len() / 4);
        run(&mut model, &fixture.store, old);
        let (live, switch) = serve_live(&fixture);
        run(&mut model, &live, during);
        switch(&model.log).unwrap();
        run(&mut model, &live, afterwards);
        let wanted = digest(&live);
        prop_assert_eq!(wanted.idempotency.rows, model.once.len() as u64);
        prop_assert_eq!(wanted.expiry.unwrap_or_default().rows, model.expiries.len() as u64);

        for mut fixture in Fixture::all() {
            run(&mut Model::default(), &fixture.store, &batches);
            if fixture.backend != Backend::Memory {
                fixture.reopen();
            }
            model.assert_held_by(&fixture.store, &range);
            prop_assert_eq!(digest(&fixture.store), wanted);
            // Each backend writes one snapshot, and installs one.
            let next = Fixture::new(super::BACKENDS[(fixture.backend as usize + 1) % 3]);
            let snapshot = next.empty_file("snapshot");
            fixture.store.write_snapshot(&snapshot).unwrap();
            next.store.install_snapshot(&snapshot).unwrap();
            prop_assert_eq!(digest(&next.store), wanted);
        }
    }
}
