//! The keys with a prefix as they were at one moment, and a copy that follows them.
//!
//! Each page of a listing shows the keys at its own index. Applying all changes from the oldest
//! page's index to the newest page's brings every page to the same moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::internal::connection::Outage;
use crate::internal::retry::PAUSE;
use crate::watch::ONE_POLL;
use crate::{Change, Client, Error, ErrorKind, Watch};

/// The keys with a prefix at one moment, so never with half a batch. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    index: u64,
    values: Arc<BTreeMap<String, String>>,
}

/// A local copy of the keys with a prefix. It advances only while you poll it or iterate over it.
///
/// As an iterator, a mirror first yields the present keys, then blocks until they change, and
/// never ends. Several writes may arrive as one snapshot. The mirror reads all keys again if the nodes no
/// longer have the changes that it needs, as after a restore. It also does after a lost connection or a node's
/// restart, because the node may have come back with older data. After an error, you can go on using it.
///
/// An outage is reported as [`ErrorKind::Unavailable`] as soon as every endpoint has failed and an election's
/// time (3 s) has passed, and again after each time limit of the client.
#[derive(Debug)]
#[must_use]
pub struct Mirror {
    /// Never stale: if the mirror read the keys again from a node that is behind, it would go back in time.
    client: Client,
    prefix: String,
    watch: Watch,
    current: Snapshot,
    /// Whether `poll` has yet to return `current`.
    is_new: bool,
    /// The client's count of interruptions when the keys were read.
    interruptions: u64,
}

impl Client {
    /// Reads all keys with a prefix as they were at one moment during the call. The time limit applies
    /// to each page.
    pub fn snapshot(&self, prefix: &str) -> Result<Snapshot, Error> {
        Ok(self.mirror(prefix)?.current)
    }

    /// Takes a [`snapshot`](Self::snapshot), and follows the changes from there.
    pub fn mirror(&self, prefix: &str) -> Result<Mirror, Error> {
        let sender = self.timed().sender;
        // Without a quorum, pages of different moments may not be brought together. But then the node's
        // data stands still, and the next listing has only one moment.
        let may_pass = |kind| {
            kind == ErrorKind::HistoryGone || self.is_stale && kind == ErrorKind::Unavailable
        };
        loop {
            match Mirror::read(self, prefix) {
                Err(error) if may_pass(error.kind) && sender.limit() > Some(PAUSE) => sleep(PAUSE),
                mirror => return mirror,
            }
        }
    }
}

impl Snapshot {
    /// The snapshot includes all writes up to this index, and no later one.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The value of a key. The key includes the prefix.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// All values, by their keys.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }
}

impl Mirror {
    fn read(client: &Client, prefix: &str) -> Result<Self, Error> {
        let (mut values, mut after) = (BTreeMap::new(), None::<String>);
        let (mut oldest, mut newest) = (u64::MAX, 0);
        let mut interruptions = None;
        let mut run = None;
        loop {
            let page = client.page(prefix, after.as_deref(), run.as_deref())?;
            run = page.run.filter(|_| client.is_stale);
            interruptions.get_or_insert_with(|| client.timed().interruptions());
            let index = page.index.ok_or_else(|| {
                let reason = "a listing has no Aspen-Index header; does a proxy remove it?";
                Error::local(ErrorKind::Configuration, reason)
            })?;
            (oldest, newest) = (oldest.min(index), newest.max(index));
            values.extend(
                page.body
                    .pairs
                    .into_iter()
                    .map(|pair| (pair.key, pair.value)),
            );
            after = page.body.next;
            if after.is_none() {
                break;
            }
        }
        let mut mirror = Self {
            client: client.linearizable(),
            prefix: prefix.to_owned(),
            watch: Watch::new(client, "prefix", prefix).after(oldest),
            current: Snapshot {
                index: oldest,
                values: Arc::new(values),
            },
            is_new: true,
            interruptions: interruptions.unwrap_or_default(),
        };
        let outage = if client.is_stale {
            Outage::Report
        } else {
            Outage::Outlast
        };
        mirror.catch_up(newest, outage)?;
        Ok(mirror)
    }

    fn catch_up(&mut self, index: u64, outage: Outage) -> Result<(), Error> {
        let sender = self.client.timed().sender;
        while self.current.index < index {
            let before = self.current.index;
            self.watch.fill(Duration::ZERO, outage)?;
            self.apply_pending();
            // After a failover, the node may be behind the one that served the last page.
            if self.current.index <= before {
                if sender.is_past_deadline() {
                    let reason = format!("the node has not reached index {index} in time");
                    return Err(Error::local(ErrorKind::Unavailable, reason));
                }
                sleep(PAUSE);
            }
        }
        Ok(())
    }

    fn advance(&mut self, wait: Duration) -> Result<(), Error> {
        match self.watch.fill(wait, Outage::Report) {
            Err(error) if error.kind != ErrorKind::HistoryGone => return Err(error),
            Ok(()) if self.interruptions == self.client.timed().interruptions() => {
                self.apply_pending();
            }
            _ => {
                // These changes may belong to other data than the mirror's.
                self.watch.pending.clear();
                let mut again = self.client.mirror(&self.prefix)?;
                again.is_new = again.current.values != self.current.values;
                *self = again;
            }
        }
        Ok(())
    }

    /// A renewal is no change.
    fn apply_pending(&mut self) {
        let changes = self.watch.pending.drain(..).flat_map(|event| event.changes);
        for Change { key, value } in changes {
            if self.current.values.get(&key) == value.as_ref() {
                continue;
            }
            let values = Arc::make_mut(&mut self.current.values);
            match value {
                Some(value) => values.insert(key, value),
                None => values.remove(&key),
            };
            self.is_new = true;
        }
        self.current.index = self.watch.index();
    }

    /// The keys as of the last poll. No node is asked.
    #[must_use]
    pub fn current(&self) -> &Snapshot {
        &self.current
    }

    /// The next snapshot, or `None` if no key changes within `wait`. It waits as [`Watch::poll`] does.
    pub fn poll(&mut self, wait: Duration) -> Result<Option<Snapshot>, Error> {
        let began = Instant::now();
        while !self.is_new {
            self.advance(wait.min(ONE_POLL))?;
            if began.elapsed() >= wait {
                break;
            }
        }
        Ok(std::mem::take(&mut self.is_new).then(|| self.current.clone()))
    }
}

impl Iterator for Mirror {
    type Item = Result<Snapshot, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.poll(Duration::MAX).transpose()
    }
}
