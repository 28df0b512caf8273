//! Locks. A lock is a key with a TTL, whose value names its holder.
//!
//! `turn` waits for the key, `claim` takes it, and `lease` keeps it and notices its loss.

mod claim;
mod clock;
mod lease;
mod turn;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use self::claim::Claim;
pub use self::claim::LOST_AT;
use self::lease::Lease;
pub use self::lease::Loss;
use crate::internal::connection::Connection;
use crate::{Batch, Client, Error, ErrorKind, client};

/// The time limit of a release that nobody wants to wait for: enough to pass over one hung node.
const QUICK_RELEASE: Duration = Duration::from_secs(4);

/// A lock that this process has acquired. Threads in the background renew it and watch its key.
///
/// The lock counts as lost when no renewal is confirmed for three quarters of its TTL. That leaves a
/// quarter to stop working before anyone else can acquire it. It is also lost, without such a margin, if
/// someone deletes or overwrites the key. A lost lock stays lost. On Linux, the time for which the
/// machine is suspended counts.
///
/// Dropping the lock releases it, and blocks for at most 4 s.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    lease: Arc<Lease>,
    fencing_token: u64,
    is_released: AtomicBool,
}

impl Client {
    /// Acquires the lock on `key`, and waits for as long as someone else holds it. The waiters on
    /// one node are served roughly in the order of their arrival. A lock is not reentrant.
    ///
    /// If its holder dies, the lock expires after `ttl`, which is rounded up to whole seconds. 15 s is a
    /// good start. With less than 10 s, the failure of one node can cost the lock.
    pub fn lock(&self, key: &str, ttl: Duration) -> Result<Lock, Error> {
        loop {
            if let Some(lock) = self.try_lock_for(key, ttl, Duration::MAX)? {
                return Ok(lock);
            }
        }
    }

    /// Like [`lock`](Self::lock), but returns `None` if someone else holds the lock.
    pub fn try_lock(&self, key: &str, ttl: Duration) -> Result<Option<Lock>, Error> {
        self.try_lock_for(key, ttl, Duration::ZERO)
    }

    /// Like [`lock`](Self::lock), but returns `None` if someone else still holds the lock after `wait`.
    /// It waits as [`Watch::poll`](crate::Watch::poll) does.
    pub fn try_lock_for(
        &self,
        key: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        self.try_lock_with_notice(key, ttl, wait, || {})
    }

    /// Calls `on_held` once, if the lock is not acquired within about a second.
    #[doc(hidden)]
    pub fn try_lock_with_notice(
        &self,
        key: &str,
        ttl: Duration,
        wait: Duration,
        on_held: impl FnOnce(),
    ) -> Result<Option<Lock>, Error> {
        let claim = Claim::new(self, key, ttl);
        let Some(confirmed) = claim.acquire(wait, on_held)? else {
            return Ok(None);
        };
        let lock = Lock {
            lease: Lease::new(claim, confirmed.sent),
            fencing_token: confirmed.index,
            is_released: AtomicBool::new(false),
        };
        lock.lease.start(confirmed.index)?;
        Ok(Some(lock))
    }
}

impl Lock {
    /// A number that is larger for each holder. A process that is paused can act after it has lost the
    /// lock. To prevent that, send this number to the resource that the lock protects, and make the
    /// resource refuse any number below the highest that it has seen.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// Whether the lock is neither lost nor released. This never waits for a node.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.loss().is_none()
    }

    /// Returns `true` as soon as the lock is lost or released, or `false` if it is still held after
    /// `timeout`. [`Duration::MAX`] waits without a limit.
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        self.lease.wait_lost(timeout)
    }

    /// Like [`Client::commit`], but the cluster applies the batch only if this is still the lock's
    /// holder. Otherwise the error is [`ErrorKind::LockLost`].
    pub fn commit(&self, batch: &Batch) -> Result<u64, Error> {
        if let Some(loss) = self.loss() {
            return Err(Error::local(ErrorKind::LockLost, loss.to_string()));
        }
        // The caller must be free to stop its work when the lock is lost.
        let left = self.lease.until(LOST_AT, self.lease.renewed_at());
        self.write(&self.lease.claim.client.timed().within(left), batch.clone())
    }

    /// Stops the renewals, and deletes the key if this is still its holder. Otherwise the error is
    /// [`ErrorKind::LockLost`]. After any other error, the key expires. A second call does nothing.
    pub fn release(&self) -> Result<(), Error> {
        self.release_on(&self.lease.claim.client.timed())
    }

    #[doc(hidden)]
    pub fn release_quickly(&self) -> Result<(), Error> {
        self.release_on(&self.lease.claim.client.timed().within(QUICK_RELEASE))
    }

    /// Stops the renewals, and leaves the key to expire.
    #[doc(hidden)]
    pub fn abandon(&self) {
        self.lease.end(Loss::Released);
        self.is_released.store(true, Ordering::Relaxed);
    }

    #[doc(hidden)]
    pub fn loss(&self) -> Option<Loss> {
        self.lease.loss()
    }

    /// When the last confirmed write of the key was sent, as if the machine had not been suspended since.
    #[doc(hidden)]
    pub fn renewed_at(&self) -> Instant {
        let age = self.lease.renewed_at().elapsed();
        let now = Instant::now();
        now.checked_sub(age).unwrap_or(now)
    }

    fn release_on(&self, connection: &Connection) -> Result<(), Error> {
        self.lease.end(Loss::Released);
        if !self.is_released.swap(true, Ordering::Relaxed) {
            self.write(connection, Batch::new().delete(&self.lease.claim.key))?;
        }
        Ok(())
    }

    fn write(&self, connection: &Connection, mut batch: Batch) -> Result<u64, Error> {
        let Claim { key, holder, .. } = &self.lease.claim;
        // A node names the first condition that fails.
        batch
            .conditions
            .insert(0, (key.clone(), Some(holder.clone())));
        match client::write(connection, &batch) {
            Err(error) if error.conflicting_key() == Some(key) => {
                self.lease.end(Loss::Removed);
                Err(error.with_kind(ErrorKind::LockLost))
            }
            written => Ok(written?.index),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // If this fails, the key expires.
        let _ = self.release_quickly();
    }
}
