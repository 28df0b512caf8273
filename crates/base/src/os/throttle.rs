//! Lets background work run for only a share of the time.
//!
//! The unit's sandbox forbids priorities for the processor and the disk, so this is a duty cycle.
//! All throttled threads rest in the same part of each period. Otherwise a thread that waits for a
//! resting one would rest twice.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

/// Short, so that a request that has to wait for the rest waits only milliseconds.
const PERIOD_MICROS: u64 = 5_000;

thread_local! {
    static OF_THREAD: RefCell<Option<Throttle>> = const { RefCell::new(None) };
}

/// A handle; its clones have the same share.
#[derive(Clone, Debug)]
pub struct Throttle {
    percent: Arc<AtomicU8>,
    began: Instant,
}

impl Throttle {
    pub fn new(percent: u8) -> Self {
        Self {
            percent: Arc::new(percent.into()),
            began: Instant::now(),
        }
    }

    pub fn set(&self, percent: u8) {
        self.percent.store(percent, Ordering::Relaxed);
    }

    pub fn percent(&self) -> u8 {
        self.percent.load(Ordering::Relaxed)
    }

    /// The throttle of this thread.
    pub fn current() -> Option<Self> {
        OF_THREAD.with_borrow(Clone::clone)
    }

    /// Throttles this thread, and the scoped threads that it starts, wherever they call [`rest`].
    pub fn adopt(self) {
        OF_THREAD.set(Some(self));
    }

    /// Like [`adopt`](Self::adopt), only during `work`: for a thread of a pool.
    pub fn during<T>(self, work: impl FnOnce() -> T) -> T {
        let before = OF_THREAD.replace(Some(self));
        let result = work();
        OF_THREAD.set(before);
        result
    }

    fn rest_after(&self, elapsed: Duration) -> Duration {
        let in_period = u64::from(elapsed.subsec_micros()) % PERIOD_MICROS;
        let percent = u64::from(self.percent());
        if in_period * 100 < percent * PERIOD_MICROS {
            Duration::ZERO
        } else {
            Duration::from_micros(PERIOD_MICROS - in_period)
        }
    }
}

/// Sleeps until the next period if this thread is throttled and has had its share of this one. Long
/// work calls it at least every millisecond, and holds no lock then that a request needs.
pub fn rest() {
    OF_THREAD.with_borrow(|throttle| {
        if let Some(throttle) = throttle {
            std::thread::sleep(throttle.rest_after(throttle.began.elapsed()));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_gets_its_share_of_the_time_and_the_share_can_change() {
        let (throttle, step) = (Throttle::new(100), Duration::from_micros(50));
        for percent in [100, 50, 10] {
            throttle.clone().set(percent);
            let (mut now, mut worked) = (Duration::ZERO, Duration::ZERO);
            while now < Duration::from_secs(2) {
                (now, worked) = (now + step, worked + step);
                now += throttle.rest_after(now);
            }
            assert_eq!(worked, now * u32::from(percent) / 100);
        }
    }
}
