//! `/api/raw/KEY?lock=true`, with the requests that OpenTofu and Terraform send.

use std::net::SocketAddr;
use std::time::Duration;

use common::client::{eventually, put, send_request, until, value};
use common::cluster::Cluster;
use common::disk::slow;
use common::fixture::quick_scratch;
use common::node::{Response, node_on};
use serde_json::json;

use super::raw::raw;

const LEADER: u64 = 1;
pub(super) const FOLLOWER: u64 = 2;

/// The body with which the run `id` locks and unlocks.
fn run(id: &str) -> String {
    json!({"ID": id, "Operation": "OperationTypeApply", "Who": "me@host"}).to_string()
}

fn lock(address: SocketAddr, body: &str) -> Response {
    raw(address, "PUT lock?lock=true", &[], body)
}

fn unlock(address: SocketAddr, body: &str) -> Response {
    raw(address, "DELETE lock?lock=true", &[], body)
}

/// Runs steps on a new node. Each has a method, a body, its status, and the lock's value after it.
fn check(steps: &[(&str, &str, u16, Option<&str>)]) {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for (n, &(method, body, status, holder)) in steps.iter().enumerate() {
        // As from a proxy, which gives each repetition a new key.
        let header = ("Idempotency-Key", &*n.to_string());
        let response = raw(
            address,
            &format!("{method} lock?lock=true"),
            &[header],
            body,
        );
        assert_eq!(response.status, status, "step {n}: {response:?}");
        assert_eq!(value(address, "lock").as_deref(), holder, "step {n}");
        if status == 409 {
            assert_eq!(Some(&*response.body), holder, "step {n}");
        }
    }
}

#[test]
fn a_repeated_lock_or_unlock_changes_nothing() {
    let [a, b] = [&*run("a"), &*run("b")];
    check(&[
        ("PUT", a, 200, Some(a)),
        ("PUT", a, 200, Some(a)),
        ("DELETE", a, 200, None),
        ("DELETE", a, 200, None),
        ("PUT", a, 200, None),
        ("PUT", b, 200, Some(b)),
        ("DELETE", a, 200, Some(b)),
        ("PUT", a, 200, Some(b)),
    ]);
}

#[test]
fn a_run_that_was_refused_gets_the_lock_once_it_is_free() {
    let [a, b, c] = [&*run("a"), &*run("b"), &*run("c")];
    check(&[
        ("PUT", a, 200, Some(a)),
        ("PUT", b, 409, Some(a)),
        ("DELETE", a, 200, None),
        ("PUT", c, 200, Some(c)),
        ("PUT", b, 409, Some(c)),
        ("DELETE", c, 200, None),
        ("PUT", b, 200, Some(b)),
        ("PUT", b, 200, Some(b)),
        ("DELETE", b, 200, None),
        ("PUT", b, 200, None),
    ]);
}

#[test]
fn force_unlock_removes_the_lock_that_it_names() {
    let [a, b] = [&*run("a"), &*run("b")];
    let (force_a, force_b) = (r#"{"ID":"a","Who":""}"#, r#"{"ID":"b","Who":""}"#);
    let same_id = r#"{"ID":"a","Who":"someone else"}"#;
    check(&[
        ("PUT", a, 200, Some(a)),
        ("DELETE", force_b, 409, Some(a)),
        ("DELETE", force_a, 200, None),
        ("DELETE", force_a, 200, None),
        ("PUT", same_id, 200, Some(same_id)),
        ("DELETE", force_a, 200, None),
        ("PUT", b, 200, Some(b)),
        ("DELETE", force_a, 200, Some(b)),
        // The run that lost its lock learns so.
        ("DELETE", a, 409, Some(b)),
        ("DELETE", force_b, 200, None),
    ]);
}

#[test]
fn force_unlock_without_a_body_removes_any_lock() {
    let [a, b] = [&*run("a"), &*run("b")];
    check(&[
        ("PUT", a, 200, Some(a)),
        ("DELETE", "", 200, None),
        ("DELETE", "", 200, None),
        ("PUT", b, 200, Some(b)),
        ("DELETE", "", 200, None),
    ]);
}

#[test]
fn an_invalid_request_for_a_lock_is_refused() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let held = run("a");
    put(address, "lock", &held);
    let long = run(&"x".repeat(20_000));
    for body in [" ", "a", "{}", r#"{"ID":""}"#, r#"{"ID":1}"#, &long] {
        assert_eq!(lock(address, body).status, 400, "{body}");
        assert_eq!(unlock(address, body).status, 400, "{body}");
    }
    assert_eq!(lock(address, "").status, 400);
    for (request, header) in [
        ("PUT lock?lock=true&ttl=60", ("Accept", "*/*")),
        ("PUT lock?lock=true&absent=true", ("Accept", "*/*")),
        ("PUT lock?lock=true", ("If-Match", "*")),
        ("DELETE lock?lock=true", ("If-Match", "*")),
        ("DELETE lock?lock=yes", ("Accept", "*/*")),
    ] {
        assert_eq!(
            raw(address, request, &[header], &held).status,
            400,
            "{request}"
        );
    }
    assert_eq!(value(address, "lock"), Some(held));
}

#[test]
fn a_result_belongs_to_one_client_and_one_key() {
    let cluster = super::rights::started(1);
    let body = run("a");
    for (who, method, key, status) in [
        ("reader", "PUT", "shop/a", 403),
        ("shop", "PUT", "shop/a", 200),
        ("twin", "PUT", "shop/a", 409),
        ("twin", "PUT", "shop/a", 409),
        ("twin", "PUT", "shop/b", 200),
        ("shop", "PUT", "shop/b", 409),
        ("reader", "DELETE", "shop/a", 403),
        ("reader", "DELETE", "shop/missing", 403),
        ("other", "DELETE", "shop/a", 403),
    ] {
        let header = super::rights::header(who);
        let header = header.trim_end().split_once(": ").unwrap();
        let request = format!("{method} {key}?lock=true");
        let response = raw(cluster.address(1), &request, &[header], &body);
        assert_eq!(response.status, status, "{who}: {request}");
    }
}

/// A cluster that writes nothing more by itself: it has its ID and its feature level.
pub(super) fn cluster_for_failovers() -> Cluster {
    let cluster = Cluster::all(&["sqlite"; 3]);
    cluster.cluster_id(LEADER);
    let first = raw(
        cluster.address(LEADER),
        "PUT first?lock=true",
        &[],
        &run("a"),
    );
    assert_eq!(first.status, 200);
    cluster
}

/// Runs `request`, which changes `key` through [`FOLLOWER`]. The leader commits that write,
/// and hangs before it responds. It is restarted when `request` has returned.
pub(super) fn while_the_leader_hangs<T: Send>(
    cluster: &mut Cluster,
    key: &str,
    request: impl FnOnce() -> T + Send,
) -> T {
    let (leader, follower) = (cluster.address(LEADER), cluster.address(FOLLOWER));
    let transfer = json!({"id": LEADER});
    until(
        || send_request(follower, "POST", "/admin/leader", Some(&transfer)),
        |response| response.status == 200,
    );
    put(leader, "applied", "");
    let before = value(follower, key);
    // The others commit the write. The leader responds only after it has synced its own log.
    let hung = slow(
        cluster.pid(LEADER),
        &["raft-log"],
        "fdatasync",
        Duration::from_secs(600),
    );
    let result = std::thread::scope(|scope| {
        let request = scope.spawn(request);
        eventually("the write on the follower", || {
            let read = raw(follower, &format!("GET {key}?consistency=stale"), &[], "");
            (read.status == 200).then_some(read.body) != before
        });
        cluster.pause(LEADER);
        request.join().unwrap()
    });
    drop(hung);
    cluster.kill(LEADER);
    cluster.start(LEADER);
    result
}

#[test(slow)]
fn a_lock_and_an_unlock_happen_once_if_the_leader_hangs_before_it_responds() {
    if !common::has(&["strace"]) {
        return;
    }
    let mut cluster = cluster_for_failovers();
    let (follower, other) = (cluster.address(FOLLOWER), cluster.address(3));
    let [a, b] = [run("a"), run("b")];
    let locked = while_the_leader_hangs(&mut cluster, "lock", || lock(follower, &a));
    assert_eq!(locked.status, 200, "{locked:?}");
    assert_eq!(lock(other, &b).status, 409);
    let unlocked = while_the_leader_hangs(&mut cluster, "lock", || {
        std::thread::scope(|scope| {
            // The second run takes the lock while the first may still wait for its response.
            scope.spawn(|| {
                let read = || raw(other, "GET lock?consistency=stale", &[], "");
                until(read, |response| response.status == 404);
                assert_eq!(lock(other, &b).status, 200);
            });
            unlock(follower, &a)
        })
    });
    assert_eq!(unlocked.status, 200, "{unlocked:?}");
    let repeated = unlock(other, &a);
    assert_eq!(repeated.status, 200, "{repeated:?}");
    assert_eq!(
        repeated.header("aspen-index"),
        unlocked.header("aspen-index")
    );
    assert_eq!(value(other, "lock"), Some(b));
}
