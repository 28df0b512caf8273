//! Which peers cannot be reached, and when that is worth a line in the text log.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use aspen_base::telemetry::rate_limit::{LogDecision, MAX_SUBJECTS, ReasonLimit, without_digits};

/// The same failure of a flapping peer is logged at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The name under which attempts to reach node `id` at `address` are noted and logged.
pub(super) fn peer_name(id: u64, address: &str) -> String {
    format!("{id} at {address}")
}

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

    /// Notes why `peer` was not reached. Returns whether to log it: the reason differs from the
    /// last logged one, and the limit allows another line.
    pub(super) fn failed(&self, peer: &str, cause: &str) -> bool {
        let mut state = self.0.lock();
        let reason = Some(without_digits(cause));
        let last = state.last_attempt(peer);
        last.failure = Some(cause.to_owned());
        if last.logged == reason || state.limit.check(peer, cause) != LogDecision::New {
            return false;
        }
        state.last_attempt(peer).logged = reason;
        true
    }

    /// The error of the last attempt to reach `peer`, if that attempt failed.
    pub(super) fn failure(&self, peer: &str) -> Option<String> {
        self.0.lock().peers.get(peer)?.failure.clone()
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
    use std::sync::Arc;

    use super::*;
    use crate::raft::network::{LocalNode, Peers};

    /// Regression test: whenever there was no leader, `/health` gave such an old error as a reason.
    #[tokio::test]
    async fn the_failure_of_a_member_is_not_reported_after_it_has_moved_or_was_removed() {
        let peers = Peers::new(Arc::new(LocalNode::new(1)), BTreeMap::new());
        let member_at = |address: &str| BTreeMap::from([(2, address.to_owned())]);
        peers
            .local()
            .cluster
            .set_members(Some(1), member_at("127.0.0.1:1"));
        assert!(peers.dedicated_link(2, "").await.is_err());
        assert_eq!(peers.failures().len(), 1);

        peers
            .local()
            .cluster
            .set_members(Some(2), member_at("127.0.0.1:2"));
        assert_eq!(peers.failures(), [""; 0]);
        assert!(peers.dedicated_link(2, "").await.is_err());
        assert_eq!(peers.failures().len(), 1);

        peers.local().cluster.set_members(Some(3), BTreeMap::new());
        assert_eq!(peers.failures(), [""; 0]);
    }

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
        let logged = reasons.filter(|reason| peers.failed("3", reason)).count();
        assert_eq!(logged, 8);
        assert!(peers.reached("3"));
    }

    #[test]
    fn the_same_failure_of_a_flapping_peer_is_not_logged_each_time() {
        let peers = Reachability::default();
        let reason = "node 3 at 10.0.0.3:7000 cannot be reached";
        assert!(peers.failed("3", reason) && peers.reached("3"));
        for _ in 0..10 {
            assert!(!peers.failed("3", reason));
            assert_eq!(peers.failure("3").as_deref(), Some(reason));
            assert!(!peers.reached("3"));
            assert_eq!(peers.failure("3"), None);
        }
        assert!(peers.failed("3", "something else") && peers.reached("3"));
    }
}
