//! The wait until a lock is worth an attempt, which costs an entry in the Raft log.
//!
//! A node keeps a queue of the lock's waiters, and tells one of them at each release. If a node is too old
//! or too full for that, the waiter watches the key, and races with the others.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::internal::request::{WATCH_PATH, encoded};
use crate::internal::retry::PAUSE;
use crate::watch::{Changes, ONE_POLL, POLL_SECONDS};
use crate::{Client, Error, Watch};

pub(super) struct Waiter<'a> {
    client: &'a Client,
    key: &'a str,
    began: Instant,
    wait: Duration,
    /// Whether an attempt has found the lock taken.
    pub(super) was_refused: bool,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(client: &'a Client, key: &'a str, wait: Duration) -> Self {
        Self {
            client,
            key,
            began: Instant::now(),
            wait,
            was_refused: false,
        }
    }

    pub(super) fn left(&self) -> Duration {
        self.wait.saturating_sub(self.began.elapsed())
    }

    /// Waits for some time, and returns whether to make an attempt.
    pub(super) fn may_try(&self) -> Result<bool, Error> {
        if self.wait.is_zero() {
            return Ok(true);
        }
        match self.unless_outage(self.ask_for_turn())? {
            Some(true) => Ok(true),
            // Before the caller gives up, because the node may be behind.
            Some(false) if self.left().is_zero() => self.may_be_vacant(),
            Some(false) => Ok(false),
            None if self.was_refused => self.watch_for_vacancy(),
            None => Ok(true),
        }
    }

    fn ask_for_turn(&self) -> Result<bool, Error> {
        let target = format!(
            "{WATCH_PATH}?key={}&wait={POLL_SECONDS}&waited={}&refused={}",
            encoded(self.key),
            self.began.elapsed().as_millis(),
            self.was_refused
        );
        let connection = self.client.timed_with_extra(ONE_POLL);
        Ok(!connection.get::<Changes>(&target)?.body.changes.is_empty())
    }

    fn may_be_vacant(&self) -> Result<bool, Error> {
        let holder = self.unless_outage(self.client.get(self.key))?;
        Ok(holder.flatten().is_none())
    }

    fn watch_for_vacancy(&self) -> Result<bool, Error> {
        // Before the read, so that no release is missed.
        let watch = self.unless_outage(self.client.watch_key(self.key))?;
        if watch.is_some() && self.may_be_vacant()? {
            return Ok(true);
        }
        if let Some(watch) = watch
            && let Some(is_removed) = self.unless_outage(self.wait_for_removal(watch))?
        {
            return Ok(is_removed);
        }
        // Without a watch, the reads are polls.
        sleep(PAUSE);
        self.may_be_vacant()
    }

    fn wait_for_removal(&self, mut watch: Watch) -> Result<bool, Error> {
        while !self.left().is_zero()
            && let Some(event) = watch.poll(self.left())?
        {
            if event.changes.iter().any(|change| change.value.is_none()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ignores an error, which the next attempt reports if it matters. But an application learns of an
    /// outage that has used up its time limit.
    fn unless_outage<T>(&self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(error) if error.is_retryable() && self.client.connection.serves_application() => {
                Err(error)
            }
            result => Ok(result.ok()),
        }
    }
}
