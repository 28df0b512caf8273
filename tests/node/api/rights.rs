//! Clients with rights of their own.

use std::net::SocketAddr;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use common::client::{Client, eventually, until};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::scratch;
use common::node::Response;
use common::paths::ctl_program;
use common::{Run, finished};
use serde_json::{Value, json};

/// Each token is a name and this.
const SECRET: &str = "-0123456789abcdef";
const SETTINGS: &str = r#"token = "all-0123456789abcdef"
admin_token = "admin-0123456789abcdef"
clients.shop = { token = "shop-0123456789abcdef", read = ["common/"], write = ["shop/", "store/"] }
clients.twin = { token = "twin-0123456789abcdef", write = ["shop/"] }
clients.reader = { token = "reader-0123456789abcdef", read = [""] }
clients.other = { token = "other-0123456789abcdef", write = ["other/"] }
clients.monitor = { token = "monitor-0123456789abcdef", monitor = true }
"#;

pub(crate) fn started(nodes: usize) -> Cluster {
    let mut cluster = Cluster::slow_to_elect(&vec!["sqlite"; nodes]);
    cluster.settings[1] = SETTINGS.to_owned();
    cluster.started()
}

pub(crate) fn header(who: &str) -> String {
    match who {
        "nobody" => String::new(),
        _ => format!("Authorization: Bearer {who}{SECRET}\r\n"),
    }
}

fn basic_header(who: &str) -> String {
    let pair = STANDARD.encode(format!("anyone:{who}{SECRET}"));
    format!("Authorization: Basic {pair}\r\n")
}

/// `request` is a method and a target.
fn send_request(address: SocketAddr, headers: &str, request: &str, body: &Value) -> Response {
    let ((method, target), body) = (
        request.split_once(' ').unwrap(),
        Some(body).filter(|it| !it.is_null()),
    );
    let once = || {
        Client::new(address)
            .request_with(method, target, headers, body)
            .unwrap()
    };
    until(once, |response| response.status != 503)
}

fn metrics(address: SocketAddr) -> String {
    send_request(address, &header("monitor"), "GET /metrics", &Value::Null).body
}

const EVERYBODY: &str = "nobody wrong monitor other reader shop all admin";

/// Who may use a route on the key `shop/k`, and the query and the body for that.
fn rule(method: &str, path: &str) -> (&'static str, &'static str, Value) {
    let (readers, writers) = ("reader shop all admin", "shop all admin");
    let pair = json!({"key": "shop/k", "value": "v"});
    match (method, path) {
        (_, "/" | "/health" | "/livez" | "/readyz") => (EVERYBODY, "", Value::Null),
        (_, "/metrics" | "/status") => ("monitor all admin", "", Value::Null),
        ("GET", "/api/kv/{key}" | "/api/raw/{key}") => (readers, "", Value::Null),
        ("GET", "/api/kv" | "/api/keys" | "/api/count") => (readers, "?prefix=shop/", Value::Null),
        ("GET", "/api/watch") => (readers, "?key=shop/k&wait=0", Value::Null),
        ("POST", "/read") => (readers, "", pair),
        ("POST" | "PUT", "/api/kv/{key}" | "/api/raw/{key}") => {
            (writers, "", json!({"value": "v"}))
        }
        ("DELETE", "/api/kv/{key}" | "/api/raw/{key}") => (writers, "", Value::Null),
        ("POST", "/api/kv") => (writers, "", json!({"set": [pair]})),
        ("POST", "/write") => (writers, "", json!({"command": {"Set": pair}})),
        (_, "/openapi.json") => ("other reader shop all admin", "", Value::Null),
        (_, "/leader" | "/raft-metrics" | "/node-info" | "/cluster-ticket") => {
            ("all admin", "", Value::Null)
        }
        (
            _,
            "/init" | "/add-learner" | "/add-peer" | "/change-membership" | "/trigger-snapshot",
        ) => ("admin", "", Value::Null),
        _ if path.starts_with("/admin/") => ("admin", "", Value::Null),
        _ => panic!("{method} {path} has no rule"),
    }
}

#[test(slow)]
fn every_route_admits_exactly_the_tokens_of_its_rule() {
    let cluster = started(1);
    let address = cluster.address(1);
    let description =
        send_request(address, &header("all"), "GET /openapi.json", &Value::Null).json();
    let mut paths = Vec::from_iter(description["paths"].as_object().unwrap());
    paths.sort_by_key(|(path, _)| *path == "/admin/shutdown");
    for (path, methods) in paths {
        for method in methods
            .as_object()
            .unwrap()
            .keys()
            .map(|it| it.to_uppercase())
        {
            let (allowed, query, body) = rule(&method, path);
            let request = format!("{method} /v1{path}{query}")
                // Its body is not text.
                .replace("GET /v1/admin/backup", "HEAD /v1/admin/backup")
                .replace("{key}", "shop/k")
                .replace("{id}", "9");
            for who in EVERYBODY.split(' ') {
                let basic = send_request(address, &basic_header(who), &request, &body);
                let expected = match who {
                    _ if allowed.contains(who) => None,
                    "nobody" | "wrong" => Some(401),
                    _ => Some(403),
                };
                let status = send_request(address, &header(who), &request, &body).status;
                assert_eq!(
                    Some(status).filter(|it| [401, 403].contains(it)),
                    expected,
                    "{who}: {request}"
                );
                // Elsewhere, a Basic password counts as no token.
                let expected_for_basic = if path.starts_with("/api/raw/") || allowed == EVERYBODY {
                    expected
                } else {
                    Some(401)
                };
                assert_eq!(
                    Some(basic.status).filter(|status| [401, 403].contains(status)),
                    expected_for_basic,
                    "{who} with Basic: {request}"
                );
                let challenge = (basic.status == 401).then_some("Bearer");
                assert_eq!(basic.header("www-authenticate"), challenge, "{request}");
            }
        }
    }
}

#[test]
fn no_member_lets_a_request_reach_beyond_its_prefixes() {
    let cluster = started(2);
    let pair = |key| json!({"key": key, "value": "v"});
    let own = [pair("shop/k")];
    let denied = [
        ("GET /api/kv/shop", Value::Null),
        ("GET /api/kv", Value::Null),
        ("GET /api/kv?prefix=shop&after=shop/", Value::Null),
        ("GET /api/watch?prefix=shop", Value::Null),
        ("GET /api/keys?prefix=shop", Value::Null),
        ("GET /api/count", Value::Null),
        ("DELETE /api/kv/common%2Fk", Value::Null),
        (
            "PUT /api/kv/common/k",
            json!({"value": "v", "expect": null}),
        ),
        ("PUT /api/kv/common/k", json!({"value": "v", "ttl": 5})),
        ("POST /api/kv", json!({"set": [own[0], pair("common/k")]})),
        ("POST /api/kv", json!({"set": own, "delete": ["common/k"]})),
        (
            "POST /api/kv",
            json!({"set": own, "expect": [pair("other/k")]}),
        ),
        (
            "POST /api/kv",
            json!({"delete": ["common/k"], "expect": own}),
        ),
        (
            "POST /write",
            json!({"command": {"SetMulti": {"pairs": [["shop/k", "v"], ["", "v"]]}}}),
        ),
    ];
    for id in cluster.ids() {
        let address = cluster.address(id);
        for (request, body) in &denied {
            assert_eq!(
                send_request(address, &header("shop"), request, body).status,
                403,
                "{request} {body}"
            );
        }
        let readable = json!({"set": own, "expect": [pair("common/k")]});
        assert_eq!(
            send_request(address, &header("shop"), "POST /api/kv", &readable).status,
            409
        );
        assert_eq!(
            send_request(address, &header("all"), "GET /api/kv", &Value::Null).json()["pairs"],
            json!([])
        );
        assert!(metrics(address).contains("aspen_http_denied_total{client=\"shop\"} 14\n"));
        eventually("both reasons", || {
            cluster.logged(id, "the client shop is denied") >= 2
        });
        assert_eq!(
            cluster.logged(id, SECRET) + cluster.logged(id, "common/k"),
            0
        );
    }
}

#[test]
fn each_client_has_its_own_idempotency_keys() {
    let cluster = started(2);
    let index = |id, who| {
        let headers = format!("{}Idempotency-Key: {}\r\n", header(who), "k".repeat(255));
        let response = send_request(
            cluster.address(id),
            &headers,
            "PUT /api/kv/shop/k",
            &json!({"value": "v"}),
        );
        response.json()["index"].as_u64().unwrap()
    };
    let [first, again] = [1, 2].map(|id| ["shop", "twin", "all"].map(|who| index(id, who)));
    assert!(
        first[0] < first[1] && first[1] < first[2] && again == first,
        "{first:?} {again:?}"
    );
}

#[test(slow)]
fn a_reload_ends_the_watches_that_have_lost_their_token_or_their_prefix_and_no_others() {
    let mut cluster = started(1);
    let address = cluster.address(1);
    let [mut replaced, mut narrowed, mut kept] =
        ["all", "reader", "shop"].map(|who| Events::open(address, "prefix=shop/", &header(who)));
    let poll = std::thread::spawn(move || {
        send_request(
            address,
            &header("all"),
            "GET /api/watch?wait=300",
            &Value::Null,
        )
    });
    eventually("the poll", || {
        metrics(address).contains("\naspen_watchers 4\n")
    });
    cluster.settings[1] = SETTINGS
        .replace("all-", "next-")
        .replace(r#"[""]"#, r#"["shop/a"]"#);
    cluster.configure(1, &cluster.members());
    cluster.reload(1);
    assert_eq!(poll.join().unwrap().status, 401);
    send_request(
        address,
        &header("next"),
        "PUT /api/kv/shop/k",
        &json!({"value": "v"}),
    );
    assert_eq!(kept.next().unwrap()["changes"][0]["value"], "v");
    for (events, code) in [
        (&mut replaced, "unauthorized"),
        (&mut narrowed, "forbidden"),
    ] {
        assert_eq!(events.next().unwrap()["error"]["code"], code);
        assert_eq!(events.next(), None);
    }
}

/// Every kind of write that takes several keys, with `keys` in each of its lists in turn. `shop`
/// may write all other keys.
fn writes_of_several(keys: &[&str]) -> Vec<(&'static str, Value)> {
    let pairs = Vec::from_iter(keys.iter().map(|key| json!({"key": key, "value": "v"})));
    let expiring = keys
        .iter()
        .map(|key| json!({"key": key, "value": "v", "ttl": 60}));
    let legacy = Vec::from_iter(keys.iter().map(|key| [*key, "v"]));
    let set = json!([{"key": "shop/set", "value": "v"}]);
    let delete = json!(["shop/delete"]);
    let expect = json!([{"key": "shop/expect", "value": null}]);
    let batches = [
        json!({"set": pairs}),
        json!({"delete": keys}),
        json!({"expect": pairs}),
        json!({"set": Vec::from_iter(expiring)}),
        json!({"set": pairs, "delete": delete}),
        json!({"set": set, "delete": keys}),
        json!({"set": pairs, "delete": delete, "expect": expect}),
        json!({"set": set, "delete": keys, "expect": expect}),
        json!({"set": set, "delete": delete, "expect": pairs}),
    ];
    let mut writes = Vec::from(batches.map(|batch| ("POST /api/kv", batch)));
    writes.push((
        "POST /write",
        json!({"command": {"SetMulti": {"pairs": legacy}}}),
    ));
    writes
}

fn last_log_index(address: SocketAddr) -> Value {
    let status = send_request(address, &header("monitor"), "GET /status", &Value::Null).json();
    assert!(status["last_log_index"].is_u64(), "{status}");
    status["last_log_index"].clone()
}

/// A node whose Raft log grows only by the requests of the test.
fn settled() -> Cluster {
    let cluster = started(1);
    let address = cluster.address(1);
    until(
        || send_request(address, &header("monitor"), "GET /status", &Value::Null),
        |status| status.json()["cluster_id"].is_string(),
    );
    let body = json!({"value": "v"});
    assert_eq!(
        send_request(address, &header("shop"), "PUT /api/kv/shop/k", &body).status,
        200
    );
    cluster
}

#[test(slow)]
fn a_foreign_key_at_any_place_of_any_write_is_refused_and_named() {
    let cluster = settled();
    let address = cluster.address(1);
    let before = last_log_index(address);
    let assert_refused = |request: &str, body: &Value, key: &str| {
        for more in ["", "Idempotency-Key: once\r\n"] {
            let response = send_request(address, &(header("shop") + more), request, body);
            let is_named = response.body.contains(&format!("the key \\\"{key}\\\""));
            assert!(
                response.status == 403 && is_named,
                "{request} {body}: {response:?}"
            );
        }
    };
    // The legacy route sorts its pairs, so the keys are in order. `shop/` and `store/` are allowed.
    let places = [
        ["other/k", "shop/a", "store/a"],
        ["shop/a", "sport/k", "store/a"],
        ["shop/a", "store/a", "toys/k"],
    ];
    for (place, keys) in places.iter().enumerate() {
        for (request, body) in writes_of_several(keys) {
            assert_refused(request, &body, keys[place]);
        }
    }
    for body in [
        json!({"value": "v"}),
        json!({"value": "v", "expect": null}),
        json!({"value": "v", "expect": "old"}),
        json!({"value": "v", "ttl": 60}),
        json!({"value": "v", "ttl": 60, "expect": null}),
    ] {
        assert_refused("PUT /api/kv/common/k", &body, "common/k");
        assert_refused("POST /api/kv/common/k", &body, "common/k");
    }
    assert_refused("DELETE /api/kv/common/k", &Value::Null, "common/k");
    let set = json!({"command": {"Set": {"key": "common/k", "value": "v"}}});
    assert_refused("POST /write", &set, "common/k");
    assert_eq!(last_log_index(address), before);
    for (request, body) in writes_of_several(&["shop/a", "shop/b", "store/a"]) {
        let response = send_request(address, &header("shop"), request, &body);
        assert!(
            [200, 409].contains(&response.status),
            "{body}: {response:?}"
        );
    }
}

/// Regression: such writes entered the Raft log, and one with conditions raised the feature level.
#[test(slow)]
fn a_client_that_may_only_read_cannot_write_even_without_keys() {
    let cluster = settled();
    let address = cluster.address(1);
    let before = last_log_index(address);
    let writes = [
        ("POST /api/kv", json!({})),
        ("POST /api/kv", json!({"set": [], "delete": []})),
        (
            "POST /api/kv",
            json!({"expect": [{"key": "shop/k", "value": "v"}]}),
        ),
        (
            "POST /write",
            json!({"command": {"SetMulti": {"pairs": []}}}),
        ),
    ];
    for (request, body) in &writes {
        let response = send_request(address, &header("reader"), request, body);
        assert_eq!(response.status, 403, "{body}: {response:?}");
    }
    assert_eq!(last_log_index(address), before);
    for (request, body) in &writes {
        let response = send_request(address, &header("shop"), request, body);
        assert_eq!(response.status, 200, "{body}: {response:?}");
    }
}

/// Runs `aspenctl` with the token of `who`, and with all nodes as its endpoints.
pub(crate) fn ctl_as(cluster: &Cluster, who: &str, arguments: &[&str]) -> Run {
    let dir = scratch();
    std::fs::write(dir.join("token"), format!("{who}{SECRET}")).unwrap();
    let mut command = Command::new(ctl_program());
    command.arg("--token-file").arg(dir.join("token"));
    for id in cluster.ids() {
        command.arg(format!("--endpoint=http://{}", cluster.address(id)));
    }
    finished(&command.args(arguments).output().unwrap())
}

#[test(slow)]
fn a_command_that_stops_at_a_foreign_key_names_it_and_advises_no_plain_retry() {
    let cluster = started(1);
    let dir = scratch();
    let keys = (0..1500)
        .map(|n| format!("shop/{n:04}"))
        .chain(["toys/k".to_owned()]);
    let rows = keys.map(|key| format!("{}\n", json!({"key": key, "value": "v"})));
    let file = dir.join("rows.jsonl");
    std::fs::write(&file, String::from_iter(rows)).unwrap();
    let import = ctl_as(&cluster, "shop", &["import", file.to_str().unwrap()]);
    let delete = ctl_as(
        &cluster,
        "reader",
        &["delete", "--prefix", "shop/", "--yes"],
    );
    for (run, done, key) in [
        (import, "after 1000 keys", "toys/k"),
        (delete, "after 0 keys", "shop/0000"),
    ] {
        assert_eq!(run.code, 77, "{run:?}");
        for part in [done, &format!("the key {key:?}"), "will stop there again"] {
            assert!(run.err.contains(part), "{part}: {run:?}");
        }
    }
}

/// The refusals for a token that the nodes have counted, in both of their metrics.
fn refusals(cluster: &Cluster) -> u64 {
    let mut count = 0;
    for id in cluster.ids() {
        let text = send_request(
            cluster.address(id),
            &header("admin"),
            "GET /metrics",
            &Value::Null,
        )
        .body;
        for line in text.lines() {
            let marks = [
                "aspen_http_denied_total{",
                "code=\"forbidden\"",
                "code=\"unauthorized\"",
            ];
            if marks.iter().any(|mark| line.contains(mark)) {
                count += line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap();
            }
        }
    }
    count
}

/// Regression: what `aspenctl` asks on the side was counted, and set off `AspenRefusals`.
#[test(slow)]
fn a_command_that_succeeds_counts_no_refusal_and_a_wrong_token_does() {
    let mut cluster = started(3);
    for command in [
        &["put", "shop/k", "v"][..],
        &["get", "shop/k"],
        &["list", "shop/"],
    ] {
        assert_eq!(ctl_as(&cluster, "shop", command).code, 0);
    }
    // If the leader does not answer `status`, a follower is asked for the leader's list of members.
    let probe = |address, who| {
        let headers = format!("{}User-Agent: aspenctl/0.4.0\r\n", header(who));
        send_request(address, &headers, "GET /admin/members", &Value::Null).status
    };
    assert_eq!(probe(cluster.address(1), "monitor"), 403);
    assert_eq!(refusals(&cluster), 0);
    for who in ["wrong", "nobody"] {
        assert_eq!(probe(cluster.address(1), who), 401);
    }
    assert_eq!(refusals(&cluster), 4);

    cluster.settings[1] = format!("admin_token = \"admin{SECRET}\"\nopen_keys = true\n");
    cluster.configure(1, &cluster.members());
    cluster.reload(1);
    eventually("the reload", || cluster.logged(1, "Reloaded: ") > 0);
    assert_eq!(probe(cluster.address(1), "nobody"), 401);
    assert_eq!(refusals(&cluster), 4);
    assert_eq!(probe(cluster.address(1), "wrong"), 401);
    assert_eq!(refusals(&cluster), 6);
}
