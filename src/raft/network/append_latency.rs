//! How long each follower takes to acknowledge entries, as its leader sees it.
//!
//! A follower responds to heartbeats without its disk, but acknowledges entries only after a sync. So this
//! tells a leader about the disks of its followers, whatever their release.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// An append that takes this long is slow. It is less than the shortest wait for which a leader gives way.
const SLOW_APPEND: Duration = Duration::from_millis(400);

/// A slow append is remembered for so many times its duration, within the limits below. A leader with an
/// equally slow disk may wait that long, for the three syncs of a checkpoint.
const MEMORY_FACTOR: u32 = 4;
const SHORTEST_MEMORY: Duration = Duration::from_secs(5);
const LONGEST_MEMORY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct AppendLatency(Mutex<BTreeMap<u64, Follower>>);

#[derive(Default)]
struct Follower {
    /// Since when entries have waited without any response. A broken stream does not reset this.
    waiting_since: Option<Instant>,
    slow_until: Option<Instant>,
}

impl AppendLatency {
    /// Records that entries were `sent` to node `id`.
    pub(super) fn record_request(&self, id: u64, sent: Instant) {
        let mut followers = self.0.lock();
        let follower = followers.entry(id).or_default();
        follower.waiting_since.get_or_insert(sent);
    }

    /// Records the response of node `id` to the entries that were `sent` then.
    pub(super) fn record_response(&self, id: u64, sent: Instant, more_are_pending: bool) {
        let now = Instant::now();
        let mut followers = self.0.lock();
        let follower = followers.entry(id).or_default();
        follower.waiting_since = more_are_pending.then_some(now);
        let took = now - sent;
        if took >= SLOW_APPEND {
            let memory = (MEMORY_FACTOR * took).clamp(SHORTEST_MEMORY, LONGEST_MEMORY);
            follower.slow_until = follower.slow_until.max(Some(now + memory));
        }
    }

    /// For how long node `id` has acknowledged none of the entries that were sent to it.
    pub(crate) fn current_wait(&self, id: u64) -> Duration {
        let followers = self.0.lock();
        let since = followers.get(&id).and_then(|node| node.waiting_since);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether node `id` has recently been slow to acknowledge entries.
    pub(crate) fn was_slow(&self, id: u64) -> bool {
        let followers = self.0.lock();
        let until = followers.get(&id).and_then(|node| node.slow_until);
        until.is_some_and(|until| Instant::now() < until)
    }
}
