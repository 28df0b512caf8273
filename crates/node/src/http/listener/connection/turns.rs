//! Keeps connections with much to send from starving heartbeats, probes and small requests.
//!
//! The runtime runs ready tasks in order, and one write can make thousands of watchers ready. So a
//! watch, and any connection that has sent [`TURN_BYTES`] without a pause, goes on only in a *turn*.
//! A few connections have a turn at a time, and the others wait outside the runtime's queue.
//!
//! Invariants:
//! - A turn lasts for one poll of the connection, so a client that does not read holds none.
//! - A small request never waits for a turn.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;

use super::activity::{Activity, Stage, TURN_BYTES};

/// For each thread of the event loop. A watch takes one, because it usually has little to send.
const PERMITS: usize = 32;
/// What a connection takes if it has used up its last poll.
const BULK_PERMITS: u32 = 16;

/// The turns of all connections of a listener.
#[derive(Clone)]
pub(crate) struct Turns {
    permits: Arc<Semaphore>,
    /// Has one permit: see [`Self::take_first_turn`].
    first: Arc<Semaphore>,
}

impl Turns {
    pub(crate) fn new() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            permits: Arc::new(Semaphore::new(threads * PERMITS)),
            first: Arc::new(Semaphore::new(1)),
        }
    }

    /// Whether a watch may go on at once, so that a lone one sends its event without delay. No other may
    /// do so until the runtime has looked at its sockets and timers.
    fn take_first_turn(&self) -> bool {
        let Ok(turn) = Arc::clone(&self.first).try_acquire_owned() else {
            return false;
        };
        tokio::spawn(async move {
            yield_now().await;
            drop(turn);
        });
        true
    }

    /// Runs `connection` to its end.
    pub(super) async fn run(
        &self,
        mut connection: Pin<&mut impl Future<Output = ()>>,
        activity: &Mutex<Activity>,
    ) {
        let mut turn = None;
        loop {
            let polled = poll_fn(|cx| Poll::Ready(connection.as_mut().poll(cx))).await;
            drop(turn.take());
            if polled.is_ready() {
                return;
            }
            let (last, is_watching) = {
                let mut activity = activity.lock();
                let is_watching = activity.is_watch && activity.stage == Stage::Responding;
                (std::mem::take(&mut activity.poll), is_watching)
            };
            if !last.wants_turn {
                until_woken().await;
            }
            if last.wants_turn || is_watching {
                let permits = if last.sent < TURN_BYTES {
                    1
                } else {
                    BULK_PERMITS
                };
                if last.wants_turn || permits > 1 || !self.take_first_turn() {
                    // The semaphore is never closed.
                    turn = self.permits.acquire_many(permits).await.ok();
                    // Lets the runtime look at its sockets and timers.
                    yield_now().await;
                }
                activity.lock().poll.has_turn = true;
            }
        }
    }
}

/// Waits until this task is woken by whatever it has polled before.
fn until_woken() -> impl Future<Output = ()> {
    let mut state = Poll::Pending;
    poll_fn(move |_| std::mem::replace(&mut state, Poll::Ready(())))
}
