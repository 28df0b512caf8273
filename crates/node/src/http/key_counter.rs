//! The number of keys for `/metrics`.
//!
//! No backend stores that number, and a count reads all keys. So a scrape only starts a count, and reports
//! the last result. Only one count runs at a time, and none while the data stays the same.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// How long a scrape waits for the count that it has started. The disk may hang.
const RESPONSE_TIME: Duration = Duration::from_millis(100);
/// A count may take this long at every scrape. For the rest of its time, a pause follows that is
/// [`PAUSE_FACTOR`] times as long.
const NEGLIGIBLE_TIME: Duration = Duration::from_millis(5);
const PAUSE_FACTOR: u32 = 200;
/// A count that has waited for a stalled disk must not hold up the next one for days.
const MAX_PAUSE: Duration = Duration::from_hours(1);
/// Each failed read is logged.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct KeyCounter {
    keys: Arc<Mutex<Option<u64>>>,
    /// Locked during a count.
    last: Arc<tokio::sync::Mutex<Option<LastCount>>>,
}

struct LastCount {
    /// The last applied index when the count began; `None` if the count has failed.
    applied: Option<u64>,
    paused_until: Instant,
}

impl KeyCounter {
    /// The last known number of keys. Runs `count` if that is due; `applied` is the last applied index.
    pub(super) async fn refresh(
        &self,
        applied: u64,
        count: impl Future<Output = Option<u64>> + Send + 'static,
    ) -> Option<u64> {
        let began = Instant::now();
        let is_due = |last: &LastCount| last.applied != Some(applied) && last.paused_until <= began;
        if let Ok(mut last) = Arc::clone(&self.last).try_lock_owned()
            && last.as_ref().is_none_or(is_due)
        {
            let keys = Arc::clone(&self.keys);
            let counting = tokio::spawn(async move {
                let counted = count.await;
                let pause = match counted {
                    Some(_) => began.elapsed().saturating_sub(NEGLIGIBLE_TIME) * PAUSE_FACTOR,
                    None => PAUSE_AFTER_FAILURE,
                };
                *keys.lock() = counted;
                *last = Some(LastCount {
                    applied: counted.and(Some(applied)),
                    paused_until: Instant::now() + pause.min(MAX_PAUSE),
                });
            });
            let _ = timeout(RESPONSE_TIME, counting).await;
        }
        *self.keys.lock()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    async fn count(keys: Option<u64>, milliseconds: u64) -> Option<u64> {
        sleep(Duration::from_millis(milliseconds)).await;
        keys
    }

    #[tokio::test(start_paused = true)]
    async fn few_keys_are_counted_whenever_the_data_has_changed() {
        let counter = KeyCounter::default();
        assert_eq!(counter.refresh(1, count(Some(7), 1)).await, Some(7));
        assert_eq!(counter.refresh(1, count(Some(8), 1)).await, Some(7));
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, Some(8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_count_delays_no_scrape_and_is_seldom_repeated() {
        let counter = KeyCounter::default();
        assert_eq!(counter.refresh(1, count(Some(7), 2000)).await, None);
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, None);
        sleep(Duration::from_mins(6)).await;
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, Some(7));
        sleep(Duration::from_mins(1)).await;
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, Some(8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_count_leaves_no_number_and_is_repeated_later() {
        let counter = KeyCounter::default();
        assert_eq!(counter.refresh(1, count(Some(7), 1)).await, Some(7));
        assert_eq!(counter.refresh(2, count(None, 1)).await, None);
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, None);
        sleep(PAUSE_AFTER_FAILURE).await;
        assert_eq!(counter.refresh(2, count(Some(8), 1)).await, Some(8));
    }
}
