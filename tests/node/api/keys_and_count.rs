//! Keys are listed and counted without their values.

use std::net::SocketAddr;

use common::client::{put, send_request};
use common::ctl_at;
use common::fixture::scratch;
use common::node::{get, node_on};
use common::seed::one_of;
use serde_json::json;

/// Writes so many `thousands` of keys below `k/`, and one on either side. Checks what `aspenctl` lists.
fn fill_and_list(address: SocketAddr, thousands: usize) {
    let keys = Vec::from_iter((0..thousands * 1000).map(|n| format!("k/{n:05}")));
    for batch in keys.chunks(1000) {
        let set = Vec::from_iter(batch.iter().map(|key| json!({"key": key, "value": "v"})));
        assert_eq!(
            send_request(address, "POST", "/api/kv", Some(&json!({"set": set}))).status,
            200
        );
    }
    put(address, "k", "before");
    put(address, "k0", "after");
    let list = |option| ctl_at(address, &["list", "k/", option]).out;
    assert_eq!(list("--count"), format!("{}\n", keys.len()));
    assert_eq!(list("--keys-only"), keys.join("\n") + "\n");
}

#[test(slow)]
fn keys_are_listed_and_counted_across_pages_without_a_value() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let dir = scratch();
        let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let address = node.ready();
        fill_and_list(address, 11);
        let index = put(address, "k", "last");
        for (target, expected) in [
            ("/api/count", json!({"count": 11_002})),
            ("/api/count?prefix=k/0", json!({"count": 10_000})),
            (
                "/api/count?prefix=none&consistency=stale",
                json!({"count": 0}),
            ),
            (
                "/api/keys?limit=1",
                json!({"keys": ["k"], "next": "k", "index": index}),
            ),
            (
                "/api/keys?after=k/10999",
                json!({"keys": ["k0"], "next": null, "index": index}),
            ),
        ] {
            assert_eq!(get(address, target).json(), expected, "{target}");
        }
        assert_eq!(get(address, "/api/count?limit=1").status, 400);
        let in_status = |target| get(address, target).json()["storage"].get("keys").cloned();
        assert_eq!(in_status("/status?keys"), Some(json!(11_002)));
        assert_eq!(in_status("/status"), None);
        assert_eq!(get(address, "/status?unknown").status, 200);
    }
}
