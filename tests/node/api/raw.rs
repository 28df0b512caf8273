//! `/api/raw/KEY`: plain values, and their conditions.

use std::net::SocketAddr;

use common::client::{put, send_request, until, value};
use common::cluster::Cluster;
use common::fixture::quick_scratch;
use common::node::{Response, exchange, get, node_on, parse};
use common::paths::node_program;
use common::previous_release::previous_release;
use serde_json::json;

const MAX_VALUE_BYTES: usize = 8 << 20;

/// `request` is a method and a key. It is repeated as a proxy would.
pub(super) fn raw(
    address: SocketAddr,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response {
    let (method, key) = request.split_once(' ').unwrap();
    let once = || {
        let (head, body) = exchange(address, method, &format!("/api/raw/{key}"), headers, body);
        parse(&format!(
            "{head}\r\n\r\n{}",
            String::from_utf8(body).unwrap()
        ))
    };
    until(once, |response| ![503, 504].contains(&response.status))
}

fn tag(response: &Response) -> &str {
    response.header("etag").expect(&response.body)
}

#[test]
fn a_value_comes_back_byte_for_byte_as_plain_text() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for text in ["\u{feff}<script>\"ü\\\0\r\n", ""] {
        let written = raw(
            address,
            "PUT a%2Fb?ID=1",
            &[("Content-Type", "text/html")],
            text,
        );
        assert_eq!(value(address, "a/b").as_deref(), Some(text));
        for (request, body) in [("GET a/b?consistency=stale", text), ("HEAD a/b", "")] {
            let read = raw(address, request, &[], "");
            assert_eq!((&*read.body, tag(&read)), (body, tag(&written)));
            assert_eq!(
                read.header("content-length"),
                Some(&*text.len().to_string())
            );
            assert_eq!(
                read.header("content-type"),
                Some("text/plain; charset=utf-8")
            );
            assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
            let same = raw(address, request, &[("If-None-Match", tag(&read))], "");
            assert_eq!(
                (same.status, &*same.body, tag(&same)),
                (304, "", tag(&read))
            );
            assert_eq!(same.header("content-length"), None);
        }
    }
    let sha256 = "\"ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad\"";
    assert_eq!(tag(&raw(address, "PUT k?ttl=600", &[], "abc")), sha256);
    assert_eq!(get(address, "/api/kv/k").json()["ttl"], 600);
    for held in ["holder".to_owned(), "long".repeat(2000)] {
        for request in ["PUT lock?absent=true", "PUT lock?absent=true&ttl=600"] {
            assert_eq!(raw(address, request, &[], &held).status, 200);
            let refused = raw(address, request, &[], "other");
            assert_eq!((refused.status, &refused.body), (409, &held));
            assert_eq!(raw(address, "DELETE lock?ID=1", &[], "ignored").status, 200);
        }
    }
}

#[test]
fn json_is_the_only_other_type_that_a_value_is_sent_as() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let page = "<script>alert(1)</script>";
    let written = raw(address, "PUT k", &[], page);
    for (request, header, status, body) in [
        ("GET k?type=json", ("Accept", "text/html"), 200, page),
        ("HEAD k?type=json", ("Accept", "*/*"), 200, ""),
        ("GET k?type=json", ("If-None-Match", tag(&written)), 304, ""),
    ] {
        let read = raw(address, request, &[header], "");
        assert_eq!((read.status, &*read.body), (status, body));
        assert_eq!(tag(&read), tag(&written));
        assert_eq!(read.header("content-type"), Some("application/json"));
        assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
    }
    for query in [
        "type=html",
        "type=text/html",
        "type=",
        "type=json&type=html",
    ] {
        let refused = raw(address, &format!("GET k?{query}"), &[], "");
        assert_eq!(refused.status, 400, "{query}");
    }
}

#[test]
fn a_request_changes_the_key_only_if_it_is_valid_and_its_conditions_hold() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let old = raw(address, "PUT k", &[], "old");
    let (old, other, none) = (tag(&old), "\"other\"", ("Accept", "*/*"));
    let cases = [
        ("PUT k", ("If-Match", old), 200),
        ("PUT k?ttl=600", ("If-Match", old), 200),
        ("PUT k", ("If-Match", "*"), 200),
        ("PUT k", ("If-None-Match", other), 200),
        ("DELETE k", ("If-Match", old), 200),
        ("PUT k", ("If-Match", other), 412),
        ("PUT k", ("If-None-Match", "*"), 412),
        ("PUT k", ("If-None-Match", old), 412),
        ("PUT missing", ("If-Match", "*"), 412),
        ("DELETE k", ("If-Match", other), 412),
        ("DELETE k", ("If-None-Match", "*"), 412),
        ("DELETE missing", ("If-Match", old), 412),
        ("GET k", ("If-Match", other), 412),
        ("GET missing", ("If-Match", old), 404),
        ("DELETE missing", none, 404),
        ("POST k", none, 405),
        ("PUT k", ("If-Match", old.trim_matches('"')), 400),
        (
            "PUT k",
            ("If-Unmodified-Since", "Thu, 01 Jan 2026 00:00:00 GMT"),
            400,
        ),
        ("PUT k", ("Content-Range", "bytes 3-5/6"), 400),
        ("PUT k", ("Content-Encoding", "gzip"), 415),
        ("PUT k?absent=true", ("If-Match", old), 400),
        ("PUT k?absnet=true", none, 400),
        ("PUT k?ttl=0", none, 400),
        ("PUT k%00", ("If-Match", old), 400),
    ];
    for (n, (request, header, status)) in cases.into_iter().enumerate() {
        for second in [none, ("Idempotency-Key", &n.to_string())] {
            put(address, "k", "old");
            let response = raw(address, request, &[header, second], "new");
            assert_eq!(response.status, status, "{request} {header:?}");
            let expected = match (request, status) {
                ("DELETE k", 200) => None,
                (_, 200) => Some("new"),
                _ => Some("old"),
            };
            assert_eq!(
                value(address, "k").as_deref(),
                expected,
                "{request} {header:?}"
            );
        }
    }
}

#[test(slow)]
fn a_retry_on_another_node_gets_the_first_result_under_a_leader_of_the_previous_release() {
    let Some(previous) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    cluster.program = previous;
    cluster.start(1);
    cluster.program = node_program().into();
    let [first, second] = [2, 3].map(|id| cluster.start(id));
    until(
        || send_request(first, "POST", "/admin/leader", Some(&json!({"id": 1}))),
        |response| response.status == 200,
    );
    for (request, bytes) in [
        ("PUT k", MAX_VALUE_BYTES),
        ("PUT k?ttl=600", 1),
        ("DELETE k", 1),
    ] {
        let [old, new] = ["o", "n"].map(|letter| letter.repeat(bytes));
        let stored = raw(first, "PUT k", &[], &old);
        let write = |address, name: &str, tag: &str| {
            let name = format!("\"{name} {request}\"");
            raw(
                address,
                request,
                &[("If-Match", tag), ("Idempotency-Key", &name)],
                &new,
            )
        };
        let won = write(first, "winner", tag(&stored));
        assert_eq!(won.status, 200, "{won:?}");
        assert_eq!(write(first, "loser", tag(&stored)).status, 412);
        for since in ["changed", &old] {
            raw(first, "PUT k", &[], since);
            let again = write(second, "winner", tag(&stored));
            assert_eq!(again.header("idempotent-replayed"), Some("true"));
            for name in ["etag", "aspen-index"] {
                assert_eq!(again.header(name), won.header(name), "{again:?}");
            }
            assert_eq!(write(second, "loser", tag(&stored)).status, 412);
            assert!(raw(second, "GET k", &[], "").body == since);
        }
        assert_eq!(write(second, "winner", "\"other\"").status, 422);
    }
    let too_large = raw(first, "PUT k", &[], &"x".repeat(MAX_VALUE_BYTES + 1));
    assert_eq!(too_large.error_code(), "value_too_large");
}

#[test(slow)]
fn concurrent_writes_fail_only_if_their_conditions_do_and_happen_once() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "counter", "0");
    let began = put(address, "exists", "");
    let twice = |request: &str, tag: &str, name: &str, body: &str| {
        let headers = [("If-Match", tag), ("Idempotency-Key", name)];
        let [first, again] = [(); 2].map(|()| raw(address, request, &headers, body));
        assert_eq!(first.header("aspen-index"), again.header("aspen-index"));
        first.status
    };
    let client = |id: u32| {
        for name in (0..10).map(|n| format!("{id}-{n}")) {
            assert_eq!(twice("PUT exists", "*", &name, &name), 200);
        }
        let increments = (0..).filter(|n| {
            let read = raw(address, "GET counter", &[], "");
            let next = (read.body.parse::<u32>().unwrap() + 1).to_string();
            twice("PUT counter", tag(&read), &format!("{id}+{n}"), &next) != 412
        });
        increments.take(10).count()
    };
    std::thread::scope(|scope| {
        for id in 0..6 {
            scope.spawn(move || client(id));
        }
    });
    assert_eq!(value(address, "counter").as_deref(), Some("60"));
    let seen = get(address, &format!("/api/watch?key=exists&after={began}"));
    assert_eq!(seen.json()["changes"].as_array().unwrap().len(), 60);
}
