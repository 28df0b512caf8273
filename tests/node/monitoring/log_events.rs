//! The events that nodes log about each other, and the data that they never log. The tests read the
//! JSON log, which has the same fields as the journal.

use std::collections::BTreeMap;

use aspen::internal::events;
use common::client::{put, send_request, until};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{Ended, Node, exchange, node_on, request, send};
use nix::sys::signal::Signal;
use serde_json::Value;

/// The fields of every line that has this `MESSAGE_ID`.
fn with_id(ended: &Ended, id: &str) -> Vec<Value> {
    let lines = ended.log.lines();
    let fields = lines.map(|line| serde_json::from_str::<Value>(line).unwrap()["fields"].take());
    fields.filter(|fields| fields["MESSAGE_ID"] == id).collect()
}

fn leads(node: std::net::SocketAddr) -> bool {
    send_request(node, "GET", "/status", None).json()["role"] == "leader"
}

/// Three nodes; the leader is killed and comes back after the others have gone
/// on without it.
#[test(slow)]
fn every_node_logs_leader_changes_and_unreachable_peers() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    let start = |id| {
        let launch = cluster.launch(id, &cluster.members());
        let mut node = launch.env("ASPEN_LOG__FORMAT", "json").start();
        let address = node.ready();
        (node, address)
    };
    let mut nodes: BTreeMap<u64, (Node, std::net::SocketAddr)> =
        (1..=3).map(|id| (id, start(id))).collect();
    let leader = |nodes: &BTreeMap<u64, (Node, std::net::SocketAddr)>| {
        let addresses: Vec<_> = nodes.iter().map(|(id, (_, at))| (*id, *at)).collect();
        let first = addresses[0].1;
        until(
            || send_request(first, "GET", "/status", None),
            |_| addresses.iter().any(|(_, at)| leads(*at)),
        );
        let leader = addresses.iter().find(|(_, at)| leads(*at));
        leader.map(|(id, _)| *id)
    };
    let first = std::iter::repeat_with(|| leader(&nodes)).flatten().next();
    let first = first.unwrap();
    put(nodes[&first].1, "key", "value");
    // Two nodes can elect a leader and write before the third has connected.
    for (_, at) in nodes.values() {
        until(
            || send_request(*at, "GET", "/status", None),
            |response| response.json()["leader"] == first,
        );
    }
    let (node, _) = nodes.remove(&first).unwrap();
    node.signal(Signal::SIGKILL);
    let killed = node.end().killed();
    let second = std::iter::repeat_with(|| leader(&nodes)).flatten().next();
    let second = second.unwrap();
    assert_ne!(first, second);
    put(nodes[&second].1, "key", "another");
    nodes.insert(first, start(first));
    let back = nodes[&first].1;
    until(
        || send_request(back, "GET", "/api/kv/key", None),
        |response| response.status == 200 && response.json()["value"] == "another",
    );
    let ended: BTreeMap<_, _> = nodes
        .into_iter()
        .map(|(id, (node, _))| (id, node.stop().with(0)))
        .collect();

    let gained = with_id(&killed, events::LEADERSHIP_GAINED);
    assert_eq!(gained[0]["ASPEN_LEADER"], first, "{gained:?}");
    let gained = with_id(&ended[&second], events::LEADERSHIP_GAINED);
    assert_eq!(gained[0]["ASPEN_LEADER"], second, "{gained:?}");
    // The third node saw both leaders.
    let third = 6 - first - second;
    let leaders = with_id(&ended[&third], events::LEADER_CHANGED);
    let leaders: Vec<_> = leaders.iter().map(|event| &event["ASPEN_LEADER"]).collect();
    assert!(leaders.contains(&&first.into()), "{leaders:?}");
    assert!(leaders.contains(&&second.into()), "{leaders:?}");
    let unreachable = with_id(&ended[&second], events::PEER_UNREACHABLE);
    let is_first = |event: &Value| event["ASPEN_MEMBER"] == first;
    assert!(unreachable.iter().any(is_first), "{unreachable:?}");
    let reconnected = with_id(&ended[&second], events::PEER_CONNECTED);
    assert!(reconnected.iter().any(is_first), "{reconnected:?}");
    let address = cluster.peer_address(first);
    assert!(
        reconnected
            .iter()
            .any(|event| event["ASPEN_PEER_ADDRESS"] == address.as_str())
    );
}

/// The clients' data and tokens are private.
#[test]
fn no_key_no_value_and_no_token_is_logged() {
    let token = "token-that-is-a-secret-0123456789";
    let (key, value, wrong) = ("key-of-somebody", "value-of-somebody", "guess-of-somebody");
    let dir = scratch();
    let launch = node_on(&dir).env("ASPEN_HTTP__ADMIN_TOKEN", token);
    let launch = launch.env("ASPEN_HTTP__OPEN_KEYS", "true");
    let mut node = launch.env("ASPEN_LOG__FORMAT", "json").start();
    let address = node.ready();
    let path = format!("/api/kv/{key}");
    put(address, key, value);
    let json = ("Content-Type", "application/json");
    for (method, body) in [
        (
            "PUT",
            format!(r#"{{"value":"{value}","expect":"{wrong}"}}"#),
        ),
        ("PUT", format!(r#"{{"value":"{value}"#)),
        ("PUT", format!(r#"{{"value":"{value}\u0000"}}"#)),
        ("GET", String::new()),
        ("DELETE", String::new()),
        ("PATCH", value.to_owned()),
    ] {
        exchange(address, method, &path, &[json], &body);
    }
    for refused in [wrong, &token[1..]] {
        let bearer = format!("Bearer {refused}");
        let headers = [("Host", "localhost"), ("Authorization", bearer.as_str())];
        assert_eq!(
            request(address, "POST", "/admin/snapshot", &headers).status,
            401
        );
    }
    assert_eq!(send(address, "POST", &format!("/{value}"), "").status, 404);
    let ended = node.stop().with(0);
    assert!(!with_id(&ended, events::NODE_READY).is_empty());
    for secret in [token, &token[1..], key, value, wrong] {
        assert!(!ended.log.contains(secret), "{secret} is in {}", ended.log);
    }
}
