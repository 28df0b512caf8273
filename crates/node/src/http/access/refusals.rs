//! Counts and logs the requests that lack a right, by the name of their client.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use aspen_base::telemetry::events;
use aspen_base::telemetry::rate_limit::{LogDecision, ReasonLimit};

/// The name for requests without a known token. No client can have it.
pub(super) const UNKNOWN: &str = "(unknown)";

static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());
static LINES: Mutex<ReasonLimit> = Mutex::new(ReasonLimit::new(Duration::from_secs(60)));

/// Prometheus sees the first increase of a counter only if it has seen the zero.
pub(crate) fn register(client: &str) {
    COUNTS.lock().entry(client.to_owned()).or_default();
}

pub(super) fn record(client: &str, needed: &'static str) {
    *COUNTS.lock().entry(client.to_owned()).or_default() += 1;
    if LINES.lock().check(client, needed) == LogDecision::New {
        tracing::warn!(
            target: "aspen::http::access",
            MESSAGE_ID = events::REQUEST_DENIED,
            ASPEN_CLIENT = client,
            "A request of the client {client} is denied: it needs {needed}"
        );
    }
}

pub(crate) fn counts() -> BTreeMap<String, u64> {
    COUNTS.lock().clone()
}
