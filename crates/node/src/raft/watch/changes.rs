//! The changes of keys that an applied entry has made.

use crate::store::Effect;
use aspen_base::model::entry::{Change, Outcome, Request};

/// A key was set or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The index of the entry that made the change.
    pub index: u64,
    /// The key.
    pub key: String,
    /// The new value; `None` if the key was removed.
    pub value: Option<String>,
    /// The new TTL in seconds, if the key has one.
    pub ttl: Option<u32>,
}

/// Appends the changes of the entry at `index`: the keys that it set, then those that it removed.
pub(crate) fn collect(into: &mut Vec<KeyChange>, index: u64, request: Request, effect: &Effect) {
    if !matches!(effect.outcome, Outcome::Done { .. }) {
        return;
    }
    let change = |key, value, ttl| KeyChange {
        index,
        key,
        value,
        ttl,
    };
    let permanent = |(key, value)| change(key, Some(value), None);
    let mut to_remove = Vec::new();
    match request {
        Change::Set { key, value } | Change::CompareAndSet { key, value, .. } => {
            into.push(permanent((key, value)))
        }
        Change::SetMulti { pairs } => into.extend(pairs.into_iter().map(permanent)),
        Change::Delete { key } => to_remove.push(key),
        Change::Batch { set, delete } => {
            into.extend(set.into_iter().map(permanent));
            to_remove = delete;
        }
        Change::Transaction(transaction) => {
            let set = transaction.set.into_iter();
            into.extend(set.map(|(key, value, ttl)| change(key, Some(value), ttl)));
            to_remove = transaction.delete;
        }
        Change::Expire { keys } => to_remove.extend(keys.into_iter().map(|(key, _)| key)),
        Change::Idempotent(once) => collect(into, index, once.change.into(), effect),
        Change::Name { .. } | Change::Level { .. } => {}
    }
    for (position, key) in to_remove.into_iter().enumerate() {
        if effect.not_removed.binary_search(&position).is_err() {
            into.push(change(key, None, None));
        }
    }
}
