//! Clients of the legacy release: its recorded exchanges, its form of errors, and our guards.

use std::net::SocketAddr;

use common::client::{request_with_retry, send_request, value, wait_until_ready};
use common::cluster::Cluster;
use common::fixture::quick_scratch;
use common::hold::{COPY, Hold};
use common::node::{Response, get, node_on, request, send};
use common::recorded;
use serde_json::{Value, json};

#[track_caller]
pub(super) fn assert_refused(response: &Response, status: u16, words: &str) {
    let body = response.json();
    let gives_reason = body["error"].as_str().is_some_and(|it| it.contains(words));
    assert!(response.status == status && gives_reason, "{response:?}");
}

fn exchanges() -> Vec<Value> {
    let text = std::fs::read_to_string(recorded::file("exchanges.jsonl")).unwrap();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Whether `ours` has every field of `theirs`, with the same value unless that is a number.
fn has_fields_of(ours: &Value, theirs: &Value) -> bool {
    match theirs {
        Value::Object(fields) => fields
            .iter()
            .all(|(name, theirs)| ours.get(name).is_some_and(|it| has_fields_of(it, theirs))),
        Value::Number(_) => ours.is_u64(),
        _ => ours == theirs,
    }
}

/// Sends a recorded request. Each arm but the last is a difference that the manual states.
fn replay(address: SocketAddr, exchange: &Value) {
    let [method, path] = ["method", "path"].map(|name| exchange[name].as_str().unwrap());
    let body = Some(&exchange["body"]).filter(|body| !body.is_null());
    let response = request_with_retry(address, method, path, body);
    let (ours, theirs) = (response.json(), &exchange["response"]);
    let status = exchange["status"].as_u64().unwrap();
    let (status, fits) = match path {
        "/init" => (200, ours["members"] == json!([1])),
        "/api/kv/pear" => (200, ours["value"] == "7"),
        "/health" => (status, ours["status"] == theirs["status"]),
        "/trigger-snapshot" => {
            let position = json!({"term": 1, "index": 5});
            (status, has_fields_of(&ours["snapshot"], &position))
        }
        "/raft-metrics" | "/admin/checkpoint-wal" => (status, has_fields_of(&ours, theirs)),
        _ if status >= 400 => (status, ours["error"].is_string()),
        _ => (status, ours == *theirs),
    };
    let has_status = u64::from(response.status) == status;
    assert!(has_status && fits, "{exchange}\n{response:?}");
}

#[test]
fn the_recorded_requests_get_the_recorded_responses() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    exchanges().iter().for_each(|it| replay(address, it));
    assert_eq!(get(address, "/status").json()["feature_level"], 0);
    node.stop().with(0);
}

#[test(slow)]
fn a_follower_reads_and_writes_during_a_live_migration() {
    let (mut cluster, hold) = (Cluster::legacy("sqlite"), Hold::at(COPY));
    cluster.environment.extend(hold.environment());
    cluster
        .environment
        .push((common::cluster::ELECTION, "2500".into()));
    let cluster = cluster.started();
    let follower = cluster.address(cluster.followers()[0]);
    wait_until_ready(follower);
    let mut exchanges = exchanges();
    exchanges.retain(|it| it["path"] == "/read" || it["path"] == "/write");
    exchanges.iter().for_each(|it| replay(follower, it));
    assert_eq!(get(follower, "/leader").json()["leader"], cluster.leader());
    let state = get(follower, "/raft-metrics").json();
    let expected = json!({"state": "Follower", "replication": null});
    assert!(has_fields_of(&state, &expected), "{state}");
    assert_refused(&send(follower, "POST", "/trigger-snapshot", ""), 503, "");
}

#[test]
fn a_node_that_cannot_read_does_not_call_the_key_absent() {
    let dir = quick_scratch();
    let peer = common::node::reserved_address().to_string();
    let launch = node_on(&dir).env("ASPEN_CLUSTER__PEER_LISTEN", peer);
    let mut node = launch.env("ASPEN_CLUSTER__JOIN", "true").start();
    let address = node.ready();
    let response = send(address, "POST", "/read", r#"{"key":"k"}"#);
    assert_refused(&response, 502, "waits to be added");
    assert_eq!(get(address, "/leader").json(), json!({"leader": null}));
    assert!(!get(address, "/metrics").body.contains("current_leader"));
    assert_eq!(get(address, "/status").json()["requests"]["failed"], 1);
}

#[test]
fn a_write_that_is_malformed_or_over_a_limit_changes_nothing() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let multi = |pairs: Value| json!({"SetMulti": {"pairs": pairs}});
    for (command, status, words) in [
        (json!({}), 400, "either"),
        (json!({"Delete": {"key": "k"}}), 422, "Delete"),
        (json!({"Set": {"key": "k"}}), 422, "value"),
        (multi(json!([["k"]])), 422, "length"),
        (
            multi(json!([["k", "v"], ["k".repeat(4097), "v"]])),
            413,
            "4096",
        ),
        (multi(json!(vec![["k", "v"]; 1025])), 413, "1024"),
    ] {
        let body = json!({ "command": command });
        assert_refused(
            &send_request(address, "POST", "/write", Some(&body)),
            status,
            words,
        );
    }
    assert_refused(&send(address, "POST", "/write", "{"), 400, "body");
    assert_eq!(value(address, "k"), None);
}

#[test]
fn a_write_that_a_proxy_repeats_happens_once() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let mut client = common::client::Client::new(node.ready());
    let body = json!({"command": {"Set": {"key": "a\0b", "value": "v"}}});
    for replayed in [None, Some("true")] {
        let response =
            client.request_with("POST", "/write", "Idempotency-Key: once\r\n", Some(&body));
        let response = response.unwrap();
        assert_eq!(response.json(), body);
        assert_eq!(response.header("idempotent-replayed"), replayed);
    }
}

#[test]
fn every_route_needs_its_token_and_refuses_other_sites() {
    let dir = quick_scratch();
    let mut node = node_on(&dir)
        .env("ASPEN_HTTP__TOKEN", "the-token-of-clients")
        .env("ASPEN_HTTP__ADMIN_TOKEN", "the-token-of-admins")
        .start();
    let address = node.ready();
    wait_until_ready(address);
    let client = ("Authorization", "Bearer the-token-of-clients");
    let admin = ("Authorization", "Bearer the-token-of-admins");
    let here = ("Host", "localhost");
    // The requests have no content type, which a route with a body refuses.
    for (method, path, token, status) in [
        ("POST", "/read", client, 415),
        ("POST", "/write", client, 415),
        ("GET", "/leader", client, 200),
        ("GET", "/raft-metrics", client, 200),
        ("GET", "/node-info", client, 410),
        ("GET", "/cluster-ticket", client, 410),
        ("POST", "/trigger-snapshot", admin, 200),
        ("POST", "/v1/trigger-snapshot", admin, 200),
        ("POST", "/init", admin, 415),
        ("POST", "/add-learner", admin, 415),
        ("POST", "/change-membership", admin, 415),
        ("POST", "/admin/promote-learner", admin, 415),
        ("POST", "/add-peer", admin, 410),
    ] {
        let with = |headers: &[(&str, &str)]| request(address, method, path, headers);
        assert_eq!(with(&[here, token]).status, status, "{path}");
        let anonymous = with(&[here]);
        assert_refused(&anonymous, 401, "token");
        assert_eq!(anonymous.header("www-authenticate"), Some("Bearer"));
        assert_refused(&with(&[("Host", "other.example"), token]), 403, "Host");
        let origin = ("Origin", "https://other.example");
        assert_refused(&with(&[here, origin, token]), 403, "Origin");
        if token == admin {
            assert_refused(&with(&[here, client]), 403, "admin token");
            let site = ("Sec-Fetch-Site", "cross-site");
            assert_refused(&with(&[here, site, token]), 403, "another site");
        }
    }
}

/// Regression: behind nginx with `Host $host`, every legacy client got 403 after the upgrade.
#[test]
fn a_former_legacy_node_serves_its_clients_under_any_host_and_nothing_else() {
    let installation = recorded::Installation::unpack("sqlite");
    let mut node = installation.node(1).start();
    let address = node.ready();
    wait_until_ready(address);
    let ask = |method, path: &str, body: Value| {
        // An absolute target names the host, too.
        let target = format!("http://kv.example.org{path}");
        send(address, method, &target, &body.to_string())
    };
    let set = json!({"command": {"Set": {"key": "a", "value": "1"}}});
    assert_eq!(ask("POST", "/write", set).status, 200);
    assert_eq!(
        ask("POST", "/read", json!({"key": "a"})).json()["value"],
        "1"
    );
    let foreign = |method, path| request(address, method, path, &[("Host", "kv.example.org")]);
    for path in ["/health", "/metrics", "/leader"] {
        assert_eq!(foreign("GET", path).status, 200, "{path}");
    }
    for (method, path) in [
        ("GET", "/api/kv/a"),
        ("PUT", "/api/kv/a"),
        ("DELETE", "/api/kv/a"),
        ("GET", "/api/keys"),
        ("GET", "/admin/backup"),
        ("POST", "/trigger-snapshot"),
    ] {
        assert_eq!(foreign(method, path).status, 403, "{path}");
    }
    // A page that has rebound its own name to loopback.
    let of_page = [
        ("Host", "kv.example.org"),
        ("Origin", "http://kv.example.org"),
    ];
    for path in ["/read", "/write"] {
        assert_eq!(request(address, "POST", path, &of_page).status, 403);
    }
    node.stop().with(0);
}
