//! How many of the latest requests failed. An operator who opens the status page during an incident
//! has no earlier sample of the counters to compare with.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use aspen_base::protocol::api::responses::RecentRequests;

/// Length of a time slot, in seconds.
const SLOT_SECONDS: u64 = 10;
/// Number of slots that are kept: five minutes.
const SLOTS: usize = 30;

/// The requests of the last minutes.
pub(crate) struct RequestWindow {
    began: Instant,
    /// A ring buffer: a slot's index is its number modulo [`SLOTS`].
    slots: [TimeSlot; SLOTS],
}

#[derive(Default)]
struct TimeSlot {
    /// The number of slot lengths from `began` to the start of this slot.
    number: AtomicU64,
    total: AtomicU64,
    failed: AtomicU64,
}

impl Default for RequestWindow {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            slots: Default::default(),
        }
    }
}

impl RequestWindow {
    /// Counts a response.
    pub(crate) fn count(&self, failed: bool) {
        self.count_at(self.current_slot(), failed);
    }

    /// The totals of all slots in the window.
    pub(super) fn totals(&self) -> RecentRequests {
        self.totals_at(self.current_slot())
    }

    /// The number of the current time slot.
    fn current_slot(&self) -> u64 {
        self.began.elapsed().as_secs() / SLOT_SECONDS
    }

    fn count_at(&self, now: u64, failed: bool) {
        let Some(slot) = self.slots.get(slot_index(now)) else {
            return;
        };
        // The first thread that sees a new slot number resets the slot. Counts that other threads
        // add at that moment may be lost. That small error is accepted to avoid a lock.
        if slot.number.load(Relaxed) != now && slot.number.swap(now, Relaxed) != now {
            slot.total.store(0, Relaxed);
            slot.failed.store(0, Relaxed);
        }
        slot.total.fetch_add(1, Relaxed);
        if failed {
            slot.failed.fetch_add(1, Relaxed);
        }
    }

    fn totals_at(&self, now: u64) -> RecentRequests {
        let slots = self.slots.iter();
        let current = slots.filter(|slot| slot.number.load(Relaxed) + SLOTS as u64 > now);
        let (total, failed) = current.fold((0, 0), |(total, failed), slot| {
            let (more, more_failed) = (slot.total.load(Relaxed), slot.failed.load(Relaxed));
            (total + more, failed + more_failed)
        });
        RecentRequests {
            seconds: SLOT_SECONDS * SLOTS as u64,
            total,
            failed: failed.min(total),
        }
    }
}

fn slot_index(number: u64) -> usize {
    usize::try_from(number % SLOTS as u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_older_than_the_window_are_forgotten() {
        let recent = RequestWindow::default();
        let totals = |now| {
            let totals = recent.totals_at(now);
            (totals.total, totals.failed)
        };
        for slot in [0, 0, 7] {
            recent.count_at(slot, slot == 7);
        }
        assert_eq!((totals(7), totals(29)), ((3, 1), (3, 1)));
        assert_eq!(
            (totals(30), totals(36), totals(37)),
            ((1, 1), (1, 1), (0, 0))
        );
        // Slot 37 has the same index as slot 7.
        recent.count_at(37, false);
        assert_eq!(totals(37), (1, 0));
        assert_eq!(recent.totals().seconds, 300);
    }
}
