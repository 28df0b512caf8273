//! Checks that the state machine contains the last writes of the log.
//!
//! A node that is alone elects itself in the next term. So if two copies of its data run
//! separately, they get different entries under the same log ids. Log ids therefore cannot show
//! whether a state machine belongs to a log. This check compares the values instead: the state
//! machine must hold what the last applied entries wrote. It skips writes whose effect depends on
//! the previous state.

use std::collections::BTreeSet;

use super::log_consistency::LogAndState;
use aspen_base::model::entry::{Change, Entry, Payload, Request};
use aspen_base::model::raft_metadata::LogId;

/// How many entries before the last applied one are checked. This adds a few milliseconds to a
/// start.
const ENTRIES: u64 = 64;
/// No further entry is checked once this many keys were seen.
const KEYS: usize = 256;

/// Tells whether the state machine holds another value for a key than the given one. `None` stands for a
/// deleted key.
type Differs<'a, E> = &'a dyn Fn(&str, Option<&str>) -> Result<bool, E>;

/// Searches backwards from the last applied entry, and returns the first entry whose write the state
/// machine does not hold. `entry` reads the log entry at an index. `accepted` is the index at which an
/// operator has accepted the rows as they were, so entries up to that index are not checked.
pub fn first_differing<E>(
    positions: &LogAndState,
    accepted: Option<u64>,
    entry: &dyn Fn(u64) -> Result<Option<Entry>, E>,
    differs: Differs<'_, E>,
) -> Result<Option<LogId>, E> {
    // If the log does not have the last applied entry, comparing values would add nothing.
    let Some(applied) = positions
        .applied
        .filter(|id| positions.at_applied == Some(*id))
    else {
        return Ok(None);
    };
    let mut seen = BTreeSet::new();
    for index in (applied.index.saturating_sub(ENTRIES)..=applied.index).rev() {
        if seen.len() >= KEYS || accepted >= Some(index) {
            break;
        }
        let Some(entry) = entry(index)? else {
            break;
        };
        let Payload::Normal(request) = &entry.payload else {
            continue;
        };
        for (key, final_value) in writes_of(request) {
            // A later entry also wrote this key.
            if !seen.insert(key.to_owned()) {
                continue;
            }
            if let FinalValue::Known(value) = final_value
                && differs(key, value)?
            {
                return Ok(Some(entry.log_id));
            }
        }
    }
    Ok(None)
}

/// The keys that `request` may write.
pub(super) fn keys_of(request: &Request) -> impl Iterator<Item = &str> {
    writes_of(request).into_iter().map(|(key, _)| key)
}

/// What a key holds after a request.
enum FinalValue<'r> {
    /// This value; `None` if the key was deleted.
    Known(Option<&'r str>),
    /// The value depends on the previous state.
    Unknown,
}

type KeyWrite<'r> = (&'r str, FinalValue<'r>);

/// The keys that a request may write. If a request sets a key twice, the final value comes first in
/// the list, because the caller uses only the first occurrence.
fn writes_of(request: &Request) -> Vec<KeyWrite<'_>> {
    writes_of_change(request, |once| {
        // An idempotent request may repeat an earlier one and then writes nothing, so its values are
        // unknown.
        let written = writes_of_change(&once.change, |never| match *never {});
        let written = written.into_iter();
        written.map(|(key, _)| (key, FinalValue::Unknown)).collect()
    })
}

fn writes_of_change<'r, O>(
    change: &'r Change<O>,
    idempotent: impl FnOnce(&'r O) -> Vec<KeyWrite<'r>>,
) -> Vec<KeyWrite<'r>> {
    fn set((key, value): &(String, String)) -> KeyWrite<'_> {
        (key, FinalValue::Known(Some(value)))
    }
    match change {
        Change::Set { key, value } => vec![(key, FinalValue::Known(Some(value)))],
        Change::SetMulti { pairs } => pairs.iter().rev().map(set).collect(),
        Change::Delete { key } => vec![(key, FinalValue::Known(None))],
        Change::Batch { set: pairs, delete } => {
            let deleted = delete
                .iter()
                .map(|key| (key.as_str(), FinalValue::Known(None)));
            pairs.iter().map(set).chain(deleted).collect()
        }
        Change::CompareAndSet { key, .. } => vec![(key, FinalValue::Unknown)],
        Change::Transaction(it) => {
            let keys = it.set.iter().map(|(key, ..)| key).chain(&it.delete);
            keys.map(|key| (&**key, FinalValue::Unknown)).collect()
        }
        Change::Expire { keys } => keys
            .iter()
            .map(|(key, _)| (&**key, FinalValue::Unknown))
            .collect(),
        Change::Idempotent(once) => idempotent(once),
        Change::Name { .. } | Change::Level { .. } => Vec::new(),
    }
}
