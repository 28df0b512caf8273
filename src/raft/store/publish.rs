//! Tells timers and watchers what applied entries have changed.

use super::changes;
use super::expiry_timers::ExpiryTimers;
use super::watch_history::WatchHistory;
use crate::format::entry::{Entry, Payload};
use crate::storage::Effect;

/// Call this once for each entry, in the order of the log, when reads can see its changes.
pub(super) fn publish(
    history: &WatchHistory,
    timers: &ExpiryTimers,
    entries: Vec<Entry>,
    effects: &[Effect],
) {
    let Some(last) = entries.last().map(|last| last.log_id.index) else {
        return;
    };
    let mut changes = Vec::with_capacity(entries.len());
    let mut effect_log = history.effects.lock();
    for (entry, effect) in entries.into_iter().zip(effects) {
        effect_log.record(entry.log_id.index, effect);
        if let Payload::Normal(request) = entry.payload {
            changes::collect(&mut changes, entry.log_id.index, request, effect);
        }
    }
    timers.record(&changes);
    history.record(changes, last);
}
