//! Follows changes by long polls, on whichever node answers.
//!
//! The position advances only with a complete response, and a node never splits a write over two
//! responses. So a failure causes neither a gap nor a duplicate.
//!
//! A node whose disk is put back uses its indexes again, for other writes. So each poll names the run of
//! the node that has reported its index, and a single node checks that its data continues from there.
//! Members cannot check that. So after an interruption, a watch also asks once more for the last write that
//! it has fetched, and for what has followed it.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::internal::connection::{Outage, Retries};
use crate::internal::request::{Answer, HttpRequest, WATCH_PATH, encoded};
use crate::internal::retry::PAUSE;
use crate::{Client, Error, ErrorKind};

/// How long a poll waits: less than the silence after which the client asks another node. The example
/// for nginx recognizes polls by this number.
pub const POLL_SECONDS: u64 = 1;
pub(crate) const ONE_POLL: Duration = Duration::from_secs(POLL_SECONDS);

/// All that one write has changed among the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The index of the write. A later write has a larger one.
    pub index: u64,
    /// At least one change.
    pub changes: Vec<Change>,
}

/// A key that was set, was deleted, or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The whole key, including the prefix.
    pub key: String,
    /// The new value, or `None` if the key is gone.
    pub value: Option<String>,
}

/// The writes to some keys, each once and in order.
///
/// As an iterator, a watch blocks until the next write, and never ends. After an error, it continues
/// where it was. It never skips a write, so [`ErrorKind::HistoryGone`] repeats.
#[derive(Debug)]
#[must_use]
pub struct Watch {
    client: Client,
    target: String,
    /// All writes up to this index are returned or `pending`.
    fetched: u64,
    /// The `Aspen-Run` of the last response.
    run: Option<String>,
    pub(crate) pending: VecDeque<Event>,
    has_failed: bool,
    /// After this index, the watch has fetched at most one write.
    recheck_after: u64,
    /// The [`digest`] of that write.
    last_write: Option<u64>,
    /// The client's count of interruptions at the last response.
    interruptions: u64,
    /// Set once the cluster's data was found to be replaced. Later writes can hide that.
    replaced: Option<Error>,
}

#[derive(Deserialize)]
pub(crate) struct Changes {
    index: u64,
    pub(crate) changes: Vec<ChangedKey>,
}

#[derive(Deserialize, Hash)]
pub(crate) struct ChangedKey {
    key: String,
    value: Option<String>,
    index: u64,
}

fn digest(changes: &[ChangedKey]) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    changes.hash(&mut hasher);
    (!changes.is_empty()).then(|| hasher.finish())
}

impl Client {
    /// Watches the keys with a prefix, from now on.
    pub fn watch(&self, prefix: &str) -> Result<Watch, Error> {
        Watch::new(self, "prefix", prefix).starting_now()
    }

    /// Watches a single key, from now on.
    pub fn watch_key(&self, key: &str) -> Result<Watch, Error> {
        Watch::new(self, "key", key).starting_now()
    }
}

impl Watch {
    /// `filter` is `prefix` or `key`.
    pub(crate) fn new(client: &Client, filter: &str, text: &str) -> Self {
        Self {
            client: client.clone(),
            target: format!("{WATCH_PATH}?{filter}={}", encoded(text)),
            fetched: 0,
            run: None,
            pending: VecDeque::new(),
            has_failed: false,
            recheck_after: 0,
            last_write: None,
            interruptions: client.timed().interruptions(),
            replaced: None,
        }
    }

    fn starting_now(self) -> Result<Self, Error> {
        let target = format!("{}&wait=0", self.target);
        let now = self.client.timed().get::<Changes>(&target)?;
        let mut watch = self.after(now.body.index);
        watch.run = now.run;
        Ok(watch)
    }

    /// Continues with the writes after `index`, such as that of a [`Snapshot`](crate::Snapshot).
    pub fn after(mut self, index: u64) -> Self {
        if index != self.fetched || self.has_failed {
            self.run = None;
        }
        self.fetched = index;
        (self.recheck_after, self.last_write, self.replaced) = (index, None, None);
        self.pending.clear();
        self
    }

    /// The index up to which the watch has returned all writes. Another watch can continue
    /// [`after`](Self::after) it.
    #[must_use]
    pub fn index(&self) -> u64 {
        let next = self.pending.front();
        next.map_or(self.fetched, |event| event.index.saturating_sub(1))
    }

    /// The next write, or `None` if there is none within `wait`, which is rounded up to whole seconds.
    /// While no node answers, the call can take longer by the client's time limit.
    pub fn poll(&mut self, wait: Duration) -> Result<Option<Event>, Error> {
        self.fill(wait, Outage::Outlast)?;
        Ok(self.pending.pop_front())
    }

    /// Polls until a write is pending, or `wait` is over.
    pub(crate) fn fill(&mut self, wait: Duration, outage: Outage) -> Result<(), Error> {
        let began = Instant::now();
        while self.pending.is_empty() {
            // A loop that only logs its errors must not flood the nodes.
            if self.has_failed {
                sleep(PAUSE);
            }
            // Once an outage is reported, slow nodes get the longer attempts of later rounds.
            let outage = if self.has_failed {
                Outage::Outlast
            } else {
                outage
            };
            let fetched = self.fetch(if wait.is_zero() { wait } else { ONE_POLL }, outage);
            self.has_failed = fetched.is_err();
            fetched?;
            if began.elapsed() >= wait {
                break;
            }
        }
        Ok(())
    }

    fn ask(&self, after: u64, wait: Duration, outage: Outage) -> Result<Answer<Changes>, Error> {
        let target = format!("{}&after={after}&wait={}", self.target, wait.as_secs());
        let retries = Retries {
            outage,
            ..Retries::default()
        };
        let connection = self.client.timed_with_extra(wait);
        let request = HttpRequest {
            run: self.run.as_deref(),
            ..HttpRequest::get(&target)
        };
        connection.ask(request, retries)
    }

    /// Whether a node has other writes up to `fetched` than this watch has got. A node that lacks the
    /// history, or is behind, proves nothing.
    fn is_contradicted(&self, outage: Outage) -> Result<bool, Error> {
        if self.recheck_after == self.fetched {
            return Ok(false);
        }
        let mut again = match self.ask(self.recheck_after, Duration::ZERO, outage) {
            Err(error) if error.kind == ErrorKind::HistoryGone => return Ok(false),
            again => again?.body,
        };
        again.changes.retain(|change| change.index <= self.fetched);
        Ok(again.index > self.recheck_after && digest(&again.changes) != self.last_write)
    }

    /// The next changes, or `None` if the cluster's data was replaced.
    fn ask_for_next(&mut self, wait: Duration, outage: Outage) -> Result<Option<Changes>, Error> {
        let next = self.ask(self.fetched, wait, outage)?;
        let interruptions = self.client.timed().interruptions();
        if interruptions != self.interruptions && self.is_contradicted(outage)? {
            return Ok(None);
        }
        self.interruptions = interruptions;
        self.run = next.run;
        Ok(Some(next.body))
    }

    fn fetch(&mut self, wait: Duration, outage: Outage) -> Result<(), Error> {
        if let Some(error) = &self.replaced {
            return Err(error.clone());
        }
        let next = match self.ask_for_next(wait, outage) {
            // The filter was accepted before, so the cluster has no such index.
            Err(error) if error.code() == Some("bad_request") => {
                Err(error.with_kind(ErrorKind::HistoryGone))
            }
            next => next?.ok_or_else(|| {
                let reason = "the node has gone back to older data; read the keys again";
                Error::local(ErrorKind::HistoryGone, reason)
            }),
        };
        let Changes { index, changes } =
            next.inspect_err(|error| self.replaced = Some(error.clone()))?;
        self.fetched = index;
        if let Some(last) = changes.chunk_by(|a, b| a.index == b.index).next_back() {
            (self.recheck_after, self.last_write) = (last[0].index.saturating_sub(1), digest(last));
        }
        for ChangedKey { key, value, index } in changes {
            let change = Change { key, value };
            match self.pending.back_mut() {
                Some(event) if event.index == index => event.changes.push(change),
                _ => self.pending.push_back(Event {
                    index,
                    changes: vec![change],
                }),
            }
        }
        Ok(())
    }
}

impl Iterator for Watch {
    type Item = Result<Event, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.poll(Duration::MAX).transpose()
    }
}
