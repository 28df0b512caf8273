//! Conditions that keep entries from being applied: a full disk, or a lock that another process
//! holds.
//!
//! The node waits until the condition ends. An error would stop the node, and waiting loses
//! nothing, since the entries are durable in the log. Writes that arrive meanwhile are refused
//! before they enter the log: at once if the disk is full, or when a lock has lasted for
//! [`LOCK_TIME`].
//!
//! [`ApplyCondition`] also holds whether the disk hangs; the module `disk_stall` observes that.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::config::settings::ELECTION_MS;
use crate::storage::enospc_retry::EnospcRetry;
use crate::storage::{StorageError, Work};
use crate::telemetry::{events, milliseconds};

/// How long writes wait for another process's lock, counted from when the node noticed the lock. A
/// statement that a person runs by hand usually ends sooner, and clients usually wait longer.
pub(super) const LOCK_TIME: Duration = Duration::from_secs(5);

/// A lock that another process holds.
#[derive(Clone, Debug)]
pub(super) struct Lock {
    since: Instant,
    /// Describes the lock and its holder.
    description: String,
}

impl fmt::Display for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.since.elapsed().as_secs();
        write!(f, "{} ({seconds} s so far)", self.description)
    }
}

/// Where a node reports the lock of another process that it waits for. Clones share the report, so
/// the caller of [`Node::start`](super::Node::start) can read it while the start waits.
#[derive(Clone, Debug, Default)]
pub struct LockReport(watch::Sender<Option<Lock>>);

impl LockReport {
    /// Describes the lock, its holder and its age, if the node waits for one.
    #[must_use]
    pub fn current(&self) -> Option<String> {
        self.0.borrow().as_ref().map(Lock::to_string)
    }
}

/// Counts the operations that a thread has received and completed, for `disk_stall`.
#[derive(Default)]
pub(super) struct WorkCounter {
    asked: AtomicU64,
    done: Arc<AtomicU64>,
}

/// Counts an operation as completed when it is dropped.
pub(super) struct WorkGuard(Arc<AtomicU64>);

impl WorkCounter {
    pub(super) fn begin(&self) -> WorkGuard {
        self.asked.fetch_add(1, Ordering::Relaxed);
        WorkGuard(Arc::clone(&self.done))
    }

    pub(super) fn work(&self) -> Work {
        let done = self.done.load(Ordering::Relaxed);
        let asked = self.asked.load(Ordering::Relaxed);
        Work { asked, done }
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// State that the state machine shares with the node directly, bypassing openraft.
pub(super) struct ApplyCondition {
    /// Retries an operation until the disk has space for it.
    space: EnospcRetry,
    lock: watch::Sender<Option<Lock>>,
    disk_progress: watch::Sender<DiskProgress>,
    /// Counts the batches of entries that are applied.
    pub(super) applying: WorkCounter,
    /// Counts the read transactions that `reads` runs.
    pub(super) reading: WorkCounter,
    /// Set once openraft runs.
    pub(super) started: AtomicBool,
    /// Set while this node contacts the other initial members. It starts no election meanwhile.
    pub(super) forming_cluster: AtomicBool,
    /// Set when the node is asked to stop: no write waits for a lock any longer.
    about_to_stop: AtomicBool,
    /// Set by [`stop`](Self::stop).
    pub(super) stopping: AtomicBool,
}

impl ApplyCondition {
    pub(super) fn new(lock: LockReport) -> Self {
        Self {
            space: EnospcRetry::for_apply(),
            lock: lock.0,
            disk_progress: watch::Sender::default(),
            applying: WorkCounter::default(),
            reading: WorkCounter::default(),
            started: AtomicBool::default(),
            forming_cluster: AtomicBool::default(),
            about_to_stop: AtomicBool::default(),
            stopping: AtomicBool::default(),
        }
    }

    /// Why entries cannot be applied at the moment, if the disk is full.
    pub(super) fn full(&self) -> Option<String> {
        self.space.reason()
    }

    /// What the monitor in `disk_stall` observed last.
    pub(super) fn disk_progress(&self) -> DiskProgress {
        self.disk_progress.borrow().clone()
    }

    /// Records what the monitor in `disk_stall` has observed.
    pub(super) fn update_disk_progress(&self, change: impl FnOnce(&mut DiskProgress)) {
        self.disk_progress.send_if_modified(|disk_progress| {
            let previous = disk_progress.clone();
            change(disk_progress);
            *disk_progress != previous
        });
    }

    /// Returns once work that needs the disk has stalled, whatever the reason.
    pub(super) async fn until_hung(&self) {
        let mut changes = self.disk_progress.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = changes.wait_for(|progress| progress.hangs).await;
    }

    /// The current stall, if it has lasted long enough that requests no longer wait for the disk.
    pub(super) fn long_stall(&self) -> Option<Stall> {
        let stall = self.disk_progress.borrow().stall.clone();
        stall.filter(Stall::is_long)
    }

    /// Returns once there is a long stall.
    pub(super) async fn long_stalled(&self) -> Stall {
        let mut changes = self.disk_progress.subscribe();
        loop {
            let stall = changes.borrow_and_update().stall.clone();
            if let Some(stall) = stall.filter(Stall::is_long) {
                return stall;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// The lock that keeps entries from being applied at the moment.
    pub(super) fn lock(&self) -> Option<Lock> {
        self.lock.borrow().clone()
    }

    /// The current lock, if writes should no longer wait for it.
    pub(super) fn long_lock(&self) -> Option<Lock> {
        self.lock()
            .filter(|lock| Instant::now() >= self.deadline(lock))
    }

    /// The time at which writes stop waiting for `lock`.
    fn deadline(&self, lock: &Lock) -> Instant {
        match self.is_about_to_stop() {
            true => lock.since,
            false => lock.since + LOCK_TIME,
        }
    }

    /// Ends the wait of writes for a lock now, since the node is about to stop.
    pub(super) fn prepare_to_stop(&self) {
        self.about_to_stop.store(true, Ordering::Relaxed);
        // Wake the waiting tasks, so that they check again.
        self.lock.send_modify(|_| {});
    }

    /// Whether the node is about to stop.
    pub(super) fn is_about_to_stop(&self) -> bool {
        self.about_to_stop.load(Ordering::Relaxed)
    }

    /// Waits until there is no lock. Fails with the lock once writes should no longer wait for it.
    pub(super) async fn unlocked(&self) -> Result<(), Lock> {
        if self.lock.borrow().is_none() {
            return Ok(());
        }
        let mut changes = self.lock.subscribe();
        loop {
            let Some(lock) = changes.borrow_and_update().clone() else {
                return Ok(());
            };
            let deadline = self.deadline(&lock);
            if Instant::now() >= deadline {
                return Err(lock);
            }
            // Whether the lock changed or the deadline passed, the loop checks the lock again.
            let _ = timeout_at(deadline, changes.changed()).await;
        }
    }

    /// Resolves with a lock once writes no longer wait for it.
    pub(super) async fn long_locked(&self) -> Lock {
        let mut changes = self.lock.subscribe();
        loop {
            // This cannot fail, because `self` holds the sender.
            let _ = changes.wait_for(Option::is_some).await;
            if let Err(lock) = self.unlocked().await {
                return lock;
            }
        }
    }

    /// Repeats `work` while it fails because of a full disk or a lock. After [`stop`](Self::stop),
    /// returns these errors too.
    pub(super) fn retry_while_blocked<T>(
        &self,
        mut work: impl FnMut() -> Result<T, StorageError>,
    ) -> io::Result<T> {
        let exhausted_resource = |error: &StorageError| error.is_full().then(|| error.exhausted());
        // Other threads may wait at the same time, for the same reason or another.
        let mut locked_since = None;
        let result = loop {
            match self.space.retry(&mut work, exhausted_resource) {
                Err(error) if self.stopping.load(Ordering::Relaxed) => break Err(error),
                Err(error) if error.locked().is_some() => {
                    // The retry needs no pause: `work` itself waits for the lock before it fails.
                    let since = *locked_since.get_or_insert_with(|| log_locked(&error));
                    let description = error.to_string();
                    self.lock.send_replace(Some(Lock { since, description }));
                }
                done => break done,
            }
        };
        if let Some(since) = locked_since {
            self.lock.send_replace(None);
            log_unlocked(since.elapsed(), result.is_ok());
        }
        result.map_err(io::Error::other)
    }

    /// Ends all retries, because the node stops.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.space.end();
    }
}

/// Logs that the wait for a lock begins, and returns the current time.
fn log_locked(error: &StorageError) -> Instant {
    tracing::warn!(
        target: "aspen::storage",
        MESSAGE_ID = events::DATABASE_BUSY,
        ASPEN_PATH = error.locked().map(|database| database.display().to_string()),
        "Nothing is applied for the moment: {error}"
    );
    Instant::now()
}

fn log_unlocked(after: Duration, succeeded: bool) {
    let milliseconds = milliseconds(after);
    match succeeded {
        true => tracing::info!(
            target: "aspen::storage",
            MESSAGE_ID = events::DATABASE_FREE,
            ASPEN_DURATION_MS = milliseconds,
            "The lock is gone after {milliseconds} ms, entries are applied again"
        ),
        false => tracing::info!(
            target: "aspen::storage",
            "The node no longer waits for the lock; the next start applies the remaining entries"
        ),
    }
}

/// Progress of all work that needs the disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DiskProgress {
    /// The Raft log or the state machine has pending work, and has completed none for half of the
    /// stall timeout.
    pub(super) delayed: bool,
    /// Like `delayed`, but for the Raft log alone.
    pub(super) log_delayed: bool,
    /// Like `delayed`, but for the whole stall timeout. A full disk or a lock also sets it.
    pub(super) hangs: bool,
    /// The stall that the text log and `/health` report. A wait that is caused by a full disk or a
    /// lock does not set it, because those have their own reports.
    pub(super) stall: Option<Stall>,
    /// Set if the disk is too slow for votes or reads. The write gate refuses no write for this.
    pub(super) slow: Option<SlowDisk>,
}

/// The operation for which the disk is too slow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SlowDisk {
    /// No leader is known, and a vote takes this long to become durable. A candidate does not wait
    /// that long, so elections fail.
    Votes(Duration),
    /// No read has ended for this long.
    Reads(Duration),
}

impl fmt::Display for SlowDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Votes(took) => write!(
                f,
                "the disk is too slow for an election: a vote takes {} ms to sync. Repair the \
                 disk, or set raft.election_timeout_ms = {} on all nodes and restart them",
                milliseconds(took),
                // A candidate waits for 30% of the timeout (`VOTE_TIME`). With the factor 5, it
                // waits 1.5 times as long as the sync takes.
                (5 * milliseconds(took))
                    .next_multiple_of(1000)
                    .min(*ELECTION_MS.end())
            ),
            Self::Reads(waited) => write!(
                f,
                "the disk does not answer: a read has waited for it for {:.1} s",
                waited.as_secs_f64()
            ),
        }
    }
}

/// A disk that keeps this node waiting.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Stall {
    /// The component that waits.
    pub(super) part: &'static str,
    /// The longest wait since the stall began.
    pub(super) waited: Duration,
    /// Whether the disk hangs at the moment. A stall ends only some time after the last hang.
    pub(super) hangs: bool,
}

impl Stall {
    /// Whether the disk has hung for so long that requests fail instead of waiting. The limit is
    /// the same as for a lock.
    pub(super) fn is_long(&self) -> bool {
        self.hangs && self.waited >= LOCK_TIME
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, seconds) = (self.part, self.waited.as_secs_f64());
        match self.hangs {
            true => write!(
                f,
                "the disk does not answer: {part} has waited for it for {seconds:.1} s"
            ),
            false => write!(
                f,
                "the disk is slow: {part} had to wait for it for {seconds:.1} s"
            ),
        }
    }
}
