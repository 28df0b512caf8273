//! Asks a legacy node whether its cluster has a leader.
//!
//! Legacy nodes without discovery or static peers know each other only from `/add-peer`, and forget that
//! when they stop. No file has what those calls need, so only the operator can repeat them.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;

use crate::ctl::ConnectionOptions;
use crate::ctl::connection::client::{Client, HttpRequest};
use crate::ctl::connection::endpoints::Endpoints;
use crate::ctl::machine::plan::FactSheet;

/// Enough for several elections of the legacy release.
const ELECTION_TIME: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
struct RaftMetrics {
    state: String,
    current_leader: Option<u64>,
    millis_since_quorum_ack: Option<u64>,
}

/// `None` if the node on `listen` does not say.
pub(super) fn has_leader(listen: SocketAddr) -> Option<bool> {
    let url = format!("http://{listen}");
    let endpoints = Endpoints::named(vec![url.clone()], None, None);
    let client = Client::for_endpoints(endpoints, &ConnectionOptions::default()).ok()?;
    let began = Instant::now();
    while began.elapsed() < ELECTION_TIME {
        let metrics: RaftMetrics = client
            .ask_briefly(&url, HttpRequest::get("/raft-metrics"))
            .ok()?;
        // A node may remember that it has led, although it reaches nobody.
        let is_alone = metrics.state == "Leader" && metrics.millis_since_quorum_ack.is_none();
        if metrics.current_leader.is_some() && !is_alone {
            return Some(true);
        }
        sleep(PAUSE);
    }
    Some(false)
}

/// A summary that begins with `what_runs`.
pub(super) fn without_leader(what_runs: &str) -> FactSheet {
    let mut sheet = FactSheet::new(format!(
        "{what_runs}, but the cluster has no leader, so it takes no writes yet."
    ));
    let advice = "if the legacy nodes know each other only from POST /add-peer, repeat those calls on each \
                  of them. current_leader in GET /raft-metrics shows the result";
    sheet.add("next", advice, json!({"has_leader": false}));
    sheet
}
