//! A state upload of OpenTofu or Terraform may arrive again, late, and through another node.

use std::net::SocketAddr;

use common::client::{put, value};
use common::cluster::Cluster;
use common::fixture::quick_scratch;
use common::node::{Response, node_on};
use serde_json::json;

use super::raw::raw;

/// The node does not compare it with the body.
const MD5: (&str, &str) = ("Content-MD5", "1B2M2Y8AsgTpgAmY7PhCfg==");

fn state(serial: u64) -> String {
    json!({"version": 4, "serial": serial, "lineage": "one", "resources": []}).to_string()
}

fn upload(address: SocketAddr, id: &str, body: &str) -> Response {
    raw(address, &format!("PUT state?ID={id}"), &[MD5], body)
}

/// Runs steps on a new node. Each has an `ID`, a body, and the key's value after it.
fn check(headers: &[(&str, &str)], steps: &[(&str, &str, &str)]) {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for (n, &(id, body, after)) in steps.iter().enumerate() {
        // As from a proxy, which gives each repetition a new key.
        let name = n.to_string();
        let headers = [headers, &[("Idempotency-Key", &name)]].concat();
        let response = raw(address, &format!("PUT state?ID={id}"), &headers, body);
        assert_eq!(response.status, 200, "step {n}: {response:?}");
        assert_eq!(value(address, "state").unwrap(), after, "step {n}");
    }
}

#[test]
fn a_repeated_upload_leaves_the_later_states_of_its_own_run_and_of_others() {
    let [a, b, c] = [&*state(1), &*state(2), &*state(3)];
    check(
        &[MD5],
        &[
            ("x", a, a),
            ("x", b, b),
            ("x", a, b),
            ("y", c, c),
            ("x", a, c),
            ("x", b, c),
        ],
    );
}

#[test]
fn a_new_run_may_push_an_earlier_state() {
    let [a, b] = [&*state(1), &*state(2)];
    check(
        &[MD5],
        &[("x", a, a), ("y", b, b), ("z", a, a), ("y", b, a)],
    );
}

#[test]
fn a_script_may_return_to_an_earlier_value() {
    let [a, b] = [&*state(1), &*state(2)];
    check(&[], &[("x", a, a), ("x", b, b), ("x", a, a)]);
    let there_and_back = [("x", "a", "a"), ("x", "b", "b")].repeat(3);
    check(&[MD5], &there_and_back);
    let edited = &*a.replace("one", "two");
    check(&[MD5], &[("x", a, a), ("x", edited, edited), ("x", a, a)]);
}

#[test]
fn a_repeated_upload_without_a_serial_leaves_the_value_of_another_id() {
    check(
        &[MD5],
        &[
            ("x", "a", "a"),
            ("y", "b", "b"),
            ("x", "a", "b"),
            ("x", "a", "b"),
            ("x", "b", "b"),
            ("x", "a", "a"),
        ],
    );
}

#[test(slow)]
fn a_repeated_upload_gets_the_first_response_from_any_node() {
    let cluster = Cluster::all(&["sqlite", "redb", "sqlite"]);
    let first = upload(cluster.address(1), "x", &state(1));
    upload(cluster.address(2), "y", &state(2));
    for id in cluster.ids() {
        let repeated = upload(cluster.address(id), "x", &state(1));
        assert_eq!(repeated.header("idempotent-replayed"), Some("true"));
        for name in ["aspen-index", "etag"] {
            assert_eq!(repeated.header(name).unwrap(), first.header(name).unwrap());
        }
    }
    assert_eq!(value(cluster.address(1), "state"), Some(state(2)));
}

#[test]
fn an_upload_keeps_its_conditions() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "state", "held");
    let absent = raw(address, "PUT state?ID=x&absent=true", &[MD5], "a");
    assert_eq!(absent.status, 409);
    let unless_present = raw(
        address,
        "PUT state?ID=x",
        &[MD5, ("If-None-Match", "*")],
        "a",
    );
    assert_eq!(unless_present.status, 412);
}
