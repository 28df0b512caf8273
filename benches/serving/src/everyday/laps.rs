//! The timing of an operation that is too short to be timed alone.

use std::time::{Duration, Instant};

/// How long the operation is repeated.
pub(super) const TURN: Duration = Duration::from_millis(200);

/// Yields the numbers of the repetitions until the turn is over. Number 0 opens connections and fills
/// caches, so it is not timed.
pub(super) struct Laps {
    next: usize,
    began: Instant,
}

impl Laps {
    pub(super) fn new() -> Self {
        Self {
            next: 0,
            began: Instant::now(),
        }
    }

    /// The number of the last repetition.
    pub(super) fn latest(&self) -> usize {
        self.next - 1
    }

    pub(super) fn seconds_each(&self) -> f64 {
        self.began.elapsed().as_secs_f64() / self.latest() as f64
    }
}

impl Iterator for Laps {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        if self.next <= 1 {
            self.began = Instant::now();
        } else if self.began.elapsed() >= TURN {
            return None;
        }
        self.next += 1;
        Some(self.latest())
    }
}
