//! Keys over the API of a real node: written, compared, removed, listed, and
//! refused before they enter the log.

use std::net::SocketAddr;

use common::fixture::{Scratch, scratch};
use common::node::{Node, Response, exchange, get, node_on, send};
use common::seed::one_of;
use serde_json::{Value, json};

const BACKENDS: [&str; 3] = ["sqlite", "redb", "memory"];

fn start_on(backend: &str) -> (Node, SocketAddr, Scratch) {
    let dir = scratch();
    let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
    let address = node.ready();
    (node, address, dir)
}

fn put(address: SocketAddr, key: &str, body: &Value) -> Response {
    send(address, "PUT", &format!("/api/kv/{key}"), &body.to_string())
}

#[track_caller]
fn assert_refused(response: &Response, status: u16, code: &str) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(response.error_code(), code);
}

/// The last index of the log. A refused request must not change it.
fn last_log_index(address: SocketAddr) -> u64 {
    get(address, "/status").json()["last_log_index"]
        .as_u64()
        .unwrap()
}

#[test]
fn the_guides_write_can_be_read_on_every_backend() {
    for backend in one_of(BACKENDS) {
        let (node, address, _dir) = start_on(backend);
        let response = send(
            address,
            "POST",
            "/api/kv/test_key",
            r#"{"value":"test_value"}"#,
        );
        assert_eq!(response.status, 200, "{response:?}");
        let index = response.json()["index"].as_u64().unwrap();
        let expected = format!(r#"{{"key":"test_key","value":"test_value","index":{index}}}"#);
        assert_eq!(response.body, expected);
        for target in ["/api/kv/test_key", "/api/kv/test_key?consistency=stale"] {
            assert_eq!(
                get(address, target).body,
                r#"{"key":"test_key","value":"test_value"}"#
            );
        }
        let later = put(address, "test_key", &json!({"value": ""})).json()["index"].clone();
        assert_eq!(later, index + 1);
        assert_eq!(get(address, "/health").json()["last_applied"], index + 1);
        node.stop().with(0);
    }
}

#[test]
fn a_conditional_write_is_applied_only_if_the_key_has_the_expected_value() {
    for backend in one_of(BACKENDS) {
        let (node, address, _dir) = start_on(backend);
        let write = |body: Value| put(address, "a/b", &body);
        let conflict = |body: Value, current: Value| {
            let response = write(body);
            assert_refused(&response, 409, "conflict");
            assert_eq!(response.json()["current"], current);
            assert!(response.json().as_object().unwrap().contains_key("current"));
        };
        conflict(json!({"value": "1", "expect": "0"}), Value::Null);
        assert_eq!(write(json!({"value": "1", "expect": null})).status, 200);
        conflict(json!({"value": "2", "expect": null}), json!("1"));
        conflict(json!({"value": "2", "expect": ""}), json!("1"));
        assert_eq!(write(json!({"value": "2", "expect": "1"})).status, 200);
        assert_eq!(get(address, "/api/kv/a/b").json()["value"], "2");
        let long = "long".repeat(10_000);
        assert_eq!(write(json!({"value": long})).status, 200);
        conflict(json!({"value": "3", "expect": "2"}), json!(long));
        node.stop().with(0);
    }
}

#[test]
fn a_delete_removes_the_key_and_a_second_delete_gets_404() {
    for backend in one_of(BACKENDS) {
        let (node, address, _dir) = start_on(backend);
        put(address, "k", &json!({"value": "v"}));
        let deleted = send(address, "DELETE", "/api/kv/k", "");
        assert_eq!(deleted.status, 200, "{deleted:?}");
        let index = deleted.json()["index"].as_u64().unwrap();
        assert_eq!(
            deleted.body,
            format!(r#"{{"key":"k","deleted":true,"index":{index}}}"#)
        );
        assert_refused(
            &send(address, "DELETE", "/api/kv/k", ""),
            404,
            "key_not_found",
        );
        assert_refused(&get(address, "/api/kv/k"), 404, "key_not_found");
        node.stop().with(0);
    }
}

#[test]
fn a_batch_is_applied_completely_or_not_at_all() {
    for backend in one_of(BACKENDS) {
        let (node, address, _dir) = start_on(backend);
        put(address, "old", &json!({"value": "v"}));
        let batch = |body: Value| send(address, "POST", "/api/kv", &body.to_string());
        let done = batch(json!({
            "set": [{"key": "a", "value": "1"}, {"key": "b/c", "value": "2"}],
            "delete": ["old", "never"],
        }));
        assert_eq!(done.status, 200, "{done:?}");
        assert_eq!(
            (&done.json()["set"], &done.json()["deleted"]),
            (&json!(2), &json!(1))
        );
        let twice = json!({"set": [{"key": "a", "value": "3"}], "delete": ["a"]});
        assert_refused(&batch(twice), 400, "duplicate_key");
        let pairs = json!([{"key": "a", "value": "1"}, {"key": "b/c", "value": "2"}]);
        assert_eq!(
            get(address, "/api/kv").json(),
            json!({"pairs": pairs, "next": null, "index": done.json()["index"]})
        );
        node.stop().with(0);
    }
}

#[test]
fn all_keys_of_a_prefix_are_listed_page_by_page_in_order() {
    for backend in one_of(BACKENDS) {
        let (node, address, _dir) = start_on(backend);
        let keys: Vec<_> = (0..25).map(|n| format!("p/{n:02}")).collect();
        let foreign = ["o", "p", "p0", "q/00"].map(str::to_owned);
        let all = keys.iter().chain(&foreign);
        let set: Vec<_> = all.map(|key| json!({"key": key, "value": key})).collect();
        let body = json!({ "set": set }).to_string();
        assert_eq!(send(address, "POST", "/api/kv", &body).status, 200);
        let (mut found, mut after) = (Vec::new(), String::new());
        for page in 0.. {
            let response = get(address, &format!("/api/kv?prefix=p/&limit=10{after}"));
            let body = response.json();
            let pairs = body["pairs"].as_array().unwrap();
            assert_eq!(pairs.len(), [10, 10, 5][page]);
            found.extend(
                pairs
                    .iter()
                    .map(|pair| pair["key"].as_str().unwrap().to_owned()),
            );
            let Some(next) = body["next"].as_str() else {
                break;
            };
            after = format!("&after={next}");
        }
        assert_eq!(found, keys);
        assert_refused(&get(address, "/api/kv?limit=1001"), 400, "bad_request");
        node.stop().with(0);
    }
}

#[test]
fn an_invalid_write_never_enters_the_raft_log() {
    let (node, address, _dir) = start_on("sqlite");
    put(address, "k", &json!({"value": "v"}));
    let before = last_log_index(address);
    let long = "k".repeat(4097);
    let large = "v".repeat((8 << 20) + 1);
    for (target, body, status, code) in [
        (
            "/api/kv/k",
            r#"{"value":"v","expct":"x"}"#.to_owned(),
            400,
            "bad_request",
        ),
        (
            "/api/kv/k",
            r#"{"value":"v","value":"v"}"#.to_owned(),
            400,
            "bad_request",
        ),
        ("/api/kv/k", String::new(), 400, "bad_request"),
        (
            "/api/kv/k?expect=v",
            r#"{"value":"w"}"#.to_owned(),
            400,
            "bad_request",
        ),
        (
            "/api/kv/a%00b",
            r#"{"value":"v"}"#.to_owned(),
            400,
            "invalid_key",
        ),
        (
            &format!("/api/kv/{long}"),
            r#"{"value":"v"}"#.to_owned(),
            414,
            "key_too_long",
        ),
        (
            "/api/kv/k",
            json!({"value": large}).to_string(),
            413,
            "value_too_large",
        ),
        (
            "/api/kv",
            json!({"set": [{"key": long, "value": "v"}]}).to_string(),
            413,
            "key_too_long",
        ),
        (
            "/api/kv",
            json!({"set": [{"key": "", "value": "v"}]}).to_string(),
            400,
            "invalid_key",
        ),
        (
            "/api/kv",
            json!({"sets": []}).to_string(),
            400,
            "bad_request",
        ),
    ] {
        assert_refused(&send(address, "POST", target, &body), status, code);
    }
    assert_eq!(last_log_index(address), before);
    assert_eq!(get(address, "/api/kv/k").json()["value"], "v");
    node.stop().with(0);
}

#[test]
fn a_request_with_a_wrong_content_type_or_too_large_a_body_is_refused() {
    let (node, address, _dir) = start_on("sqlite");
    let before = last_log_index(address);
    for content_type in [
        None,
        Some("text/plain"),
        Some("application/x-www-form-urlencoded"),
    ] {
        let headers = content_type.map(|value| ("Content-Type", value));
        let headers: Vec<_> = headers.into_iter().collect();
        let (head, _) = exchange(address, "POST", "/api/kv/k", &headers, r#"{"value":"w"}"#);
        assert!(head.starts_with("HTTP/1.1 415 "), "{head}");
    }
    let (head, _) = exchange(
        address,
        "POST",
        "/api/kv/k",
        &[("Content-Type", "application/json")],
        &" ".repeat((16 << 20) + 1),
    );
    assert!(head.starts_with("HTTP/1.1 413 "), "{head}");
    assert_eq!(last_log_index(address), before);
    node.stop().with(0);
}

#[test(slow)]
fn the_largest_key_and_value_come_back_as_they_were() {
    let (node, address, _dir) = start_on("sqlite");
    let (key, value) = ("k".repeat(4096), "ü".repeat(4 << 20));
    let written = put(address, &key, &json!({ "value": value }));
    assert_eq!(written.status, 200);
    assert_eq!(written.json()["value"], value);
    assert_eq!(
        get(address, &format!("/api/kv/{key}")).json()["value"],
        value
    );
    node.stop().with(0);
}

#[test]
fn many_writers_are_all_answered_with_indices_of_their_own() {
    let (node, address, _dir) = start_on("sqlite");
    let mut indices: Vec<u64> = std::thread::scope(|scope| {
        let writer = |n: usize| {
            move || {
                let write = |m: usize| put(address, &format!("{n}/{m}"), &json!({"value": "v"}));
                let index = |m| write(m).json()["index"].as_u64().unwrap();
                (0..20).map(index).collect::<Vec<_>>()
            }
        };
        let writers: Vec<_> = (0..8).map(|n| scope.spawn(writer(n))).collect();
        writers
            .into_iter()
            .flat_map(|writer| writer.join().unwrap())
            .collect()
    });
    indices.sort_unstable();
    indices.dedup();
    assert_eq!(indices.len(), 160);
    let page = get(address, "/api/kv?limit=1000&consistency=stale");
    assert_eq!(page.json()["pairs"].as_array().unwrap().len(), 160);
    node.stop().with(0);
}

#[test(slow)]
fn aspenctl_of_the_previous_release_reads_a_listing() {
    let Some(previous) = common::previous_release::previous_release() else {
        return;
    };
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    common::client::put(address, "greeting", "hello");
    for command in [&["list"][..], &["list", "--keys-only"]] {
        let mut ctl = std::process::Command::new(previous.with_file_name("aspenctl"));
        ctl.args(["--endpoint", &format!("http://{address}")])
            .args(command);
        let run = common::finished(&ctl.output().unwrap());
        assert!(run.code == 0 && run.out.contains("greeting"), "{run:?}");
    }
}
