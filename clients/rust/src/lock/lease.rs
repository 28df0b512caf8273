//! Renews a lock, and notices its loss.
//!
//! The key lives for at least its TTL from when a confirmed write of it was *sent*. Whoever looks at the
//! state first compares that time with the clock, so a loss is reported even if every request hangs.

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::{Builder, sleep};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::claim::{Claim, LOST_AT, RENEW_AT};
use super::clock::Moment;
use crate::internal::retry::PAUSE;
use crate::watch::ONE_POLL;
use crate::{Error, ErrorKind, Watch};

/// A renewal that takes this part of the TTL is also sent to the next node, and the first response
/// counts. So neither a hung node nor a slow cluster costs the lock.
const HEDGE_AT: f64 = 0.1;
/// A waiter reads the clock this often, because its wait does not count a suspend.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

/// Why a lock is no longer held.
#[derive(Clone, Debug)]
pub enum Loss {
    /// Its holder has given it up.
    Released,
    /// Its key has another value, or none.
    Removed,
    /// No renewal was confirmed in time. The error is that of the last one that failed.
    Late(Option<Error>),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Released => f.write_str("it was released"),
            Self::Removed => f.write_str("its key was removed or overwritten"),
            Self::Late(None) => f.write_str("no renewal was confirmed in time"),
            Self::Late(Some(error)) => write!(f, "it cannot be renewed: {}", error.cause),
        }
    }
}

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) claim: Claim,
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug)]
struct State {
    /// When the last confirmed write was sent.
    renewed_at: Moment,
    /// Why the write after it has failed.
    failure: Option<Error>,
    /// Never changes once it is set.
    loss: Option<Loss>,
}

impl Lease {
    pub(super) fn new(claim: Claim, renewed_at: Moment) -> Arc<Self> {
        let state = Mutex::new(State {
            renewed_at,
            failure: None,
            loss: None,
        });
        Arc::new(Self {
            claim,
            state,
            ended: Condvar::new(),
        })
    }

    /// `index` is that of a write of the key by this holder.
    pub(super) fn start(self: &Arc<Self>, index: u64) -> Result<(), Error> {
        self.in_background("renew", Self::keep_renewing)?;
        self.in_background("watch", move |lease| lease.keep_watching(index))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.loss.is_none() && self.until(LOST_AT, state.renewed_at).is_zero() {
            state.loss = Some(Loss::Late(state.failure.take()));
        }
        state
    }

    /// The time that is left until `part` of the TTL has passed.
    pub(super) fn until(&self, part: f64, since: Moment) -> Duration {
        self.claim.part_of_ttl(part).saturating_sub(since.elapsed())
    }

    pub(super) fn loss(&self) -> Option<Loss> {
        self.state().loss.clone()
    }

    pub(super) fn renewed_at(&self) -> Moment {
        self.state().renewed_at
    }

    pub(super) fn end(&self, loss: Loss) {
        self.state().loss.get_or_insert(loss);
        self.ended.notify_all();
    }

    pub(super) fn wait_lost(&self, timeout: Duration) -> bool {
        let began = Moment::now();
        loop {
            let mut state = self.state();
            let left = timeout.saturating_sub(began.elapsed());
            if state.loss.is_some() || left.is_zero() {
                return state.loss.is_some();
            }
            let until_late = self.until(LOST_AT, state.renewed_at);
            self.ended
                .wait_for(&mut state, left.min(until_late).min(CLOCK_CHECK));
        }
    }

    fn in_background(
        self: &Arc<Self>,
        name: &str,
        work: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> Result<(), Error> {
        let (lease, thread) = (
            Arc::clone(self),
            Builder::new().name(format!("aspen-{name}")),
        );
        let started = thread.spawn(move || work(&lease));
        started.map(drop).map_err(|_| Error::no_thread(name))
    }

    fn keep_renewing(self: &Arc<Self>) {
        for endpoint in self.claim.client.connection.by_preference().iter().cycle() {
            loop {
                if self.wait_lost(self.until(RENEW_AT, self.renewed_at())) {
                    return;
                }
                if !self.renew_on(endpoint.clone()) {
                    break;
                }
            }
        }
    }

    /// Returns whether the renewal is confirmed before [`HEDGE_AT`]. It goes on after that.
    fn renew_on(self: &Arc<Self>, endpoint: String) -> bool {
        let (confirm, confirmed) = channel();
        let started = self.in_background("renewal", move |lease| {
            match lease.claim.renew(Some(&endpoint)) {
                Ok(write) => {
                    let mut state = lease.state();
                    (state.renewed_at, state.failure) = (state.renewed_at.max(write.sent), None);
                    _ = confirm.send(());
                }
                Err(error) if error.kind == ErrorKind::Conflict => lease.end(Loss::Removed),
                Err(error) => lease.state().failure = Some(error),
            }
        });
        if let Err(error) = started {
            self.state().failure = Some(error);
        }
        let result = confirmed.recv_timeout(self.claim.part_of_ttl(HEDGE_AT));
        if result == Err(RecvTimeoutError::Disconnected) {
            sleep(PAUSE);
        }
        result.is_ok()
    }

    /// Ends the lease as soon as the key is removed or overwritten. Without a watch, the reads are polls.
    fn keep_watching(&self, index: u64) {
        let Claim {
            client,
            key,
            holder,
            ..
        } = &self.claim;
        let note = |value: Option<String>| {
            if value.as_ref() != Some(holder) {
                self.end(Loss::Removed);
            }
        };
        let follow = |mut watch: Watch| {
            while self.loss().is_none()
                && let Ok(event) = watch.poll(ONE_POLL)
            {
                let changes = event.into_iter().flat_map(|event| event.changes);
                changes.for_each(|change| note(change.value));
            }
        };
        follow(Watch::new(client, "key", key).after(index));
        while !self.wait_lost(PAUSE) {
            let watch = client.watch_key(key);
            if let Ok(value) = client.get(key) {
                note(value);
                watch.into_iter().for_each(follow);
            }
        }
    }
}
