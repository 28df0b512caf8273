//! Watchers may hold half of a node's connections. The operator is told when that is not enough.

use std::time::Duration;

use parking_lot::Mutex;

use crate::http::messages::error::{ApiError, Code};
use aspen_base::telemetry::counters::{self, CountGuard};
use aspen_base::telemetry::events;
use aspen_base::telemetry::rate_limit::RateLimit;

static LINES: Mutex<RateLimit> = Mutex::new(RateLimit::new(Duration::from_secs(60)));

pub(super) fn limit() -> u64 {
    counters::CONNECTION_LIMIT.get() / 2
}

/// What to tell the operator, if no slot is free.
pub(super) fn shortage() -> Option<String> {
    let limit = limit();
    (counters::WATCHERS.get() >= limit.max(1))
        .then(|| format!("all {limit} slots for watchers are taken; raise http.max_connections"))
}

pub(super) fn take() -> Result<CountGuard, ApiError> {
    let (slot, limit) = (counters::WATCHERS.inc_guard(), limit());
    if counters::WATCHERS.get() <= limit {
        return Ok(slot);
    }
    if LINES.lock().allow().is_some() {
        tracing::warn!(
            target: "aspen::http::watch",
            MESSAGE_ID = events::WATCHERS_EXHAUSTED,
            ASPEN_LIMIT = limit,
            "A watch is refused: all {limit} slots for watchers are taken; raise http.max_connections"
        );
    }
    let message = format!(
        "the node has {limit} watchers already; ask another node, or raise http.max_connections"
    );
    Err(ApiError::new(Code::TooManyWatchers, message))
}
