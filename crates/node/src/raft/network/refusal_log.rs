//! Which refusals are logged.
//!
//! A refused peer can reconnect as often as it likes, and can choose a part of the reason, such as
//! a name. So each peer gets only a few lines an hour, and the same reason is logged once an hour.
//! New reasons beyond that limit, and refusals of unidentified peers, together get one line a
//! minute, which says how many were left out.

use std::time::Duration;

use parking_lot::Mutex;

use aspen_base::telemetry::events;
use aspen_base::telemetry::rate_limit::{LogDecision, RateLimit, ReasonLimit};

const HOUR: Duration = Duration::from_hours(1);
/// The minimum interval between two summary lines.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of characters in a reason; this node's own reasons are shorter.
const MAX_CHARACTERS: usize = 500;

/// Limits the lines about refusals.
pub(crate) struct Refusals(Mutex<RefusalLimits>);

struct RefusalLimits {
    per_peer: ReasonLimit,
    /// For refusals that exceed the limit of `per_peer`, and for those of unidentified peers.
    summary: RateLimit,
}

impl Default for Refusals {
    fn default() -> Self {
        Self(Mutex::new(RefusalLimits {
            per_peer: ReasonLimit::new(HOUR),
            summary: RateLimit::new(SUMMARY_INTERVAL),
        }))
    }
}

impl Refusals {
    /// What to log when `peer` is refused, if anything.
    pub(crate) fn line_for(&self, peer: &str, reason: &str) -> Option<String> {
        let reason: String = reason.chars().take(MAX_CHARACTERS).collect();
        let mut limits = self.0.lock();
        match limits.per_peer.check(peer, &reason) {
            LogDecision::New => Some(reason),
            LogDecision::Known => None,
            LogDecision::TooMany => limits.summary_line(reason),
        }
    }

    /// Logs that node `from` sent an invalid message, unless the limits suppress the line.
    pub(crate) fn log_invalid_message(&self, from: u64, what: &str) {
        if let Some(what) = self.line_for(&from.to_string(), what) {
            tracing::warn!(
                target: "aspen::raft::network::refusal_log",
                MESSAGE_ID = events::PEER_MISUNDERSTOOD,
                ASPEN_MEMBER = from,
                "Node {from} sent {what}"
            );
        }
    }

    /// What to log when an unidentified peer is refused, if anything.
    pub(crate) fn line_for_unknown_peer(&self, reason: &str) -> Option<String> {
        let reason = reason.chars().take(MAX_CHARACTERS).collect();
        self.0.lock().summary_line(reason)
    }

    /// Forgets the reasons that were logged for `peer`, so that they may be logged again.
    pub(crate) fn forget(&self, peer: &str) {
        self.0.lock().per_peer.forget(peer);
    }
}

impl RefusalLimits {
    fn summary_line(&mut self, reason: String) -> Option<String> {
        Some(match self.summary.allow()? {
            0 => reason,
            more => format!("{reason}; {more} other refusals were not logged"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aspen_base::telemetry::rate_limit::MAX_LINES_PER_SUBJECT;

    /// Regression: a peer with an expired certificate was logged once a second for as long as it
    /// tried, because the text of the refusal contains the time.
    #[test]
    fn a_reason_that_differs_in_numbers_only_is_logged_once() {
        let refusals = Refusals::default();
        let is_logged = |peer, time: u64| {
            let reason = format!("certificate expired: verification time {time}");
            refusals.line_for(peer, &reason).is_some()
        };
        assert!(is_logged("10.0.0.3", 1_795_602_143));
        assert!(!is_logged("10.0.0.3", 1_795_602_144));
        assert!(is_logged("10.0.0.4", 1_795_602_144));
        refusals.forget("10.0.0.3");
        assert!(is_logged("10.0.0.3", 1_795_602_145));
        assert!(!is_logged("10.0.0.4", 1_795_602_145));
    }

    /// Regression: a refused peer filled the text log with a line of 4 KiB for each connection.
    #[tokio::test(start_paused = true)]
    async fn a_refused_peer_with_a_new_reason_each_time_cannot_fill_the_log() {
        let refusals = Refusals::default();
        let mut reported = 0;
        for n in 0..10_000_usize {
            let reason = "x".repeat(1 + n % 4000);
            let line = refusals.line_for("10.0.0.3", &reason);
            refusals.forget("10.0.0.3");
            reported += line.map_or(0, |text| {
                assert!(text.len() <= MAX_CHARACTERS);
                1
            });
        }
        assert_eq!(reported, MAX_LINES_PER_SUBJECT + 1);
        tokio::time::advance(SUMMARY_INTERVAL).await;
        let line = refusals.line_for("10.0.0.3", "another").unwrap_or_default();
        assert!(line.ends_with(" other refusals were not logged"), "{line}");
        assert!(refusals.line_for("10.0.0.4", "another").is_some());
        tokio::time::advance(HOUR).await;
        assert!(refusals.line_for("10.0.0.3", "another").is_some());
    }
}
