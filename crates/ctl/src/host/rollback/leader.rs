//! Asks legacy nodes whether their cluster has a leader.
//!
//! Legacy nodes without discovery or static peers know each other only from `/add-peer`, and forget that
//! when they stop. No file has what those calls need, so only the operator can repeat them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;

use crate::ConnectionOptions;
use crate::connection::client::{Client, HttpRequest};
use crate::connection::endpoints::Endpoints;
use crate::host::plan::FactSheet;
use crate::host::upgrade_record::UpgradeRecord;

/// Enough for several elections of the legacy release.
const ELECTION_TIME: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(200);
/// A node may remember that it has led, although it reaches nobody.
const MAX_QUORUM_SILENCE_MS: u64 = 5_000;

pub(super) const ADVICE: &str = "if the legacy nodes know each other only from POST /add-peer, repeat those \
    calls on each of them. state in GET /raft-metrics shows which one leads";

#[derive(Deserialize)]
pub(super) struct RaftMetrics {
    state: String,
    current_leader: Option<u64>,
    millis_since_quorum_ack: Option<u64>,
}

impl RaftMetrics {
    /// `None` if the node at `address` does not say.
    pub(super) fn of(address: &impl std::fmt::Display) -> Option<Self> {
        let url = format!("http://{address}");
        let endpoints = Endpoints::named(vec![url.clone()], None, None);
        let client = Client::for_endpoints(endpoints, &ConnectionOptions::default()).ok()?;
        client
            .request_with_short_timeout(&url, HttpRequest::get("/raft-metrics"))
            .ok()
    }

    /// A follower's word does not count: after a restart, it names its former leader for some seconds.
    pub(super) fn leads(&self) -> bool {
        self.state == "Leader"
            && self
                .millis_since_quorum_ack
                .is_some_and(|silence| silence <= MAX_QUORUM_SILENCE_MS)
    }
}

/// Whether nodes answer, but none has become the leader in time. `fetch` says for each whether it leads.
pub(super) fn stays_missing(mut fetch: impl FnMut() -> Vec<bool>) -> bool {
    let began = Instant::now();
    while began.elapsed() < ELECTION_TIME {
        let responses = fetch();
        if responses.is_empty() || responses.contains(&true) {
            return false;
        }
        sleep(PAUSE);
    }
    true
}

/// Like [`stays_missing`], for a member that cannot run commands on the others. It asks its own node, and
/// the one that this names as the leader.
pub(super) fn stays_missing_for(record: &UpgradeRecord) -> bool {
    let members = record
        .cluster_file()
        .map(|file| file.members)
        .unwrap_or_default();
    let mut follows_unseen_leader = false;
    let is_missing = stays_missing(|| {
        let Some(own) = RaftMetrics::of(&record.legacy.listen) else {
            return Vec::new();
        };
        let named = own
            .current_leader
            .and_then(|id| RaftMetrics::of(members.get(&id)?.http.as_ref()?));
        follows_unseen_leader =
            own.state == "Follower" && own.current_leader.is_some() && named.is_none();
        vec![own.leads(), named.is_some_and(|named| named.leads())]
    });
    // The leader may listen only on its loopback interface. Without one, a voter would be a candidate by now.
    is_missing && !follows_unseen_leader
}

/// A summary that begins with `what_runs`.
pub(super) fn without_leader(what_runs: &str) -> FactSheet {
    let mut sheet = FactSheet::new(format!(
        "{what_runs}, but the cluster has no leader, so it takes no writes yet."
    ));
    sheet.add("next", ADVICE, json!({"has_leader": false}));
    sheet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_that_hears_from_a_quorum_counts() {
        for (state, millis_since_quorum_ack, leads) in [
            ("Leader", Some(40), true),
            ("Leader", Some(60_000), false),
            ("Leader", None, false),
            ("Follower", None, false),
        ] {
            let metrics = RaftMetrics {
                state: state.into(),
                current_leader: Some(1),
                millis_since_quorum_ack,
            };
            assert_eq!(metrics.leads(), leads);
        }
    }
}
