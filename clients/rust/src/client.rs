//! The client, and its calls for keys. Listings, watches and locks add theirs in their own files.

use std::fmt;
use std::thread::sleep;
use std::time::Duration;

use serde::Deserialize;

use crate::internal::connection::Connection;
use crate::internal::request::{HttpRequest, STALE, encoded};
use crate::internal::retry::PAUSE;
use crate::list::Pair;
use crate::{Batch, ClientBuilder, Entry, Error, ErrorKind};

/// The longest pause after an update's first conflict: about the time of a write. It then doubles.
const FIRST_BACKOFF: Duration = Duration::from_millis(4);

/// A client of one cluster. Threads can share it, and its clones use the same connections.
///
/// Reads are linearizable, unless you ask for [stale](Self::stale) ones. A write is applied at most once,
/// however often the client has to send it.
#[derive(Clone)]
pub struct Client {
    pub(crate) connection: Connection,
    /// `None` for `aspenctl`, whose connection has its own limits.
    pub(crate) timeout: Option<Duration>,
    pub(crate) is_stale: bool,
}

#[derive(Deserialize)]
pub(crate) struct Written {
    pub(crate) index: u64,
    #[serde(default)]
    deleted: u64,
}

impl Client {
    /// A client of these [endpoints](ClientBuilder::endpoints), with default settings.
    pub fn new(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).build()
    }

    /// A client with [the settings in the environment](ClientBuilder::from_env).
    pub fn from_env() -> Result<Self, Error> {
        ClientBuilder::from_env().build()
    }

    /// The default settings. They do not depend on the environment.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn from_connection(connection: Connection) -> Self {
        Self {
            connection,
            timeout: None,
            is_stale: false,
        }
    }

    /// A clone whose [`get`](Self::get), [`list`](Self::list), [`count`](Self::count) and
    /// [`snapshot`](Self::snapshot) need no quorum. They read one node's data, however old it is, so a
    /// later call can return older data. A [`mirror`](Self::mirror) begins with such data, and catches up
    /// when the cluster is back.
    ///
    /// Writes, [`update`](Self::update), locks and watches still need a quorum.
    #[must_use]
    pub fn stale(&self) -> Self {
        Self {
            is_stale: true,
            ..self.clone()
        }
    }

    pub(crate) fn linearizable(&self) -> Self {
        Self {
            is_stale: false,
            ..self.clone()
        }
    }

    /// The value of a key, or `None` if the key does not exist.
    pub fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let target = self.with_consistency(key_path(key)?);
        Ok(read(&self.timed(), &target)?.map(|entry| entry.value))
    }

    /// Sets a key, and removes its TTL if it has one. Returns the index of the write.
    pub fn put(&self, key: &str, value: &str) -> Result<u64, Error> {
        self.commit(&Batch::new().put(key, value))
    }

    /// Sets a key that expires after `ttl`, which is rounded up to whole seconds. Returns the index
    /// of the write.
    pub fn put_with_ttl(&self, key: &str, value: &str, ttl: Duration) -> Result<u64, Error> {
        self.commit(&Batch::new().put_with_ttl(key, value, ttl))
    }

    /// Deletes a key. Returns whether the key existed.
    pub fn delete(&self, key: &str) -> Result<bool, Error> {
        Ok(write(&self.timed(), &Batch::new().delete(key))?.deleted > 0)
    }

    /// Applies a batch atomically, and returns the index of the write. Fails with
    /// [`ErrorKind::Conflict`] if a condition does not hold.
    pub fn commit(&self, batch: &Batch) -> Result<u64, Error> {
        Ok(write(&self.timed(), batch)?.index)
    }

    /// Reads a key, and writes what `change` makes of its value. Returns the new value. If the key has
    /// a TTL, the TTL starts again.
    ///
    /// If someone else changes the key in between, `change` is called again. When the time limit leaves
    /// no room for another round, the error is [`ErrorKind::Conflict`].
    pub fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&str>) -> String,
    ) -> Result<String, Error> {
        let (connection, mut backoff) = (self.timed(), FIRST_BACKOFF);
        let has_time = |backoff: Duration| connection.sender.limit() > Some(2 * backoff);
        loop {
            let old = read(&connection, &key_path(key)?)?;
            let new = change(old.as_ref().map(|entry| entry.value.as_str()));
            let mut batch = match old.as_ref().and_then(|entry| entry.ttl) {
                Some(ttl) => Batch::new().put_with_ttl(key, &new, ttl),
                None => Batch::new().put(key, &new),
            };
            batch
                .conditions
                .push((key.to_owned(), old.map(|entry| entry.value)));
            match write(&connection, &batch) {
                Err(error) if error.kind == ErrorKind::Conflict && has_time(backoff) => {}
                written => return written.map(|_| new),
            }
            sleep(backoff.mul_f64(rand::random()));
            backoff = PAUSE.min(2 * backoff);
        }
    }

    /// Completes the target of a read.
    pub(crate) fn with_consistency(&self, target: String) -> String {
        if !self.is_stale {
            return target;
        }
        let separator = if target.contains('?') { '&' } else { '?' };
        format!("{target}{separator}{STALE}")
    }

    /// The connection for a call whose time limit starts now.
    pub(crate) fn timed(&self) -> Connection {
        self.timed_with_extra(Duration::ZERO)
    }

    pub(crate) fn timed_with_extra(&self, extra: Duration) -> Connection {
        match self.timeout {
            Some(timeout) => self.connection.within(timeout + extra),
            None => self.connection.clone(),
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.connection.endpoints())
            .finish_non_exhaustive()
    }
}

pub(crate) fn key_path(key: &str) -> Result<String, Error> {
    if key.is_empty() {
        return Err(Error::local(ErrorKind::InvalidInput, "the key is empty"));
    }
    Ok(format!("/api/kv/{}", encoded(key)))
}

fn read(connection: &Connection, target: &str) -> Result<Option<Entry>, Error> {
    match connection.get::<Pair>(target) {
        Err(error) if error.code() == Some("key_not_found") => Ok(None),
        response => Ok(Some(response?.body.into_entry())),
    }
}

pub(crate) fn write(connection: &Connection, batch: &Batch) -> Result<Written, Error> {
    connection.write(HttpRequest::post("/api/kv", Some(&batch.to_body()?)))
}
