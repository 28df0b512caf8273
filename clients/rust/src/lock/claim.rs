//! The writes of a lock's key.

use std::time::Duration;

use serde_json::json;

use super::clock::Moment;
use super::turn::Waiter;
use crate::batch::whole_seconds;
use crate::client::{Written, key_path};
use crate::internal::cause::{Cause, Doubt};
use crate::internal::request::{HttpRequest, Wait};
use crate::{Client, Error, ErrorKind};

/// The part of the TTL after which the lock is renewed.
pub(super) const RENEW_AT: f64 = 0.2;
/// The part of the TTL after which a lock without a renewal counts as lost.
pub const LOST_AT: f64 = 0.75;

#[derive(Debug)]
pub(super) struct Claim {
    pub(super) client: Client,
    pub(super) key: String,
    /// The key's value: the host, the process ID and a random number.
    pub(super) holder: String,
    ttl_seconds: u64,
}

/// A write of the key that the cluster has confirmed.
pub(super) struct Confirmed {
    pub(super) index: u64,
    /// When its first attempt was sent.
    pub(super) sent: Moment,
}

impl Claim {
    pub(super) fn new(client: &Client, key: &str, ttl: Duration) -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let host = host.as_deref().map_or("unknown", str::trim);
        let (process, random) = (std::process::id(), rand::random::<u64>());
        Self {
            client: client.linearizable(),
            key: key.to_owned(),
            holder: format!("{host} {process} {random:016x}"),
            // A node refuses far less than this, and no deadline overflows.
            ttl_seconds: whole_seconds(ttl).min(u32::MAX.into()),
        }
    }

    pub(super) fn part_of_ttl(&self, part: f64) -> Duration {
        Duration::from_secs(self.ttl_seconds).mul_f64(part)
    }

    /// Renews the key on one `endpoint`, or on whichever answers. A renewal that comes twice, or after
    /// the release, does no harm.
    pub(super) fn renew(&self, endpoint: Option<&str>) -> Result<Confirmed, Error> {
        self.write(Some(&self.holder), endpoint)
    }

    fn write(&self, expect: Option<&str>, endpoint: Option<&str>) -> Result<Confirmed, Error> {
        let sent = Moment::now();
        let connection = self.client.timed();
        let path = key_path(&self.key)?;
        let body = json!({ "value": self.holder, "expect": expect, "ttl": self.ttl_seconds });
        let body = body.to_string();
        let request = HttpRequest::post(&path, Some(&body));
        let Written { index, .. } = match endpoint {
            Some(endpoint) => connection.sender.ask(endpoint, request, Wait::Normal)?,
            None => connection.write(request)?,
        };
        Ok(Confirmed { index, sent })
    }

    /// `None` if another holds the lock.
    fn try_acquire(&self) -> Result<Option<Confirmed>, Error> {
        let is_older = |write: &Confirmed, part| write.sent.elapsed() >= self.part_of_ttl(part);
        let taken = match self.write(None, None) {
            // After a slow attempt, little may be left of the TTL.
            Ok(write) if is_older(&write, RENEW_AT) => self
                .renew(None)
                .map_err(|error| error.with_doubt(Doubt::ThisAttempt)),
            taken => taken,
        };
        match taken {
            Err(error) if error.kind == ErrorKind::Conflict => Ok(None),
            Ok(write) if is_older(&write, LOST_AT) => {
                Err(Error::new(Cause::TooSlow).with_doubt(Doubt::ThisAttempt))
            }
            taken => taken.map(Some),
        }
    }

    /// `None` if another still holds the lock after `wait`.
    pub(super) fn acquire(
        &self,
        wait: Duration,
        on_held: impl FnOnce(),
    ) -> Result<Option<Confirmed>, Error> {
        let mut waiter = Waiter::new(&self.client, &self.key, wait);
        let mut on_held = Some(on_held);
        loop {
            if waiter.may_try()? {
                match self.try_acquire()? {
                    None => waiter.was_refused = true,
                    taken => return Ok(taken),
                }
            }
            // The time that `on_held` takes must not skip the last look at the key.
            let is_over = waiter.left().is_zero();
            if let Some(on_held) = on_held.take() {
                on_held();
            }
            if is_over {
                return Ok(None);
            }
        }
    }
}
