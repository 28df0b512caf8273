//! Treats a full disk as a slow one: an operation that lacks space is retried until it succeeds.
//!
//! After one failed write, redb refuses every operation until it is closed and repaired, and a full
//! disk has no space for the repair. So the Raft log retries in the storage backend that redb
//! writes to. redb never sees the error. Writing threads wait, and reads continue. But if `set_len`
//! fails, for example because of a quota, redb also blocks reads.
//!
//! Applying entries also retries: an error would end the node, and nothing is lost by waiting.
//!
//! Only a lack of space is retried. In particular, a failed fsync is not: afterwards the content of
//! the disk is unknown, and a second fsync may succeed without having written the data.

use std::error::Error;
use std::thread::ThreadId;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::os::system_resources::Exhausted;

/// Pause between two attempts on a full disk. It is short, so that an operator who frees space
/// notices no delay.
const PAUSE: Duration = Duration::from_millis(200);

/// State shared by the threads that wait for space and the threads that ask why they wait.
#[derive(Debug, Default)]
pub struct EnospcRetry {
    state: Mutex<RetryState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct RetryState {
    /// The threads that may wait for space; the others get the error. `None` if every thread may.
    threads: Option<Vec<ThreadId>>,
    /// Waiting has ended: no thread waits any more.
    ended: bool,
    /// How many calls of `retry` have paused and not yet returned.
    waiting_calls: usize,
    /// Why the latest attempt failed. `None` if no call is waiting.
    reason: Option<String>,
}

impl EnospcRetry {
    /// Makes the retry state of the Raft log, in which only threads that have called
    /// [`register_thread`](Self::register_thread) wait.
    pub fn for_log() -> Self {
        let retry = Self::default();
        retry.state.lock().threads = Some(Vec::new());
        retry
    }

    /// From now on, the calling thread waits for space when the disk is full.
    pub fn register_thread(&self) {
        let mut state = self.state.lock();
        let threads = state.threads.get_or_insert_default();
        threads.push(std::thread::current().id());
    }

    /// Ends all waiting: a write that lacks space then fails.
    pub fn end(&self) {
        self.state.lock().ended = true;
        self.changed.notify_all();
    }

    /// Why a thread is waiting, if one is.
    pub fn reason(&self) -> Option<String> {
        self.state.lock().reason.clone()
    }

    /// Repeats `work` while it fails for lack of space. `exhausted` returns the kind of space that ran out,
    /// or `None` for any other error. There is no retry after [`end`](Self::end), or in a thread that is
    /// not allowed to wait.
    pub fn retry<T, E: Error + 'static>(
        &self,
        mut work: impl FnMut() -> Result<T, E>,
        exhausted: impl Fn(&E) -> Option<Exhausted>,
    ) -> Result<T, E> {
        let mut waited = false;
        let result = loop {
            match work() {
                Err(error) => match exhausted(&error) {
                    Some(reason) if self.pause(reason, &error, waited) => waited = true,
                    _ => break Err(error),
                },
                done => break done,
            }
        };
        if waited {
            let mut state = self.state.lock();
            state.waiting_calls -= 1;
            // Another call may need more space than this call did, and still be waiting.
            if state.waiting_calls == 0 {
                state.reason = None;
            }
        }
        result
    }

    /// Records the reason, and waits for up to `PAUSE`. Returns false at
    /// once if this thread must not wait for space.
    fn pause(&self, cause: Exhausted, error: &(dyn Error + 'static), has_waited: bool) -> bool {
        let mut state = self.state.lock();
        let waits = |threads: &Vec<ThreadId>| threads.contains(&std::thread::current().id());
        if state.ended || !state.threads.as_ref().is_none_or(waits) {
            return false;
        }
        let reason = format!("{cause}: {error}; {}", cause.remedy());
        state.waiting_calls += usize::from(!has_waited);
        state.reason = Some(reason);
        self.changed.wait_for(&mut state, PAUSE);
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io;

    use super::*;

    /// Regression test: the node reported no problem, and stayed leader, while it could apply
    /// nothing.
    #[test]
    fn the_reason_is_reported_while_any_caller_waits() {
        let space = EnospcRetry::default();
        let full = || Err::<(), _>(io::Error::from(io::ErrorKind::StorageFull));
        let (mut tries, mut waits) = (0, Vec::new());
        let work = || {
            tries += 1;
            waits.push(space.reason().is_some());
            if tries == 2 {
                // Meanwhile another caller waits, and needs less space.
                let mut others = vec![Ok(()), full()];
                space.retry(|| others.pop().unwrap(), Exhausted::of)?;
                assert!(space.reason().is_some());
            }
            if tries < 4 { full() } else { Ok(()) }
        };
        space.retry(work, Exhausted::of).unwrap();
        assert_eq!(waits, [false, true, true, true]);
        assert_eq!(space.reason(), None);
    }
}
