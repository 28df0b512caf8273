//! The latest changes of keys, in memory, for watchers.
//!
//! A watcher owns no queue and no change, only a position. So a slow one costs no memory, and falls
//! out of the history. One that has read everything sleeps until a key with its prefix changes: other
//! writes neither wake it nor make it fall behind.

mod backfill;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::yield_now;

use super::changes::KeyChange;
use super::effect_log::EffectLog;
use crate::os::panics::assert_invariant;

/// Two entries of the largest size.
const HISTORY_BYTES: usize = 17 << 20;
/// What a change takes beside its text.
pub(crate) const CHANGE_OVERHEAD_BYTES: usize = 112;
/// A batch ends with the entry that brings it to this size.
const BATCH_BYTES: usize = 256 << 10;
/// A watcher releases the lock after the entry in which it has looked at this many changes.
const SCANNED_CHANGES: usize = 4096;

/// The keys that a watcher wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyFilter {
    /// Those that begin with this.
    Prefix(String),
    /// This one.
    Key(String),
}

impl KeyFilter {
    fn matches(&self, key: &str) -> bool {
        match self {
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Key(wanted) => key == wanted,
        }
    }

    fn prefix(&self) -> &[u8] {
        let (Self::Prefix(text) | Self::Key(text)) = self;
        text.as_bytes()
    }
}

/// The changes of whole entries, in order.
#[derive(Debug)]
pub struct ChangeBatch {
    /// With these, the watcher has all its changes up to this entry.
    pub index: u64,
    /// A change is gone once it has left the history.
    pub changes: Vec<Weak<KeyChange>>,
}

#[derive(Default)]
pub(crate) struct WatchHistory {
    recent: Mutex<RecentChanges>,
    pub(crate) effects: Mutex<EffectLog>,
    backfilling: Arc<tokio::sync::Mutex<()>>,
}

/// Has all changes of the entries after `floor`, up to `last`.
#[derive(Default)]
struct RecentChanges {
    floor: u64,
    last: u64,
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// The entry after which the history began, while a backfill may still extend it.
    unfilled_start: Option<u64>,
    /// The entries whose changes may not have happened; ascending.
    uncertain: Vec<u64>,
    /// By prefix. Sleepers are woken once, with an index up to which they have missed nothing.
    sleepers: BTreeMap<Vec<u8>, watch::Sender<Option<u64>>>,
}

fn bytes_of(change: &KeyChange) -> usize {
    CHANGE_OVERHEAD_BYTES
        + change.key.capacity()
        + change.value.as_ref().map_or(0, String::capacity)
}

impl WatchHistory {
    /// Begins anew after the entry at `index`, because the changes up to it are unknown.
    pub(crate) fn restart(&self, index: u64) {
        let empty = RecentChanges {
            floor: index,
            last: index,
            unfilled_start: Some(index),
            ..RecentChanges::default()
        };
        let mut recent = self.recent.lock();
        let old = std::mem::replace(&mut *recent, empty);
        for sleepers in old.sleepers.values() {
            sleepers.send_replace(Some(old.last));
        }
    }

    /// Adds the changes of the entries up to `last`.
    pub(crate) fn record(&self, changes: Vec<KeyChange>, last: u64) {
        let mut recent = self.recent.lock();
        assert_invariant(recent.last <= last, "the history only moves forward");
        for change in changes {
            debug_assert!(
                recent.last < change.index && change.index <= last,
                "a watcher gets all changes of an entry together"
            );
            recent.wake(&change);
            recent.push(change);
        }
        recent.last = last;
        debug_assert!(recent.floor <= recent.last);
    }

    /// The lowest and the highest index after which a watcher can begin without waiting.
    pub(crate) fn span(&self) -> (u64, u64) {
        let recent = self.recent.lock();
        (recent.floor, recent.last)
    }
}

impl RecentChanges {
    fn push(&mut self, change: KeyChange) {
        debug_assert!(
            self.changes
                .back()
                .is_none_or(|newest| newest.index <= change.index),
            "watchers search the changes by index"
        );
        self.bytes += bytes_of(&change);
        self.changes.push_back(Arc::new(change));
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > HISTORY_BYTES
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= bytes_of(&oldest);
            (self.floor, self.unfilled_start) = (self.floor.max(oldest.index), None);
        }
        debug_assert_eq!(self.changes.is_empty(), self.bytes == 0);
    }

    fn wake(&mut self, change: &KeyChange) {
        // Every prefix of the key that is still in the map is a prefix of `rest`.
        let mut rest = change.key.as_bytes();
        loop {
            let mut up_to_rest = self
                .sleepers
                .range::<[u8], _>((Bound::Unbounded, Bound::Included(rest)));
            let Some((nearest, _)) = up_to_rest.next_back() else {
                return;
            };
            rest = &rest[..rest.iter().zip(nearest).take_while(|(a, b)| a == b).count()];
            if let Some(sleepers) = self.sleepers.remove(rest) {
                sleepers.send_replace(Some(change.index.saturating_sub(1)));
            }
        }
    }
}

/// The history lacks changes that a watcher needs. It has those after this index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HistoryFloor(pub(crate) u64);

/// A watcher's position.
pub(crate) struct WatchCursor {
    history: Arc<WatchHistory>,
    filter: KeyFilter,
    after: u64,
    asleep: Option<watch::Receiver<Option<u64>>>,
}

impl WatchCursor {
    pub(crate) fn new(history: Arc<WatchHistory>, filter: KeyFilter, after: u64) -> Self {
        Self {
            history,
            filter,
            after,
            asleep: None,
        }
    }

    /// The next changes. If `give_up` resolves before there are any, a batch without changes.
    pub(crate) async fn next(
        &mut self,
        give_up: impl Future<Output = ()>,
    ) -> Result<ChangeBatch, HistoryFloor> {
        let (mut give_up, mut has_given_up) = (std::pin::pin!(give_up), false);
        loop {
            let batch = self.read()?;
            match &mut self.asleep {
                _ if !batch.changes.is_empty() => return Ok(batch),
                None => yield_now().await,
                Some(_) if has_given_up => return Ok(batch),
                Some(asleep) => tokio::select! {
                    biased;
                    _ = asleep.changed() => {}
                    () = &mut give_up => has_given_up = true,
                },
            }
        }
    }

    /// Reads on, and falls asleep at the end of the history.
    fn read(&mut self) -> Result<ChangeBatch, HistoryFloor> {
        let mut recent = self.history.recent.lock();
        if let Some(asleep) = self.asleep.take() {
            self.after = self.after.max(asleep.borrow().unwrap_or(recent.last));
        }
        if self.after < recent.floor {
            return Err(HistoryFloor(recent.floor));
        }
        let first = recent.changes.partition_point(|it| it.index <= self.after);
        let (mut changes, mut bytes, began_after) = (Vec::new(), 0, self.after);
        for (scanned, change) in recent.changes.range(first..).enumerate() {
            if change.index > self.after && (bytes >= BATCH_BYTES || scanned >= SCANNED_CHANGES) {
                return Ok(ChangeBatch {
                    index: self.after,
                    changes,
                });
            }
            debug_assert!(change.index > began_after, "no change is delivered twice");
            self.after = change.index;
            if self.filter.matches(&change.key) {
                if recent.uncertain.binary_search(&change.index).is_ok() {
                    self.after = began_after;
                    return Err(HistoryFloor(
                        recent.uncertain.last().copied().unwrap_or_default(),
                    ));
                }
                bytes += bytes_of(change);
                changes.push(Arc::downgrade(change));
            }
        }
        self.after = self.after.max(recent.last);
        let sleepers = recent.sleepers.entry(self.filter.prefix().to_vec());
        self.asleep = Some(sleepers.or_default().subscribe());
        Ok(ChangeBatch {
            index: self.after,
            changes,
        })
    }
}

impl Drop for WatchCursor {
    fn drop(&mut self) {
        self.asleep = None;
        let (mut recent, prefix) = (self.history.recent.lock(), self.filter.prefix());
        if recent
            .sleepers
            .get(prefix)
            .is_some_and(watch::Sender::is_closed)
        {
            recent.sleepers.remove(prefix);
        }
    }
}

#[cfg(test)]
mod tests;
