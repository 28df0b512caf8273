//! What the process has done, counted and timed, for `/metrics`.
//!
//! These metrics are global to the process, like the text log. The code that does something also
//! counts it, and needs no handle for that. The cost is one or two atomic additions.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Writes to the Raft log: the time to write one batch of changes, including its sync.
pub static LOG_WRITES: DurationHistogram = DurationHistogram::new();
/// `fdatasync` of the Raft log, which takes most of the time of a write.
pub static LOG_SYNCS: DurationHistogram = DurationHistogram::new();
/// Checkpoints of SQLite's write-ahead log that found pages in it and reset it.
pub static CHECKPOINTS: DurationHistogram = DurationHistogram::new();
/// Snapshots made: what was applied became durable, so that the Raft log may be shortened.
pub static SNAPSHOTS_MADE: DurationHistogram = DurationHistogram::new();
/// Snapshots that another node got and installed.
pub static SNAPSHOTS_SENT: DurationHistogram = DurationHistogram::new();
/// Snapshots of the leader that replaced this node's state.
pub static SNAPSHOTS_INSTALLED: DurationHistogram = DurationHistogram::new();
/// Digests of all data, computed for a comparison with other members.
pub static COMPARISONS: DurationHistogram = DurationHistogram::new();
/// Backups that a client downloaded completely.
pub static BACKUPS: DurationHistogram = DurationHistogram::new();
/// Backups that were not made, or not downloaded completely.
pub static BACKUPS_FAILED: Count = Count::new();
/// When a backup of this node was last verified and kept, in seconds since 1970; 0 if never.
pub static LAST_BACKUP: Count = Count::new();
/// How often this node learnt of a new leader, itself included.
pub static LEADER_CHANGES: Count = Count::new();
/// Lines of the text log that an output refused, or that were dropped from its full queue.
pub static LOG_LINES_LOST: Count = Count::new();
/// Connections to the API that are open.
pub static CONNECTIONS: Count = Count::new();
/// The maximum number of connections to the API.
pub static CONNECTION_LIMIT: Count = Count::new();
/// Watches that wait or stream.
pub static WATCHERS: Count = Count::new();
/// Changes that were sent to watchers.
pub static CHANGES_SENT: Count = Count::new();
/// TLS handshakes with clients that failed or timed out.
pub static HANDSHAKES_FAILED: Count = Count::new();
/// When the certificate that clients see expires, in seconds since 1970; 0 without TLS.
pub static CERTIFICATE_EXPIRY: Count = Count::new();
/// When the certificate that other nodes see expires, in the same form.
pub static PEER_CERTIFICATE_EXPIRY: Count = Count::new();

/// Upper bounds of the buckets, in nanoseconds. They range from 0.1 ms, for a read from memory, to
/// 30 s, the timeout of a request.
const BOUNDS: [u64; 17] = [
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    5_000_000_000,
    10_000_000_000,
    30_000_000_000,
];

/// A counter or a gauge.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    /// Creates a count of zero.
    #[must_use]
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Adds one.
    pub fn inc(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    /// Sets the number.
    pub fn set(&self, number: u64) {
        self.0.store(number, Relaxed);
    }

    /// Adds one. Dropping the returned guard subtracts one.
    #[must_use]
    pub fn inc_guard(&'static self) -> CountGuard {
        self.inc();
        CountGuard(self)
    }

    /// The number now.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Subtracts one from its count when it is dropped; see [`Count::inc_guard`].
#[derive(Debug)]
pub struct CountGuard(&'static Count);

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct DurationHistogram {
    /// One count per bucket. A time belongs to the first bound that is greater than or equal to the
    /// time. The last bucket counts the times above all bounds.
    counts: [AtomicU64; BOUNDS.len() + 1],
    nanoseconds: AtomicU64,
}

/// A histogram as `/metrics` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// All times together, in seconds.
    pub sum: f64,
    /// The number of recorded times.
    pub count: u64,
    /// Each bucket's upper bound in seconds, with the number of times that were above the previous
    /// bound and at most this bound. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

impl DurationHistogram {
    /// Creates an empty histogram.
    #[must_use]
    pub(crate) const fn new() -> Self {
        Self {
            counts: [const { AtomicU64::new(0) }; BOUNDS.len() + 1],
            nanoseconds: AtomicU64::new(0),
        }
    }

    /// Records one event that took `time`.
    pub fn observe(&self, time: Duration) {
        // A time above 584 years saturates and does not wrap around.
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.iter().position(|bound| nanoseconds <= *bound);
        self.counts[bucket.unwrap_or(BOUNDS.len())].fetch_add(1, Relaxed);
        self.nanoseconds.fetch_add(nanoseconds, Relaxed);
    }

    /// Reads the whole histogram. A concurrent event may be in one number and not yet in another.
    #[must_use]
    #[allow(clippy::cast_precision_loss)] // f64 is precise enough for seconds
    pub fn histogram(&self) -> Histogram {
        let bounds = BOUNDS.iter().map(|bound| *bound as f64 / 1e9);
        let bounds = bounds.chain([f64::INFINITY]);
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        let buckets: Vec<_> = bounds.zip(counts).collect();
        Histogram {
            sum: self.nanoseconds.load(Relaxed) as f64 / 1e9,
            count: buckets.iter().map(|(_, count)| count).sum(),
            buckets,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_in_the_first_bucket_whose_bound_is_not_below_it() {
        let times = DurationHistogram::new();
        for microseconds in [0, 100, 101, 250, 31_000_000] {
            times.observe(Duration::from_micros(microseconds));
        }
        let histogram = times.histogram();
        assert_eq!(histogram.count, 5);
        assert!((histogram.sum - 31.000_451).abs() < 1e-9, "{histogram:?}");
        assert_eq!(
            histogram.buckets[..3],
            [(0.0001, 2), (0.000_25, 2), (0.0005, 0)]
        );
        assert_eq!(histogram.buckets.last(), Some(&(f64::INFINITY, 1)));
    }

    #[test]
    fn a_huge_duration_is_counted_without_a_panic() {
        let times = DurationHistogram::new();
        times.observe(Duration::MAX);
        assert_eq!(times.histogram().count, 1);
    }

    #[test]
    fn a_guard_is_counted_until_it_is_dropped() {
        static OPEN: Count = Count::new();
        let (first, second) = (OPEN.inc_guard(), OPEN.inc_guard());
        assert_eq!(OPEN.get(), 2);
        drop(first);
        assert_eq!(OPEN.get(), 1);
        drop(second);
        assert_eq!(OPEN.get(), 0);
    }
}
