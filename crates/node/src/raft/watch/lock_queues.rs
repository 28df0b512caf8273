//! The clients that wait for a lock, and whose turn it is to try for it. Usually all of them wait on the
//! leader: see `router::lock_turn`.
//!
//! If all waiters tried at each release, the log would grow with the square of their number. So a node
//! gives one *turn* for each release, to the client that has waited longest. A turn is only advice: the
//! client's conditional write decides who holds the lock. So no fault here can let in a second holder.
//!
//! A waiter is in the queue only while its request is open, and each request says how long the client has
//! waited. So a client that dies or gives up leaves nothing behind, and one that goes to another node
//! keeps its rank.
//!
//! A waiter still races with clients that ask for no turn, and with the queues of other nodes. The fastest
//! would win every time. But a loser's write is in the log, where every node sees it. After such a
//! *refusal*, the nodes *yield* at the next release: a waiter that has not lost a race gets its turn late.
//! A client that asks for no turn does not say whether it has lost. So some of those releases are a
//! *draw*, in which the write of each such client is delayed by a random part of that time.
//!
//! A client that asks for no turn, and needs longer to react than the nodes yield, can be passed over for as
//! long as others want the lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::changes::KeyChange;
use aspen_base::model::entry::{Outcome, Request};

/// If the key is still vacant this long after a turn, the next waiter gets one.
const TURN: Duration = Duration::from_secs(1);
/// How long a node yields: enough for a loser to hear of the release, and to send its write.
const YIELD: Duration = Duration::from_millis(100);
/// A node yields to so many holders in a row, and no more. Clients that ask for no turn may be refused at
/// every release.
const MAX_YIELDS: u32 = 8;
/// One in so many releases after a refusal is a draw. More would slow down the clients without turns.
const DRAW_ONE_IN: u64 = 4;
/// About so many queues without waiters are kept, because a holder that asks again must yield too. To
/// forget one costs its losers a release.
const IDLE_QUEUES: usize = 1024;

/// What a client says about its wait for a lock.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Waiter {
    pub(crate) waited: Duration,
    /// Whether it has had a turn, and found the lock taken.
    pub(crate) was_refused: bool,
}

/// The order of a queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    must_yield: bool,
    since: Instant,
    number: u64,
}

/// What a queue tells its first waiter.
#[derive(Debug, PartialEq, Eq)]
enum Call {
    Turn,
    /// The queue has no timer of its own, so the waiter is to look again at this time.
    NotBefore(Instant),
}

struct Queue {
    waiters: BTreeMap<Rank, mpsc::UnboundedSender<Call>>,
    /// Whether the key exists after the entry at `index`.
    is_held: bool,
    index: u64,
    released_at: Instant,
    release_index: u64,
    refusal_index: u64,
    /// Whether someone was refused between the last two releases.
    was_contested: bool,
    /// The holders that this node has yielded to since its last turn.
    yields: u32,
    /// The latest turn since the last release.
    turn_at: Option<Instant>,
}

impl Queue {
    /// The key counts as held until a read or a change says otherwise.
    fn new() -> Self {
        Self {
            waiters: BTreeMap::new(),
            is_held: true,
            index: 0,
            released_at: Instant::now(),
            release_index: 0,
            refusal_index: 0,
            was_contested: false,
            yields: 0,
            turn_at: None,
        }
    }

    /// Reads and changes may arrive in any order.
    fn observe(&mut self, index: u64, is_held: bool) {
        if index < self.index {
            return;
        }
        if self.is_held && !is_held {
            self.was_contested = self.refusal_index > self.release_index;
            (self.released_at, self.release_index, self.turn_at) = (Instant::now(), index, None);
        } else if !self.is_held && is_held && self.turn_at.is_none() && !self.waiters.is_empty() {
            self.yields += 1;
        }
        (self.index, self.is_held) = (index, is_held);
        self.call_first();
    }

    fn call_first(&mut self) {
        while !self.is_held
            && let Some(first) = self.waiters.first_entry()
        {
            let must_yield =
                self.was_contested && self.yields < MAX_YIELDS && first.key().must_yield;
            let yield_ends = must_yield.then(|| self.released_at + YIELD);
            let turn_ends = self.turn_at.map(|at| at + TURN);
            let now = Instant::now();
            // A send cannot fail: a waiter leaves the queue before it drops its receiver.
            if let Some(due) = yield_ends.max(turn_ends).filter(|due| *due > now) {
                _ = first.get().send(Call::NotBefore(due));
                return;
            }
            _ = first.remove().send(Call::Turn);
            (self.turn_at, self.yields) = (Some(now), 0);
        }
    }

    /// When the attempt to write `holder` may begin, if this release is a draw. All nodes agree on that.
    /// After a turn, the attempt is most likely that of its waiter, and is not delayed.
    fn draw(&self, holder: &str) -> Option<Instant> {
        let is_open = self.was_contested && !self.is_held && self.turn_at.is_none();
        let is_draw = xxh3_64(&self.release_index.to_le_bytes()).is_multiple_of(DRAW_ONE_IN);
        (is_open && is_draw).then(|| {
            let lot = xxh3_64_with_seed(holder.as_bytes(), self.release_index).to_le_bytes()[0];
            self.released_at + YIELD * u32::from(lot) / 256
        })
    }
}

/// The queues of all locks.
#[derive(Clone, Default)]
pub(crate) struct LockQueues(Arc<Mutex<Queues>>);

#[derive(Default)]
struct Queues {
    by_key: BTreeMap<String, Queue>,
    last_number: u64,
    /// How many queues the last sweep has left.
    kept: usize,
}

impl Queues {
    fn get_or_add(&mut self, key: &str) -> &mut Queue {
        if self.by_key.len() > 2 * self.kept + IDLE_QUEUES {
            self.by_key.retain(|_, queue| !queue.waiters.is_empty());
            self.kept = self.by_key.len();
        }
        self.by_key.entry(key.to_owned()).or_insert_with(Queue::new)
    }
}

impl LockQueues {
    /// The caller must then read the key, and [`observe`](Self::observe) it. In this order, no release is
    /// missed.
    pub(crate) fn join(&self, key: &str, waiter: Waiter) -> Place {
        let mut queues = self.0.lock();
        queues.last_number += 1;
        let now = Instant::now();
        let rank = Rank {
            must_yield: !waiter.was_refused,
            since: now.checked_sub(waiter.waited).unwrap_or(now),
            number: queues.last_number,
        };
        let (sender, calls) = mpsc::unbounded_channel();
        let queue = queues.get_or_add(key);
        queue.waiters.insert(rank, sender);
        queue.call_first();
        Place {
            queues: self.clone(),
            key: key.to_owned(),
            rank,
            calls,
        }
    }

    pub(crate) fn observe(&self, key: &str, index: u64, is_held: bool) {
        self.update(key, |queue| queue.observe(index, is_held));
    }

    /// Each release gives a turn, even if a later one of the `changes` takes the key again. Otherwise the
    /// waiters on a slow node would never be refused, and nobody would yield to them.
    pub(super) fn record(&self, changes: &[KeyChange]) {
        let mut queues = self.0.lock();
        for change in changes {
            if let Some(queue) = queues.by_key.get_mut(&change.key) {
                queue.observe(change.index, change.value.is_some());
            }
        }
    }

    /// Any failed condition on an existing key counts as a refusal. A wrong guess costs one [`YIELD`].
    pub(crate) fn note_refusal(&self, index: u64, outcome: &Outcome) {
        if let Outcome::Unmet(condition) = outcome
            && condition.current.is_some()
        {
            self.0.lock().get_or_add(&condition.key).refusal_index = index;
        }
    }

    /// When `request` may begin, if it is an attempt to take a lock during a draw.
    pub(crate) fn draw(&self, request: &Request) -> Option<Instant> {
        let transaction = request.transaction()?;
        match (&transaction.expect[..], &transaction.set[..]) {
            ([(key, None)], [(_, holder, Some(_))]) => self.0.lock().by_key.get(key)?.draw(holder),
            _ => None,
        }
    }

    /// Sends all waiters away, because the changes of their keys are unknown. They will ask again.
    pub(super) fn clear(&self) {
        self.0.lock().by_key.clear();
    }

    fn update(&self, key: &str, change: impl FnOnce(&mut Queue)) {
        if let Some(queue) = self.0.lock().by_key.get_mut(key) {
            change(queue);
        }
    }
}

/// A place in a queue. Dropping it leaves the queue.
pub(crate) struct Place {
    queues: LockQueues,
    key: String,
    rank: Rank,
    calls: mpsc::UnboundedReceiver<Call>,
}

impl Place {
    /// Waits for the turn. `false` if the waiter is sent away.
    pub(crate) async fn turn(mut self) -> bool {
        let mut due = None;
        loop {
            tokio::select! {
                biased;
                call = self.calls.recv() => match call {
                    Some(Call::NotBefore(at)) => due = Some(at),
                    Some(Call::Turn) => return true,
                    None => return false,
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    due = None;
                    self.queues.update(&self.key, Queue::call_first);
                }
            }
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.queues.update(&self.key, |queue| {
            queue.waiters.remove(&self.rank);
            // A turn that its client will not hear of goes to the next waiter.
            if std::iter::from_fn(|| self.calls.try_recv().ok()).any(|call| call == Call::Turn) {
                queue.turn_at = None;
            }
            queue.call_first();
        });
    }
}

#[cfg(test)]
mod tests;
