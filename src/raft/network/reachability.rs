//! Which peers cannot be reached, and when that is worth a line in the text log.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::telemetry::log_limit::{Line, MAX_SUBJECTS, ReasonLimit, without_digits};

/// The same failure of a flapping peer is logged at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How the last attempt to reach each peer went.
pub(super) struct Reachability(Mutex<ReachabilityState>);

struct ReachabilityState {
    limit: ReasonLimit,
    peers: BTreeMap<String, LastAttempt>,
}

#[derive(Default)]
struct LastAttempt {
    /// Why the peer was not reached, logged or not.
    failure: Option<String>,
    /// The reason that was last logged, without digits. `None` if the peer was reached since.
    logged: Option<String>,
}

impl Default for Reachability {
    fn default() -> Self {
        Self(Mutex::new(ReachabilityState {
            limit: ReasonLimit::new(LOG_INTERVAL),
            peers: BTreeMap::new(),
        }))
    }
}

impl Reachability {
    /// Notes that `peer` was reached. Returns whether to log it: this is the first contact, or the
    /// last logged line reported a failure.
    pub(super) fn reached(&self, peer: &str) -> bool {
        let mut state = self.0.lock();
        let is_first = !state.peers.contains_key(peer);
        let last = state.last_attempt(peer);
        last.failure = None;
        last.logged.take().is_some() || is_first
    }

    /// Notes why `peer` was not reached. Returns whether to log it.
    pub(super) fn failed(&self, peer: &str, why: &str) -> bool {
        let mut state = self.0.lock();
        let reason = Some(without_digits(why));
        let last = state.last_attempt(peer);
        last.failure = Some(why.to_owned());
        if last.logged == reason || state.limit.check(peer, why) != Line::New {
            return false;
        }
        state.last_attempt(peer).logged = reason;
        true
    }

    /// The error of the last connection attempt, for each peer that is unreachable.
    pub(super) fn failures(&self) -> Vec<String> {
        let state = self.0.lock();
        let last = state.peers.values();
        last.filter_map(|last| last.failure.clone()).collect()
    }
}

impl ReachabilityState {
    fn last_attempt(&mut self, peer: &str) -> &mut LastAttempt {
        if self.peers.len() >= MAX_SUBJECTS && !self.peers.contains_key(peer) {
            self.peers.clear();
        }
        self.peers.entry(peer.to_owned()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_that_differs_in_numbers_only_is_logged_once() {
        let peers = Reachability::default();
        let text = |time: u64| format!("certificate expired: verification time {time}");
        assert!(peers.failed("3 at 10.0.0.3:7000", &text(1_795_602_143)));
        assert!(!peers.failed("3 at 10.0.0.3:7000", &text(1_795_602_144)));
        assert!(peers.failed("4 at 10.0.0.4:7000", &text(1_795_602_144)));
        assert!(peers.failed("3 at 10.0.0.3:7000", "connection refused"));
    }

    #[test]
    fn a_peer_with_a_new_reason_each_time_does_not_fill_the_log() {
        let peers = Reachability::default();
        let reasons = (0..100).map(|n| "x".repeat(n + 1));
        let logged = reasons.filter(|why| peers.failed("3", why)).count();
        assert_eq!(logged, 8);
        assert!(peers.reached("3"));
    }

    #[test]
    fn the_same_failure_of_a_flapping_peer_is_not_logged_each_time() {
        let peers = Reachability::default();
        let why = "node 3 at 10.0.0.3:7000 cannot be reached";
        assert!(peers.failed("3", why) && peers.reached("3"));
        for _ in 0..10 {
            assert!(!peers.failed("3", why));
            assert_eq!(peers.failures(), [why]);
            assert!(!peers.reached("3"));
            assert!(peers.failures().is_empty());
        }
        assert!(peers.failed("3", "something else") && peers.reached("3"));
    }
}
