//! When the keys with a ttl are due, by this node's monotonic clock.
//!
//! A timer starts when this node applies the write, or loads it at a start or from a snapshot. Both
//! come after the commit, so no timer is early. Followers keep timers too: a new leader goes on
//! with its own, and elections cannot keep a key alive for ever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::changes::KeyChange;
use crate::format::expiry::{Expiries, Expiry};

/// Added to each ttl, for a client that counts from the arrival of its answer.
const GRACE: Duration = Duration::from_millis(100);
/// The keys that one entry removes. Other writes wait behind it.
pub(crate) const MAX_KEYS: usize = 1000;

#[derive(Default)]
pub(crate) struct ExpiryTimers {
    timers: Mutex<Timers>,
    has_timers: Notify,
}

/// Trees, because growing a hash table would stall applying.
#[derive(Default)]
struct Timers {
    by_key: BTreeMap<Arc<str>, Instant>,
    /// The value is the index of the write.
    by_deadline: BTreeMap<(Instant, Arc<str>), u64>,
}

impl Timers {
    fn set(&mut self, key: &str, expiry: Option<Expiry>, now: Instant) {
        if let Some((key, deadline)) = self.by_key.remove_entry(key) {
            self.by_deadline.remove(&(deadline, key));
        }
        if let Some((index, ttl)) = expiry {
            let (key, deadline) = (
                Arc::from(key),
                now + Duration::from_secs(ttl.into()) + GRACE,
            );
            self.by_key.insert(Arc::clone(&key), deadline);
            self.by_deadline.insert((deadline, key), index);
        }
    }
}

impl ExpiryTimers {
    /// Replaces all timers. `now` must be later than the commit of these keys.
    pub(crate) fn restart(&self, expiries: Expiries, now: Instant) {
        let mut timers = Timers::default();
        for (key, expiry) in expiries {
            timers.set(&key, Some(expiry), now);
        }
        std::mem::swap(&mut timers, &mut self.timers.lock());
        self.has_timers.notify_one();
    }

    pub(super) fn record(&self, changes: &[KeyChange]) {
        let (mut timers, now) = (self.timers.lock(), Instant::now());
        for change in changes {
            timers.set(&change.key, change.ttl.map(|ttl| (change.index, ttl)), now);
        }
        if !timers.by_key.is_empty() {
            self.has_timers.notify_one();
        }
    }

    /// Drops the timers of an expiry that was applied. Some are left only if an operator has removed
    /// rows from the database, and they would be due for ever.
    pub(crate) fn forget(&self, keys: &[(String, u64)]) {
        let mut timers = self.timers.lock();
        for (key, written) in keys {
            if let Some((shared, &deadline)) = timers.by_key.get_key_value(&**key)
                && timers.by_deadline.get(&(deadline, Arc::clone(shared))) == Some(written)
            {
                timers.set(key, None, deadline);
            }
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.timers.lock().by_key.len()
    }

    pub(crate) async fn until_any(&self) {
        while self.count() == 0 {
            self.has_timers.notified().await;
        }
    }

    /// The keys that have been due longest, each with the index of its write.
    pub(crate) fn due(&self) -> Vec<(String, u64)> {
        let (timers, now) = (self.timers.lock(), Instant::now());
        let due = timers
            .by_deadline
            .iter()
            .take_while(|((deadline, _), _)| *deadline <= now);
        due.take(MAX_KEYS)
            .map(|((_, key), index)| (key.to_string(), *index))
            .collect()
    }
}
