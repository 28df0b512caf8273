//! The latest changes of keys, in memory, for watchers.
//!
//! A watcher has no queue of its own, only a position in the shared history. So a slow watcher costs no
//! memory: the changes that it has not read are evicted, and it gets an error. A watcher that has read
//! everything sleeps until a key with its prefix changes. Writes to other keys neither wake it nor make it
//! fall behind.
//!
//! After a restart, the history reaches back only as far as the Raft log. After a snapshot from the leader,
//! it begins at that snapshot.

mod backfill;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::yield_now;

use super::changes::KeyChange;
use super::effect_log::EffectLog;
use super::lock_queues::LockQueues;
use aspen_base::os::panics::assert_invariant;

/// The size of the history: enough for two entries of the largest size.
const HISTORY_BYTES: usize = 17 << 20;
/// The memory that a change takes in addition to its key and value.
pub(crate) const CHANGE_OVERHEAD_BYTES: usize = 112;
/// A batch ends after the entry with which it reaches this size.
const BATCH_BYTES: usize = 256 << 10;
/// Once a watcher has scanned this many changes, it finishes the current entry and releases the lock.
const SCANNED_CHANGES: usize = 4096;

/// The keys that a watcher wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyFilter {
    /// All keys that begin with this prefix.
    Prefix(String),
    /// Exactly this key.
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
    /// After this batch, the watcher has all changes of its keys up to the entry at this index.
    pub index: u64,
    /// The references are weak, so that a batch keeps no change in memory after the history has evicted it.
    pub changes: Vec<Weak<KeyChange>>,
}

/// The recent changes of all keys, shared by all watchers of this node.
#[derive(Default)]
pub(crate) struct WatchHistory {
    recent: Mutex<RecentChanges>,
    pub(crate) effects: Mutex<EffectLog>,
    pub(crate) lock_queues: LockQueues,
    /// Held during a backfill, so that other watchers wait for its result.
    backfilling: Arc<tokio::sync::Mutex<()>>,
}

/// All changes of the entries after the index `floor`, up to and including the index `last`.
#[derive(Default)]
struct RecentChanges {
    floor: u64,
    last: u64,
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// The index after which the history began, as long as a backfill may still add older changes. `None`
    /// once a backfill has begun or a change was evicted.
    unfilled_start: Option<u64>,
    /// The indexes of backfilled entries whose effect is unknown, ascending. Their changes are listed in
    /// `changes`, but may not have happened.
    uncertain: Vec<u64>,
    /// The sleeping watchers, by prefix. Each sender is used once: it wakes its watchers, and gives them an
    /// index up to which none of their keys has changed.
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
        self.lock_queues.clear();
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
        self.lock_queues.record(&changes);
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

/// The error when the history lacks changes that a watcher needs. The history is complete after this index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HistoryFloor(pub(crate) u64);

/// A watcher's position.
pub(crate) struct WatchCursor {
    history: Arc<WatchHistory>,
    filter: KeyFilter,
    /// The watcher has all changes of its keys up to the entry at this index.
    after: u64,
    /// Set once the watcher has read the whole history: see `RecentChanges::sleepers`.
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

    /// Reads the next batch. At the end of the history, registers the watcher as a sleeper.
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
