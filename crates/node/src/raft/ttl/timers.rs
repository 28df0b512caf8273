//! When the keys with a TTL are due, by the [`ExpiryClock`].
//!
//! Followers keep timers too. So a new leader continues with its own timers, and repeated elections cannot
//! keep a key alive for ever. The timers are spread over several queues, which take turns, so that a key
//! that clients use as a lock does not wait behind a mass of other expiring keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::clock::{ExpiryClock, MAX_SILENCE};
use crate::raft::watch::changes::KeyChange;
use aspen_base::model::expiry::{Expiries, Expiry};
use aspen_migration::raft_log::{Log, LogError};

/// Key of the [`ExpiryClock`] in the log's metadata table: JSON.
const CLOCK: &str = "expiry_clock";
/// Added to each TTL, because a client may count the TTL from the arrival of its response.
const GRACE_MS: u64 = 100;
/// After an outage, clients have this many seconds to renew a key, or the key's TTL if that is shorter.
const RENEWAL_SECONDS: u32 = 5;
/// A write of more keys than this is a bulk write.
const FEW_KEYS: usize = 16;

/// The timers of all keys with a TTL, and their clock.
#[derive(Default)]
pub(crate) struct ExpiryTimers {
    clock: Mutex<ExpiryClock>,
    /// To hold both locks, take this one before `clock`.
    timers: Mutex<Timers>,
    has_timers: Notify,
}

/// Selects a timer's queue. Keys share a queue if they have about the same TTL, and if either all or none
/// of them come from bulk writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TtlClass {
    is_bulk: bool,
    ttl: u32,
}

impl TtlClass {
    fn of(ttl: u32, keys_in_write: usize) -> Self {
        Self {
            is_bulk: keys_in_write > FEW_KEYS,
            ttl: if ttl <= RENEWAL_SECONDS {
                ttl
            } else {
                ttl.next_power_of_two()
            },
        }
    }

    /// When a key with this `deadline` is due, including the time to renew it after an outage. An outage
    /// that began after the deadline adds no more time; otherwise repeated restarts could keep the key for
    /// ever.
    fn due_at(self, deadline: u64, last_outage: u64) -> u64 {
        let to_renew = 1000 * u64::from(self.ttl.min(RENEWAL_SECONDS));
        deadline.max(last_outage.min(deadline + MAX_SILENCE) + to_renew)
    }
}

/// Maps a deadline and a key to the index of the write that set the TTL.
type TimerQueue = BTreeMap<(u64, Arc<str>), u64>;

/// The running timers. The maps are B-trees, because resizing a large hash table would stall the applying
/// of entries.
#[derive(Default)]
struct Timers {
    /// The queue and the deadline of each key.
    by_key: BTreeMap<Arc<str>, (TtlClass, u64)>,
    queues: BTreeMap<TtlClass, TimerQueue>,
    /// How many timers were started since the last [`ExpiryTimers::take_started`].
    started: usize,
}

impl Timers {
    fn stop(&mut self, key: &str) {
        if let Some((key, (class, deadline))) = self.by_key.remove_entry(key) {
            self.queues
                .entry(class)
                .or_default()
                .remove(&(deadline, key));
        }
    }

    fn start(&mut self, key: &str, (index, ttl): Expiry, stamp: u64, keys_in_write: usize) {
        let (key, class) = (Arc::from(key), TtlClass::of(ttl, keys_in_write));
        let deadline = stamp + 1000 * u64::from(ttl) + GRACE_MS;
        self.by_key.insert(Arc::clone(&key), (class, deadline));
        self.queues
            .entry(class)
            .or_default()
            .insert((deadline, key), index);
    }

    fn index_of(&self, key: &str) -> Option<&u64> {
        let (key, (class, deadline)) = self.by_key.get_key_value(key)?;
        self.queues.get(class)?.get(&(*deadline, Arc::clone(key)))
    }
}

impl ExpiryTimers {
    /// Continues the clock that was saved last. It waits for the disk.
    pub(crate) fn load(log: &Log) -> Result<Self, LogError> {
        let saved = log
            .meta(CLOCK)?
            .and_then(|it| serde_json::from_slice::<ExpiryClock>(&it).ok());
        Ok(Self {
            clock: saved.unwrap_or_default().into(),
            ..Self::default()
        })
    }

    /// Saves the clock if any timer runs. Does not wait for the disk.
    pub(crate) fn save(&self, log: &Log) {
        if self.count() > 0
            && let Ok(record) = self.clock.lock().encode()
        {
            log.save_meta(CLOCK, &record, Box::new(drop));
        }
    }

    /// Notes that the cluster works.
    pub(crate) fn confirm(&self) {
        self.clock.lock().confirm();
    }

    /// Replaces all timers.
    pub(crate) fn restart(&self, expiries: Expiries) {
        let (mut timers, mut keys_by_write) = (Timers::default(), BTreeMap::<u64, usize>::new());
        for (index, _) in expiries.values() {
            *keys_by_write.entry(*index).or_default() += 1;
        }
        for (key, expiry) in expiries {
            let stamp = self.clock.lock().stamp(expiry.0);
            timers.start(&key, expiry, stamp, keys_by_write[&expiry.0]);
        }
        std::mem::swap(&mut timers, &mut self.timers.lock());
        self.has_timers.notify_one();
    }

    pub(crate) fn record(&self, changes: &[KeyChange]) {
        let (mut timers, mut clock) = (self.timers.lock(), self.clock.lock());
        for write in changes.chunk_by(|a, b| a.index == b.index) {
            for KeyChange {
                index, key, ttl, ..
            } in write
            {
                timers.stop(key);
                if let Some(ttl) = ttl {
                    timers.start(key, (*index, *ttl), clock.stamp(*index), write.len());
                    timers.started += 1;
                }
            }
        }
        if !timers.by_key.is_empty() {
            self.has_timers.notify_one();
        }
    }

    /// Drops the timers of `keys` after their `Expire` entry was applied. Applying normally drops them. A
    /// timer is left only if an operator has removed the key's row from the database, and that timer would
    /// otherwise stay due for ever.
    pub(crate) fn forget(&self, keys: &[(String, u64)]) {
        let mut timers = self.timers.lock();
        for (key, written) in keys {
            if timers.index_of(key) == Some(written) {
                timers.stop(key);
            }
        }
    }

    pub(crate) fn is_running(&self, key: &str) -> bool {
        self.timers.lock().by_key.contains_key(key)
    }

    pub(crate) fn count(&self) -> usize {
        self.timers.lock().by_key.len()
    }

    /// The number of timers that writes have started since the last call.
    pub(crate) fn take_started(&self) -> usize {
        std::mem::take(&mut self.timers.lock().started)
    }

    pub(crate) async fn until_any(&self) {
        while self.count() == 0 {
            self.has_timers.notified().await;
        }
    }

    /// Up to `limit` keys that are due, each with the index of its write.
    pub(crate) fn due(&self, limit: usize) -> Vec<(String, u64)> {
        let (timers, clock) = (self.timers.lock(), self.clock.lock());
        let (now, outage) = (clock.now(), clock.last_outage());
        let mut queues = Vec::from_iter(timers.queues.iter().map(|(class, queue)| {
            queue
                .iter()
                .take_while(move |((deadline, _), _)| class.due_at(*deadline, outage) <= now)
        }));
        let mut due = Vec::new();
        while due.len() < limit && !queues.is_empty() {
            queues.retain_mut(|queue| {
                let next = queue.next();
                due.extend(next.map(|((_, key), index)| (key.to_string(), *index)));
                next.is_some()
            });
        }
        due.truncate(limit);
        due
    }
}

#[cfg(test)]
mod tests;
