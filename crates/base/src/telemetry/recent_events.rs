//! The latest [`events`] that were logged, for `/status`.

use std::collections::VecDeque;
use std::time::SystemTime;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::{events, text};

/// The maximum number of events that are kept.
const MAX_EVENTS: usize = 12;

static RECENT: Mutex<VecDeque<RecentEvent>> = Mutex::new(VecDeque::new());

/// An event as it was logged.
#[derive(Clone, Debug)]
pub struct RecentEvent {
    /// When the event was logged.
    pub at: SystemTime,
    /// Its severity.
    pub level: Level,
    /// The log message and its errors, without its other fields.
    pub message: String,
}

/// The last events of this process that the filter let through, the newest first.
#[must_use]
pub fn recent() -> Vec<RecentEvent> {
    RECENT.lock().iter().cloned().collect()
}

/// Remembers events that have a `MESSAGE_ID`, except checkpoints: a busy node logs a checkpoint
/// every ten seconds, which would soon push out all other events. A deleted prefix is left out too,
/// because a token that may read `/status` need not be allowed to read any key.
pub(super) struct RecentEventsLayer;

impl<S: Subscriber> Layer<S> for RecentEventsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut should_keep = ShouldKeep(false);
        event.record(&mut should_keep);
        if !should_keep.0 {
            return;
        }
        let remembered = RecentEvent {
            at: SystemTime::now(),
            level: *metadata.level(),
            message: text::message(event),
        };
        let mut recent = RECENT.lock();
        recent.truncate(MAX_EVENTS - 1);
        recent.push_front(remembered);
    }
}

/// Finds out whether an event is worth remembering.
struct ShouldKeep(bool);

impl Visit for ShouldKeep {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0 |= field.name() == "MESSAGE_ID"
            && ![events::WAL_CHECKPOINT, events::PREFIX_DELETED].contains(&value);
    }

    fn record_debug(&mut self, field: &Field, _: &dyn std::fmt::Debug) {
        self.0 |= field.name() == "MESSAGE_ID";
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::captured;
    use super::super::tests::log_error_with_source;
    use super::*;

    #[test]
    fn the_last_events_are_remembered_and_other_lines_are_not() {
        captured("info", false, || {
            for n in 0..20 {
                tracing::warn!(MESSAGE_ID = "0", "the event {n}");
                tracing::warn!("a line");
                tracing::info!(MESSAGE_ID = events::WAL_CHECKPOINT, "a line");
                tracing::info!(MESSAGE_ID = events::PREFIX_DELETED, "a line");
            }
            log_error_with_source();
        });
        let recent = recent();
        let has_cause = |event: &RecentEvent| event.message.ends_with(": the reason");
        assert!(recent.iter().any(has_cause), "{recent:?}");
        assert_eq!(recent.len(), MAX_EVENTS);
        assert!(recent.iter().any(|event| event.message == "the event 19"));
        assert!(recent.iter().all(|event| event.message != "a line"));
    }
}
