//! Extends the history to before the node's start, from the Raft log. The backfill runs when a watcher
//! first needs older changes, so it does not delay the start.
//!
//! A clean stop saves the effects of the entries. After a kill, the effects since the last start are lost,
//! so conditional writes and deletes of that time are *uncertain*. A watcher of their keys is told that the
//! history is gone, and all other watchers continue.

use std::sync::Arc;

use super::{HISTORY_BYTES, RecentChanges, WatchHistory};
use crate::raft::watch::changes;
use crate::raft::watch::effect_log::{EffectLog, full_effect};
use aspen_base::model::entry::Payload;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::os::panics::assert_invariant;
use aspen_migration::raft_log::{Log, LogError};

/// Key of the [`EffectLog`] in the log's metadata table: JSON.
const EFFECTS: &str = "effects";
/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 1 << 20;

impl WatchHistory {
    /// Continues with what the last clean stop has saved. It waits for the disk.
    pub(crate) fn load(log: &Log) -> Result<Self, LogError> {
        let saved = log
            .meta(EFFECTS)?
            .and_then(|it| serde_json::from_slice::<EffectLog>(&it).ok());
        Ok(Self {
            effects: saved.unwrap_or_default().into(),
            ..Self::default()
        })
    }

    pub(crate) fn save(&self, log: &Log) {
        if let Ok(record) = serde_json::to_vec(&*self.effects.lock()) {
            log.save_meta(EFFECTS, &record, Box::new(drop));
        }
    }

    /// Adds older changes, as far as the log has them and the history has room.
    pub(crate) async fn backfill(self: &Arc<Self>, log: &Log) {
        let turn = Arc::clone(&self.backfilling).lock_owned().await;
        let (history, log) = (Arc::clone(self), log.clone());
        // If the backfill fails, the watcher is told that its changes are gone.
        let _ = blocking(move || {
            let _turn = turn;
            let start = history.recent.lock().unfilled_start.take()?;
            let older = history.read_up_to(start, &log)?;
            let mut recent = history.recent.lock();
            (recent.floor == start).then(|| recent.prepend(older))
        })
        .await;
    }

    fn read_up_to(&self, last: u64, log: &Log) -> Option<RecentChanges> {
        let (effects, mut older) = (self.effects.lock().clone(), RecentChanges::default());
        // A large entry takes up to twice its size in the log.
        let mut next = log.index_for_last(2 * HISTORY_BYTES as u64).min(last);
        older.floor = next.saturating_sub(1);
        while next <= last {
            let entries = log.read(next..last + 1, READ_BYTES).ok()?;
            let first = entries.first()?.log_id.index;
            if first != next {
                // The entries from `next` to just before `first` are purged.
                older.floor = first - 1;
            }
            for entry in entries {
                let (index, mut changes) = (entry.log_id.index, Vec::new());
                next = index + 1;
                if let Payload::Normal(request) = entry.payload {
                    let effect = effects.effect(index, &request).unwrap_or_else(|| {
                        older.uncertain.push(index);
                        full_effect()
                    });
                    changes::collect(&mut changes, index, request, &effect);
                }
                changes.into_iter().for_each(|change| older.push(change));
            }
        }
        Some(older)
    }
}

impl RecentChanges {
    fn prepend(&mut self, mut older: Self) {
        assert_invariant(
            older
                .changes
                .back()
                .is_none_or(|newest| newest.index <= self.floor),
            "the older changes end where the history begins",
        );
        older.changes.append(&mut self.changes);
        (self.floor, self.changes, self.uncertain) = (older.floor, older.changes, older.uncertain);
        self.bytes += older.bytes;
        self.evict();
    }
}
