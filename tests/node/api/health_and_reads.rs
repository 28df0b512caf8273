//! The API of a node: health before and after a migration, keys of every
//! shape, and requests that are refused.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use common::fixture::{self, scratch};
use common::node::{Node, Response, exchange, get, node_on, parse, request};
use common::scenario::{Scenario, ScenarioCopy};
use common::seed::one_of;
use common::{client, each, read};

#[cfg(debug_assertions)]
const SLOW: &str = "ASPEN_TEST_SLOW_MS_PER_STEP";

/// A node that serves the legacy data.
fn serving(copy: &ScenarioCopy<'_>) -> (Node, SocketAddr) {
    let mut node = copy.launch().start();
    let address = node.ready();
    (node, address)
}

/// Percent-encodes every byte of `key`, also those that do not need it.
fn encoded(key: &str) -> String {
    key.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Asserts the headers that every response has.
fn assert_common_headers(response: &Response) {
    assert_eq!(
        response.header("x-content-type-options"),
        Some("nosniff"),
        "{response:?}"
    );
    assert_eq!(
        response.header("content-type"),
        Some("application/json"),
        "{response:?}"
    );
    assert_eq!(
        response.header("cache-control"),
        Some("no-store"),
        "{response:?}"
    );
}

/// A request that is refused with `status` and an error of `code`.
fn assert_refused(response: &Response, status: u16, code: &str) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(response.error_code(), code, "{response:?}");
    assert_common_headers(response);
}

#[test]
fn the_health_response_is_exactly_as_the_guide_shows() {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let (node, address) = serving(&copy);
    let response = client::healthy(address);
    assert_eq!(
        response.body,
        r#"{"status":"healthy","storage":"sqlite","last_applied":1234}"#
    );
    assert_common_headers(&response);
    for path in ["/livez", "/readyz"] {
        let response = get(address, path);
        assert_eq!(response.status, 200, "{path}");
        assert_common_headers(&response);
    }
    node.stop().with(0);
}

#[test(slow)]
fn a_node_without_a_majority_is_healthy_but_not_ready_and_serves_only_stale_reads() {
    for backend in one_of(["sqlite", "redb"]) {
        let scenario = Scenario::new("legacy", "plain", backend);
        let copy = scenario.copy();
        let (node, address) = serving(&copy);
        // `/health` covers the node's own storage. `/readyz` covers the majority.
        let health = format!(r#"{{"status":"healthy","storage":"{backend}","last_applied":1235}}"#);
        assert_eq!(client::healthy(address).body, health);
        let ready = get(address, "/readyz?verbose");
        assert_eq!(ready.status, 503, "{ready:?}");
        assert_eq!(ready.json()["checks"]["raft"]["status"], "degraded");
        let key = "/api/kv/user/afbc24be31077b2e";
        let stale = get(address, &format!("{key}?consistency=stale"));
        assert_eq!(stale.json()["value"], "value-1014");
        assert_eq!(get(address, key).status, 503);
        let write = client::send_request(
            address,
            "PUT",
            key,
            Some(&serde_json::json!({ "value": "v" })),
        );
        assert_refused(&write, 503, "no_leader");
        node.stop().with(0);
    }
}

#[test]
fn health_names_the_other_backends_too() {
    for (backend, name) in [("memory", "memory"), ("redb", "redb")] {
        let dir = scratch();
        let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let body = client::healthy(node.ready()).body;
        let expected = format!(r#"{{"status":"healthy","storage":"{name}","last_applied":2}}"#);
        assert_eq!(body, expected);
        node.stop().with(0);
    }
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no slow copies
fn during_a_migration_health_reports_progress_and_other_requests_get_503() {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let address = common::node::reserved_address();
    let launch = common::node::bare_node().config(&copy.config());
    let launch = launch
        .env("ASPEN_DATA_DIR", copy.data())
        .env("ASPEN_STORAGE_BACKEND", "sqlite");
    let launch = launch.env("ASPEN_HTTP_ADDR", address.to_string());
    let mut node = launch.env(SLOW, "200").start();
    // The copy takes twelve seconds. Its progress is reported within one.
    assert!(node.wait_for_notification(": copy"));
    let health = get(address, "/health");
    assert_eq!(health.status, 503, "{health:?}");
    assert_eq!(health.header("retry-after"), Some("1"));
    assert_common_headers(&health);
    let progress = health.json();
    assert_eq!(progress["status"], "migrating");
    assert_eq!(progress["phase"], "copy");
    assert!(
        progress["percent"]
            .as_u64()
            .is_some_and(|percent| percent < 100),
        "{progress}"
    );
    assert_eq!(progress["checks"]["storage"]["total"], 1234);
    let steps = get(address, "/livez?verbose").json()["steps"].take();
    let state = |name: &str| {
        let step = steps
            .as_array()
            .unwrap()
            .iter()
            .find(|step| step["name"] == name);
        step.unwrap()["state"].clone()
    };
    let states = ["check", "copy", "verify"].map(state);
    assert_eq!(states, ["done", "under_way", "to_come"]);
    for path in ["/api/kv/test_key", "/api/kv/a/b", "/no/such/route"] {
        let response = get(address, path);
        assert_refused(&response, 503, "unavailable");
        assert_eq!(response.header("retry-after"), Some("1"));
    }
    assert_eq!(get(address, "/livez").status, 200);
    assert_eq!(get(address, "/readyz").status, 503);
    node.ready();
    client::healthy(address);
    node.stop().with(0);
}

#[test(slow)]
fn keys_with_any_characters_can_be_read() {
    for (set, name) in [("golden", "unicode-redb-2.6-unclean"), ("legacy", "plain")] {
        for backend in one_of(["sqlite", "redb"]) {
            let scenario = Scenario::new(set, name, backend);
            let copy = scenario.copy();
            let (node, address) = serving(&copy);
            let state = fixture::one(set, name);
            // Most fixtures are one node of three, without a majority, so the reads are stale.
            let rows = state.state().listed_rows.as_ref();
            // A path cannot name the empty key.
            let rows = rows
                .into_iter()
                .flatten()
                .filter(|(key, _)| !key.is_empty());
            let mut found = 0;
            for (key, value) in rows {
                let response = get(
                    address,
                    &format!("/api/kv/{}?consistency=stale", encoded(key)),
                );
                assert_eq!(response.status, 200, "{key:?}: {response:?}");
                assert_eq!(response.json()["key"], *key);
                assert_eq!(response.json()["value"], *value);
                assert_common_headers(&response);
                found += 1;
            }
            assert!(found > 20 || set == "legacy", "{found}");
            node.stop().with(0);
        }
    }
}

#[test]
fn a_key_in_a_path_is_percent_decoded_once_and_not_normalized() {
    let pairs = |keys: &[&str]| -> Vec<(String, String)> {
        keys.iter()
            .map(|&key| (key.to_owned(), format!("value of {key}")))
            .collect()
    };
    let keys = [
        "a/b", "a//b/", "a b", "a+b", "50%", "%2F", "..", "../x", "?q=1", "ä", "nul\0nul",
    ];
    let scenario = Scenario::of_rows(&pairs(&keys));
    let copy = scenario.copy();
    let (node, address) = serving(&copy);
    for (target, key) in [
        ("a/b", "a/b"),
        ("a%2Fb", "a/b"),
        ("a%2fb", "a/b"),
        ("a//b/", "a//b/"),
        ("a%20b", "a b"),
        ("a+b", "a+b"),
        ("50%25", "50%"),
        ("%252F", "%2F"),
        ("..", ".."),
        ("../x", "../x"),
        ("%2E%2E/x", "../x"),
        ("%3Fq=1", "?q=1"),
        ("%C3%A4", "ä"),
        ("nul%00nul", "nul\0nul"),
        ("a/b?consistency=stale", "a/b"),
    ] {
        let response = get(address, &format!("/api/kv/{target}"));
        assert_eq!(response.status, 200, "{target}: {response:?}");
        assert_eq!(response.json()["key"], key, "{target}");
        assert_eq!(response.json()["value"], format!("value of {key}"));
    }
    for target in ["a", "a/", "a/b/", "A/b", "a%252Fb", "%61%00", "b"] {
        assert_refused(
            &get(address, &format!("/api/kv/{target}")),
            404,
            "key_not_found",
        );
    }
    for target in ["%FF", "a%C3", "%ED%A0%80"] {
        assert_refused(
            &get(address, &format!("/api/kv/{target}")),
            400,
            "bad_request",
        );
    }
    node.stop().with(0);
}

#[test]
fn unknown_paths_and_methods_get_json_errors() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for path in [
        "/index.html",
        "/api",
        "/api/kv/",
        "/health/",
        "/HEALTH",
        "/healthz",
        "//health",
    ] {
        assert_refused(&get(address, path), 404, "no_such_route");
    }
    for (method, path, allowed) in [
        ("POST", "/health", "GET,HEAD"),
        ("DELETE", "/livez", "GET,HEAD"),
        ("PUT", "/readyz", "GET,HEAD"),
        ("BREW", "/health", "GET,HEAD"),
    ] {
        let response = request(address, method, path, &[("Host", "localhost")]);
        assert_refused(&response, 405, "method_not_allowed");
        assert_eq!(response.header("allow"), Some(allowed), "{method} {path}");
    }
    let head = request(address, "HEAD", "/livez", &[("Host", "localhost")]);
    assert_eq!((head.status, head.body.as_str()), (200, ""));
    node.stop().with(0);
}

#[test]
fn a_foreign_host_is_refused_on_loopback() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let port = address.port();
    let local = [
        format!("localhost:{port}"),
        address.to_string(),
        "[::1]:1".to_owned(),
    ];
    for host in local {
        let response = request(address, "GET", "/health", &[("Host", &host)]);
        assert!(
            [200, 503].contains(&response.status),
            "{host}: {response:?}"
        );
    }
    for host in [
        "evil.example",
        "evil.example:80",
        "localhost.evil.example",
        "10.0.0.1",
        "0.0.0.0",
    ] {
        for path in ["/health", "/api/kv/x", "/nothing"] {
            let response = request(address, "GET", path, &[("Host", host)]);
            assert_refused(&response, 403, "host_not_allowed");
        }
        // An absolute target, as proxies send it, overrides `Host` (RFC 9112, 3.2.2).
        let target = format!("http://{host}/health");
        let response = request(address, "GET", &target, &[("Host", "localhost")]);
        assert_refused(&response, 403, "host_not_allowed");
    }
    let two = [("Host", "localhost"), ("Host", "evil.example")];
    let response = request(address, "GET", "/health", &two);
    assert!([400, 403].contains(&response.status), "{response:?}");
    node.stop().with(0);
}

#[test]
fn one_connection_serves_many_requests_and_malformed_requests_do_not_harm_the_node() {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let (node, address) = serving(&copy);
    let mut stream = TcpStream::connect(address).unwrap();
    for n in 0..50 {
        let close = if n == 49 { "Connection: close\r\n" } else { "" };
        write!(
            stream,
            "GET /livez HTTP/1.1\r\nHost: localhost\r\n{close}\r\n"
        )
        .unwrap();
    }
    let mut responses = String::new();
    stream.read_to_string(&mut responses).unwrap();
    assert_eq!(responses.matches("HTTP/1.1 200 OK").count(), 50);
    for rubbish in [
        "\0\0\0\0\r\n\r\n",
        "GET\r\n\r\n",
        "GET /health HTTP/9.9\r\n\r\n",
        "\u{16}\u{3}\u{1}",
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(rubbish.as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response);
        assert!(
            response.is_empty() || parse(&response).status == 400,
            "{response}"
        );
    }
    client::healthy(address);
    node.stop().with(0);
}

/// Regression: each read consistency has its own queue, and an empty queue kept a connection of the
/// pool. With no more connections than queues, no read was served.
#[test(slow)]
fn many_readers_share_a_small_pool() {
    let rows: Vec<_> = (0..50)
        .map(|n| (format!("key-{n}"), format!("value-{n}")))
        .collect();
    let scenario = Scenario::of_rows(&rows);
    for size in ["1", "2"] {
        let copy = scenario.copy();
        let launch = copy.launch().env("ASPEN_CLUSTER__SQLITE__POOL_SIZE", size);
        let mut node = launch.start();
        let address = node.ready();
        std::thread::scope(|scope| {
            for reader in 0..16 {
                let query = ["", "?consistency=lease", "?consistency=stale"][reader % 3];
                let rows = &rows;
                scope.spawn(move || {
                    for (key, value) in rows {
                        let response = get(address, &format!("/api/kv/{key}{query}"));
                        assert_eq!(response.json()["value"], *value, "{response:?}");
                    }
                });
            }
        });
        each(
            &rows,
            |(key, _)| key.clone(),
            |(key, value)| {
                assert_eq!(
                    get(address, &format!("/api/kv/{key}")).json()["value"],
                    *value
                );
            },
        );
        node.stop().with(0);
        assert_eq!(copy.outcome(), scenario.copy().complete());
    }
}

/// Regression: Python's http.client and many others send the whole body before they read. They got
/// a broken pipe instead of a response.
#[test]
fn a_client_that_sends_too_large_a_body_before_it_reads_still_gets_413() {
    const MEGABYTES: usize = 20;
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let mut stream = TcpStream::connect(node.ready()).unwrap();
    write!(
        stream,
        "PUT /api/kv/key HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n",
        MEGABYTES << 20
    )
    .unwrap();
    for _ in 0..MEGABYTES {
        stream.write_all(&vec![b' '; 1 << 20]).unwrap();
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let response = parse(&response);
    let code = response.error_code();
    assert_eq!((response.status, &*code), (413, "body_too_large"));
    node.stop().with(0);
}

/// SQLite's locks belong to the process. If the node opens and closes the file outside SQLite, it
/// loses them. Another reader then deletes the write-ahead log when it closes.
#[test]
fn a_reader_in_another_process_does_not_remove_the_nodes_write_ahead_log() {
    let scenario = Scenario::alone("sqlite");
    let copy = scenario.copy();
    let (node, address) = serving(&copy);
    // Opens the whole pool.
    std::thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| assert_eq!(get(address, "/api/kv/nothing").status, 404));
        }
    });
    let database = copy.data().join("state-machine.db");
    let log = copy.data().join("state-machine.db-wal");
    assert!(log.exists());
    let count = read::query(&database, "SELECT count(*) FROM state_machine_kv");
    assert_eq!(count, [["1234"]]);
    assert!(log.exists(), "the log of a running node is gone");
    node.stop().with(0);
    assert!(!log.exists());
}

/// The prefix `/v1` is for clients that want a stable API. Both forms pass the same checks.
#[test]
fn the_prefix_v1_changes_no_response_and_a_head_request_gets_no_body() {
    let dir = scratch();
    let token = "a-token-of-some-length";
    let mut node = node_on(&dir).env("ASPEN_HTTP__TOKEN", token).start();
    let address = node.ready();
    let bearer = format!("Bearer {token}");
    let known = [("Host", "localhost"), ("Authorization", &bearer)];
    for path in [
        "/health",
        "/api/kv/none?consistency=stale",
        "/admin/members",
        "/none",
        "/admin",
    ] {
        for headers in [&known[..1], &known] {
            let plain = request(address, "GET", path, headers);
            let prefixed = request(address, "GET", &format!("/v1{path}"), headers);
            let content = |response: &Response| (response.status, response.body.clone());
            assert_eq!(content(&prefixed), content(&plain), "{path}");
            let head = request(address, "HEAD", &format!("/v1{path}"), headers);
            assert_eq!((head.status, &*head.body), (plain.status, ""), "{path}");
            let length = head.header("content-length");
            assert_eq!(length, plain.header("content-length"), "{path}");
        }
    }
    node.stop().with(0);
}

/// Regression: the response was a JSON syntax error at the first byte.
#[test]
fn a_compressed_body_gets_415_and_the_response_names_the_accepted_encoding() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let put = |encoding| {
        let headers = [
            ("Content-Type", "application/json"),
            ("Content-Encoding", encoding),
        ];
        let (head, body) = exchange(address, "PUT", "/api/kv/key", &headers, r#"{"value":"v"}"#);
        parse(&format!(
            "{head}\r\n\r\n{}",
            String::from_utf8(body).unwrap()
        ))
    };
    let refused = put("gzip");
    assert_refused(&refused, 415, "unsupported_encoding");
    assert_eq!(refused.header("accept-encoding"), Some("identity"));
    assert_eq!(put("identity").status, 200);
    node.stop().with(0);
}
