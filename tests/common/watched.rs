//! What watchers have seen, checked against each other and against the responses that writers got.
//!
//! Some clients count under a lock. They take [`LOCK`] with a ttl and the time as its value, read
//! [`COUNTER`], and write the next number and release the lock in one batch, if they still hold it.
//! So an entry that removes the lock alone is an expiry.

use std::collections::BTreeMap;

use parking_lot::Mutex;

pub const LOCK: &str = "guarded/lock";
pub const COUNTER: &str = "guarded/counter";
/// The ttl of all keys that have one.
pub const TTL: u32 = 1;
pub const TTL_NS: u64 = TTL as u64 * 1_000_000_000;

/// The keys that an entry has changed, and their new values.
pub type Changed = Vec<(String, Option<String>)>;

#[derive(Default)]
pub struct Watched {
    /// By index, with the time at which the entry was first seen.
    seen: Mutex<BTreeMap<u64, (Changed, u64)>>,
    answered: Mutex<BTreeMap<u64, Changed>>,
}

impl Watched {
    /// Records a response to a watch of all keys, which covers the entries after `after` up to `last`.
    pub fn saw(
        &self,
        after: u64,
        last: u64,
        changes: Vec<(u64, String, Option<String>)>,
        now: u64,
    ) {
        let (mut seen, mut changes) = (self.seen.lock(), changes.into_iter().peekable());
        for index in after + 1..=last {
            let of_entry = std::iter::from_fn(|| changes.next_if(|it| it.0 == index));
            let changed: Changed = of_entry.map(|(_, key, value)| (key, value)).collect();
            let (first, _) = seen.entry(index).or_insert((changed.clone(), now));
            assert_eq!(*first, changed, "two watchers differ at {index}");
        }
        assert!(
            last >= after && changes.next().is_none(),
            "out of order after {after}"
        );
    }

    /// Records what the entry at `index` has changed, according to its writer's response.
    pub fn wrote(&self, index: u64, changed: Changed) {
        self.answered.lock().insert(index, changed);
    }

    pub fn counted(&self, index: u64, count: u64) {
        self.wrote(
            index,
            vec![
                (COUNTER.into(), Some(count.to_string())),
                (LOCK.into(), None),
            ],
        );
    }

    /// Fails if a stream differs from the writes, a lock expired early, or an increment was lost.
    /// Returns whether watchers have seen both an increment and an expiry.
    pub fn check(&self) -> bool {
        let mut all = self.seen.lock().clone();
        for (index, changed) in &*self.answered.lock() {
            let (seen, _) = all.entry(*index).or_insert((changed.clone(), u64::MAX));
            assert_eq!(seen, changed, "watchers and writer differ at {index}");
        }
        let (mut locked_at, mut count, mut has_expired, mut has_counted) =
            (0_u64, 0_u64, false, false);
        for (index, (changed, seen_at)) in all {
            match changed.first() {
                Some((key, Some(holder))) if key == LOCK => {
                    locked_at = holder.split(' ').next().unwrap().parse().unwrap()
                }
                Some((key, None)) if key == LOCK => {
                    assert!(
                        seen_at >= locked_at + TTL_NS,
                        "the lock expired early at {index}"
                    );
                    has_expired = true;
                }
                Some((key, Some(next))) if key == COUNTER => {
                    let before = std::mem::replace(&mut count, next.parse().unwrap());
                    assert!(count > before, "an increment was lost at {index}");
                    has_counted |= seen_at < u64::MAX;
                }
                _ => {}
            }
        }
        has_expired && has_counted
    }
}
