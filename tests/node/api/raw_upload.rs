//! A state upload of OpenTofu or Terraform may arrive again, late, and through another node.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use common::client::{put, value};
use common::cluster::Cluster;
use common::fixture::quick_scratch;
use common::node::{Response, node_on, parse};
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

/// The cluster has no record of this upload, as after a long time.
#[test]
fn an_upload_that_a_newer_state_has_overtaken_is_stored_only_if_it_is_sent_again() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "state", &state(1));
    let body = state(2);
    let mut stream = TcpStream::connect(address).unwrap();
    let ((name, md5), length) = (MD5, body.len());
    write!(
        stream,
        "PUT /api/raw/state?ID=x HTTP/1.1\r\nHost: localhost\r\n{name}: {md5}\r\n\
         Content-Length: {length}\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
    stream.read_exact(&mut interim).unwrap();
    upload(address, "y", &state(3));
    stream.write_all(body.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert_eq!(parse(&response).status, 503, "{response}");
    assert_eq!(value(address, "state"), Some(state(3)));

    assert_eq!(upload(address, "x", &body).status, 200);
    assert_eq!(value(address, "state"), Some(body));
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
