//! The health of the disk. One [`DiskHealth`] value holds all faults, one channel publishes it, and only
//! that channel logs when a fault begins or ends.
//!
//! Four modules update the value: `write_gate` records a lack of space, `snapshot::receive` a snapshot that
//! does not fit, `shared_state` the locks of other processes, and `liveness::disk_stall` the work that
//! makes no progress. All other code only reads it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::timing::LONG_HANG;
use aspen_base::telemetry::rate_limit::RateLimit;
use aspen_base::telemetry::{events, milliseconds};

/// The shortest time between two log messages about the reserve, because the free space may rise above and
/// fall below the reserve again and again.
const RESERVE_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// What is wrong with the disk. The default is a healthy one.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DiskHealth {
    /// Set while less than the reserve is free, to a message that describes the shortage.
    pub(crate) low: Option<String>,
    /// Set while an operation waits for space, to a message that names what ran out and the remedy.
    pub(crate) exhausted: Option<String>,
    /// The leader has recently offered a snapshot that does not fit on the disk.
    pub(crate) refused_snapshot: Option<RefusedSnapshot>,
    /// The lock that keeps entries from being applied.
    pub(crate) lock: Option<Lock>,
    /// A current or recent wait for the disk that neither a lack of space nor a lock explains.
    pub(crate) stall: Option<Stall>,
    /// Set if the disk is too slow for reads. No write is refused for this.
    pub(crate) slow: Option<SlowReads>,
    /// The Raft log or the state machine has pending work, and has completed none for the stall timeout,
    /// whatever the reason.
    pub(crate) hangs: bool,
}

impl DiskHealth {
    /// Why a snapshot, or writes that add data, are refused for lack of space, if they are.
    pub(crate) fn full(&self) -> Option<String> {
        let snapshot = self.refused_snapshot.as_ref().map(|it| it.reason.clone());
        self.exhausted
            .clone()
            .or(snapshot)
            .or_else(|| self.low.clone())
    }

    /// Describes the stall, or else a disk that is too slow for reads.
    pub(crate) fn unresponsive(&self) -> Option<String> {
        let slow = || self.slow.as_ref().map(SlowReads::to_string);
        self.stall.as_ref().map(Stall::to_string).or_else(slow)
    }

    /// The current stall, if its current wait is so long that requests no longer wait for the disk.
    pub(super) fn long_stall(&self) -> Option<&Stall> {
        self.stall.as_ref().filter(|stall| stall.hangs_long)
    }
}

/// Where a node reports the lock of another process that it waits for. Clones share the report, so
/// the caller of [`Node::start_with`](crate::raft::Node::start_with) can read it while the start waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockReport(watch::Sender<DiskHealth>);

impl LockReport {
    /// Describes the lock, its holder and its age, if the node waits for one.
    #[must_use]
    pub(crate) fn current(&self) -> Option<String> {
        self.0.borrow().lock.as_ref().map(Lock::to_string)
    }
}

/// Holds the [`DiskHealth`], and logs when a fault begins and ends.
pub(crate) struct HealthChannel {
    health: watch::Sender<DiskHealth>,
    dir: PathBuf,
    /// The rate limit of the log messages about the reserve, and whether the last of those messages said
    /// that space is low.
    reserve_messages: Mutex<(RateLimit, bool)>,
}

impl HealthChannel {
    /// A channel for the disk that holds `dir`. It publishes through `report`, so clones of `report` see
    /// every update.
    pub(crate) fn new(report: LockReport, dir: &Path) -> Self {
        report.0.send_replace(DiskHealth::default());
        Self {
            health: report.0,
            dir: dir.to_owned(),
            reserve_messages: Mutex::new((RateLimit::new(RESERVE_LOG_INTERVAL), false)),
        }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn now(&self) -> DiskHealth {
        self.health.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<DiskHealth> {
        self.health.subscribe()
    }

    /// Waits until `find` returns `Some` for the current health, and returns that value.
    pub(crate) async fn until<T>(&self, find: impl Fn(&DiskHealth) -> Option<T>) -> T {
        let mut changes = self.subscribe();
        loop {
            if let Some(found) = find(&changes.borrow_and_update()) {
                return found;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// Wakes the tasks that wait for a change, so that they check again.
    pub(crate) fn wake(&self) {
        self.health.send_modify(|_| {});
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut DiskHealth)) {
        self.health.send_if_modified(|health| {
            let before = health.clone();
            change(health);
            self.log_space(&before, health);
            self.log_waits(&before, health);
            *health != before
        });
    }

    fn log_space(&self, before: &DiskHealth, now: &DiskHealth) {
        let (limit, reported_low) = &mut *self.reserve_messages.lock();
        if *reported_low != now.low.is_some() && limit.allow().is_some() {
            *reported_low = now.low.is_some();
            match &now.low {
                Some(low) => tracing::error!(
                    target: "aspen::store",
                    MESSAGE_ID = events::DISK_FULL,
                    "No write is taken, except deletes: {low}"
                ),
                None => tracing::info!(
                    target: "aspen::store",
                    MESSAGE_ID = events::DISK_RECOVERED,
                    "There is space again in {}: writes are taken",
                    self.dir.display()
                ),
            }
        }
        match (&before.exhausted, &now.exhausted) {
            (None, Some(reason)) => tracing::error!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_FULL,
                "No write is confirmed: {reason}"
            ),
            (Some(_), None) => tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_RECOVERED,
                "There is space again: the writes that waited go on"
            ),
            _ => {}
        }
    }

    fn log_waits(&self, before: &DiskHealth, now: &DiskHealth) {
        let dir = self.dir.display();
        match (&before.lock, &now.lock) {
            (None, Some(lock)) => tracing::warn!(
                target: "aspen::store",
                MESSAGE_ID = events::DATABASE_BUSY,
                ASPEN_PATH = %lock.database.display(),
                "Nothing is applied for the moment: {}",
                lock.description
            ),
            (Some(lock), None) => tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::DATABASE_FREE,
                ASPEN_DURATION_MS = milliseconds(lock.since.elapsed()),
                "The lock is gone after {} ms, entries are applied again",
                milliseconds(lock.since.elapsed())
            ),
            _ => {}
        }
        match (&before.stall, &now.stall) {
            (None, Some(stall)) => tracing::warn!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_STALLED,
                ASPEN_DATA_DIR = %dir,
                "Writes to {dir} are delayed, and a much faster node leads if there is one: {stall}"
            ),
            // This is logged once for each stall, because `waited` is the longest wait and never shrinks.
            (Some(before), Some(stall)) if before.waited < LONG_HANG && stall.hangs_long => {
                tracing::warn!(
                    target: "aspen::store",
                    MESSAGE_ID = events::DISK_STALLED,
                    ASPEN_DATA_DIR = %dir,
                    "Writes to {dir} are blocked, and another node leads if one can: {stall}"
                );
            }
            (Some(stall), None) => tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_ANSWERS,
                ASPEN_DATA_DIR = %dir,
                "The disk answers again; {} had to wait for up to {:.1} s",
                stall.part,
                stall.waited.as_secs_f64()
            ),
            _ => {}
        }
        match (before.slow, now.slow) {
            (None, Some(slow)) => tracing::warn!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_STALLED,
                ASPEN_DATA_DIR = %dir,
                "In {dir}, {slow}"
            ),
            (Some(_), None) => tracing::info!(
                target: "aspen::store",
                MESSAGE_ID = events::DISK_ANSWERS,
                ASPEN_DATA_DIR = %dir,
                "The disk no longer delays reads"
            ),
            _ => {}
        }
    }
}

/// An offer of a snapshot that was refused for lack of space.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RefusedSnapshot {
    /// A message with the bytes that the snapshot needs and the bytes that are free.
    pub(crate) reason: String,
    pub(crate) at: Instant,
}

/// A lock that another process holds.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Lock {
    pub(crate) since: Instant,
    pub(crate) database: PathBuf,
    /// Describes the lock and its holder.
    pub(crate) description: String,
}

impl fmt::Display for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.since.elapsed().as_secs();
        write!(f, "{} ({seconds} s so far)", self.description)
    }
}

/// Reads are pending, and none has completed for this long.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SlowReads(pub(crate) Duration);

impl fmt::Display for SlowReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the disk does not answer: a read has waited for it for {:.1} s",
            self.0.as_secs_f64()
        )
    }
}

/// A disk that keeps this node waiting.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Stall {
    /// The component that waits.
    pub(crate) part: &'static str,
    /// The longest wait since the stall began.
    pub(crate) waited: Duration,
    /// Whether the current wait has reached [`LONG_HANG`]. A shorter one may be a slow sync.
    pub(crate) hangs_long: bool,
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (part, seconds) = (self.part, self.waited.as_secs_f64());
        let state = if self.hangs_long {
            "does not answer"
        } else {
            "is slow"
        };
        write!(
            f,
            "the disk {state}: {part} has waited for it for {seconds:.1} s"
        )
    }
}
