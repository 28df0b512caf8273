//! The bookkeeping of the catch-up: what the layers and the copy have each applied, and how fast clients
//! may write until the copy has caught up.

use std::hash::{Hash as _, Hasher as _};
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::Xxh3Default;

use crate::store::apply::MetadataChange;
use crate::store::disk_reserve::SpaceRequest;
use crate::store::{Applied, Effect};
use aspen_base::model::entry::Entry;

/// The copy's speed is unknown until it has done this much work: about 100 puts.
const MEASURED_WORK: u64 = 1 << 20;
/// Clients may get this far ahead of the allowed rate before they wait, so a light load never waits.
const BURST: Duration = Duration::from_millis(20);
/// The longest wait that one batch can cause: well below the time in which a write must be confirmed.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// A summary of what the layers or the copy have applied, for comparing the two. The summary does not
/// depend on how the entries were batched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AppliedCounts {
    pub(super) applied: Applied,
    /// A measure of the effort to apply the entries after the source's last entry: the most bytes of disk
    /// space that they can take.
    pub(super) work: u64,
    /// A chain of hashes over the indexes and outcomes of these entries.
    outcomes: u64,
}

impl AppliedCounts {
    pub(super) fn new(applied: Applied) -> Self {
        Self {
            applied,
            work: 0,
            outcomes: 0,
        }
    }

    /// Adds a batch, and returns its work.
    pub(super) fn add(&mut self, entries: &[Entry], outcomes: &[Effect]) -> u64 {
        let before = self.work;
        for (entry, outcome) in entries.iter().zip(outcomes) {
            let mut hash = Xxh3Default::new();
            (self.outcomes, entry.log_id.index, outcome).hash(&mut hash);
            self.outcomes = hash.finish();
            self.work += SpaceRequest::bytes_of(entry);
        }
        if let Some(change) = MetadataChange::of(entries, &self.applied) {
            change.update(&mut self.applied);
        }
        self.work - before
    }
}

/// Limits new writes to half the speed of the copy, so that the catch-up ends at any load.
#[derive(Default)]
pub(super) struct WriteThrottle {
    /// The allowed speed, as seconds for each unit of work; 0 until the copy's speed is known.
    seconds_per_work: f64,
    /// When the writes so far would be done at the allowed speed.
    due: Option<Instant>,
}

impl WriteThrottle {
    /// Sets the allowed speed, given that the copy took `time` to apply `work`.
    pub(super) fn measure(&mut self, work: u64, time: Duration) {
        if work >= MEASURED_WORK {
            self.seconds_per_work = 2.0 * time.as_secs_f64() / work as f64;
        }
    }

    /// Records that clients have written `work` more, which delays their next batch.
    pub(super) fn charge(&mut self, work: u64, now: Instant) {
        let cost = Duration::from_secs_f64(self.seconds_per_work * work as f64);
        self.due = Some(self.due.map_or(now, |due| due.max(now)) + cost.min(LONGEST_PAUSE));
    }

    pub(super) fn pause(&self, now: Instant) -> Duration {
        let due = self.due.unwrap_or(now);
        due.saturating_duration_since(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_half_the_speed_of_the_copy_and_a_slower_load_never_waits() {
        // The copy needs a second for each 1,000 of these batches.
        for (interval_ms, expected_ms) in [(0, 1980), (1, 1980), (3, 3000)] {
            let (mut write_throttle, began) = (WriteThrottle::default(), Instant::now());
            write_throttle.measure(1000 * MEASURED_WORK, Duration::from_secs(1));
            let mut now = began;
            for _ in 0..1000 {
                write_throttle.charge(MEASURED_WORK, now);
                now += write_throttle
                    .pause(now)
                    .max(Duration::from_millis(interval_ms));
            }
            assert_eq!((now - began).as_millis(), expected_ms);
        }
    }
}
