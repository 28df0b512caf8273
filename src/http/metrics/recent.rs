//! How many of the latest requests failed. An operator who opens the status page during an incident
//! has no earlier sample of the counters to compare with.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use crate::format::api::answers::RecentRequests;

/// Length of a step, in seconds.
const STEP: u64 = 10;
/// Number of steps that are kept: five minutes.
const STEPS: usize = 30;

/// The requests of the last minutes.
pub(super) struct RequestWindow {
    began: Instant,
    /// A ring buffer: a step's index is its number modulo [`STEPS`].
    steps: [TimeSlot; STEPS],
}

#[derive(Default)]
struct TimeSlot {
    number: AtomicU64,
    total: AtomicU64,
    failed: AtomicU64,
}

impl Default for RequestWindow {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            steps: Default::default(),
        }
    }
}

impl RequestWindow {
    /// Counts an answer.
    pub(super) fn count(&self, failed: bool) {
        self.count_at(self.now(), failed);
    }

    /// The totals of all steps in the window.
    pub(super) fn all(&self) -> RecentRequests {
        self.all_at(self.now())
    }

    /// The number of the present step.
    fn now(&self) -> u64 {
        self.began.elapsed().as_secs() / STEP
    }

    fn count_at(&self, now: u64, failed: bool) {
        let Some(step) = self.steps.get(place(now)) else {
            return;
        };
        // One of the first threads in a new step resets the slot. Counts that other threads add at
        // that moment may be lost, which costs less than a lock.
        if step.number.load(Relaxed) != now && step.number.swap(now, Relaxed) != now {
            step.total.store(0, Relaxed);
            step.failed.store(0, Relaxed);
        }
        step.total.fetch_add(1, Relaxed);
        if failed {
            step.failed.fetch_add(1, Relaxed);
        }
    }

    fn all_at(&self, now: u64) -> RecentRequests {
        let steps = self.steps.iter();
        let known = steps.filter(|step| step.number.load(Relaxed) + STEPS as u64 > now);
        let (total, failed) = known.fold((0, 0), |(total, failed), step| {
            let (more, more_failed) = (step.total.load(Relaxed), step.failed.load(Relaxed));
            (total + more, failed + more_failed)
        });
        RecentRequests {
            seconds: STEP * STEPS as u64,
            total,
            failed: failed.min(total),
        }
    }
}

fn place(step: u64) -> usize {
    usize::try_from(step % STEPS as u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_older_than_the_window_are_forgotten() {
        let recent = RequestWindow::default();
        let all = |now| {
            let all = recent.all_at(now);
            (all.total, all.failed)
        };
        for step in [0, 0, 7] {
            recent.count_at(step, step == 7);
        }
        assert_eq!((all(7), all(29)), ((3, 1), (3, 1)));
        assert_eq!((all(30), all(36), all(37)), ((1, 1), (1, 1), (0, 0)));
        // Step 37 reuses the slot of step 7.
        recent.count_at(37, false);
        assert_eq!(all(37), (1, 0));
        assert_eq!(recent.all().seconds, 300);
    }
}
