//! Compares the data of the members at one entry of the Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::connection::client::{Client, HttpRequest, parse_response, request_in_parallel};
use crate::connection::discover_members::{MemberReports, status_of};
use crate::error::CtlError;
use crate::output;
use aspen_base::protocol::api::responses::{Digest, NODE_ID_HEADER};
use aspen_base::telemetry;

/// How long `compare` tries to find all members at one entry, not counting the time to read the
/// data.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// How far `compare` looks ahead. It asks about the entry that the cluster will reach after this
/// time, at the current rate of writes. So each node gets the request before it applies that entry,
/// and none has to wait long.
const LOOKAHEAD_MS: u64 = 500;
/// The pause before the nodes are asked about another entry.
const PAUSE: Duration = Duration::from_millis(200);

/// The digests of all nodes after they had applied the same entries.
pub(crate) struct Compared {
    /// The last of these entries.
    pub(crate) at: u64,
    nodes: Vec<(String, Digest)>,
}

impl Compared {
    pub(crate) fn same(&self) -> bool {
        self.nodes.windows(2).all(|two| two[0].1 == two[1].1)
    }
}

/// The longest time that a node waits to apply the entry that it is asked about. It equals
/// `CATCH_UP_TIME` in `raft::digest_at_index`.
const APPLY_WAIT: Duration = Duration::from_secs(10);

/// Asks the nodes at `endpoints` to compute their digests at the same entry.
pub(crate) fn compare(client: &Client, endpoints: &[String]) -> Result<Compared, CtlError> {
    let mut deadline = Instant::now() + COMPARE_TIMEOUT;
    let mut previous_poll = None;
    loop {
        let mut last = 0;
        for status in request_in_parallel(endpoints, |endpoint| status_of(client, endpoint)) {
            last = last.max(status?.last_applied.unwrap_or(0));
        }
        let at = last + lookahead_entries(previous_poll, last);
        previous_poll = Some((Instant::now(), last));
        let asked_at = Instant::now();
        if let Some(nodes) = digests_at(client, endpoints, at)? {
            return Ok(Compared { at, nodes });
        }
        // A node waits at most `APPLY_WAIT` for the entry. Any time beyond that was spent on
        // reading the data, and does not count towards the timeout.
        deadline += asked_at.elapsed().saturating_sub(APPLY_WAIT);
        if Instant::now() > deadline {
            let reason = "the nodes could not be compared at one entry of the Raft log: one is far behind, or \
                       the rate of writes changes all the time; `aspenctl status` shows their lag";
            return Err(CtlError::Transient(reason.to_owned()));
        }
        sleep(PAUSE);
    }
}

/// How many entries will be written within [`LOOKAHEAD_MS`], judged by the last two polls.
fn lookahead_entries(previous_poll: Option<(Instant, u64)>, last: u64) -> u64 {
    let Some((polled_at, index)) = previous_poll else {
        return 0;
    };
    let passed = telemetry::milliseconds(polled_at.elapsed());
    last.saturating_sub(index).saturating_mul(LOOKAHEAD_MS) / passed.max(1)
}

/// The digests at entry `at`. `None` if a node has passed that entry, does not reach it in time, or
/// is busy.
fn digests_at(
    client: &Client,
    endpoints: &[String],
    at: u64,
) -> Result<Option<Vec<(String, Digest)>>, CtlError> {
    let target = &format!("/admin/digest?at={at}");
    let responses = request_in_parallel(endpoints, |endpoint| {
        let response = client.send_long(endpoint, HttpRequest::get(target))?;
        let id = response.headers().get(NODE_ID_HEADER).cloned();
        Ok((
            id,
            parse_response(endpoint, HttpRequest::get(target), response)?,
        ))
    });
    let (mut nodes, mut endpoint_by_id) = (Vec::new(), BTreeMap::new());
    for (endpoint, response) in endpoints.iter().zip(responses) {
        let (id, digest) = match response {
            Err(CtlError::Refused { code, .. }) if code == "not_there" || code == "busy" => {
                return Ok(None);
            }
            response => response?,
        };
        if let Some(other) = id.and_then(|id| endpoint_by_id.insert(id, endpoint)) {
            return Err(CtlError::Transient(format!(
                "{other} and {endpoint} lead to the same node, so the comparison misses a node; \
                 name the nodes themselves with --endpoint, not a load balancer"
            )));
        }
        nodes.push((endpoint.clone(), digest));
    }
    Ok(Some(nodes))
}

/// Compares all members, and prints the result. Returns whether they hold the same data.
pub(crate) fn digest(client: &Client, json: bool) -> Result<bool, CtlError> {
    let survey = MemberReports::of(client)?;
    let endpoints = survey.all_members(client)?;
    let strangers = survey.nodes.values();
    let strangers = strangers.filter(|node| !endpoints.contains(&node.endpoint));
    let strangers = strangers.chain(survey.doubles.iter().filter(|node| !node.is_member()));
    let strangers: Vec<_> = strangers.map(|node| node.status.node_id).collect();
    let compared = compare(client, &endpoints)?;
    let same = compared.same();
    if json {
        let by_node = |checksum: fn(&Digest) -> &str| -> BTreeMap<_, _> {
            let nodes = compared.nodes.iter();
            nodes
                .map(|(node, digest)| (node, checksum(digest)))
                .collect()
        };
        output::json(&json!({
            "same": same, "index": compared.at, "checksums": by_node(|digest| &digest.checksum),
            "idempotency_checksums": by_node(|digest| &digest.idempotency_checksum),
            "expiry_checksums": by_node(|digest| digest.expiry_checksum.as_deref().unwrap_or_default()),
            "not_compared": strangers,
        }))?;
        return Ok(same);
    }
    let rows = compared.nodes.iter().map(|(node, digest)| {
        let (keys, checksum) = (digest.keys.to_string(), digest.checksum.clone());
        [node.clone(), keys, checksum]
    });
    output::table(["NODE", "KEYS", "CHECKSUM"], &rows.collect::<Vec<_>>())?;
    let at = compared.at;
    let checksums = compared.nodes.iter().map(|(_, digest)| &digest.checksum);
    let has_same_keys = checksums.collect::<BTreeSet<_>>().len() == 1;
    let ttls = compared
        .nodes
        .iter()
        .map(|(_, digest)| &digest.expiry_checksum);
    if has_same_keys && ttls.collect::<BTreeSet<_>>().len() > 1 {
        output::line("The keys are the same. Their ttls differ: --json has the checksums.")?;
    } else if has_same_keys && !same {
        let rows = compared.nodes.iter().map(|(node, digest)| {
            let (count, checksum) = (digest.idempotency_keys, &digest.idempotency_checksum);
            [node.clone(), count.to_string(), checksum.clone()]
        });
        output::line("The keys are the same. The records of idempotent writes differ:")?;
        output::table(["NODE", "WRITES", "CHECKSUM"], &rows.collect::<Vec<_>>())?;
    }
    let verdict = if !same {
        format!(
            "! The nodes differ at entry {at}: see \"When members differ\" in operate/troubleshooting.md"
        )
    } else if strangers.is_empty() {
        format!("All nodes hold the same data at entry {at}.")
    } else {
        format!(
            "All members hold the same data at entry {at}. Not a member, so not compared: {}.",
            output::nodes(&strangers)
        )
    };
    output::line(&verdict)?;
    Ok(same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_asked_as_far_ahead_as_the_cluster_writes_in_half_a_second() {
        assert_eq!(lookahead_entries(None, 1000), 0);
        // So long ago that a pause of this test changes little.
        let long_ago = Instant::now().checked_sub(Duration::from_secs(1000));
        let previous_poll = long_ago.map(|at| (at, 1000));
        assert_eq!(lookahead_entries(previous_poll, 1000), 0);
        assert!((450..=500).contains(&lookahead_entries(previous_poll, 1_001_000)));
    }
}
