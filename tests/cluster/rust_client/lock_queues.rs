//! Many waiters of one lock: their order, and what they cost.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;

use aspen_client::Client;
use common::client::{eventually, put, send_request};
use common::cluster::Cluster;
use common::node::get;
use common::previous_release::previous_release;

use super::{HOUR, ctl};

pub(super) fn client_on(node: SocketAddr) -> Client {
    Client::new([node.to_string()]).unwrap()
}

/// Has `waiters` on each node take the lock once. Returns the log entries for each waiter.
fn take_in_turn(cluster: &Cluster, waiters: u64) -> u64 {
    let nodes = Vec::from_iter(cluster.ids().into_iter().map(|id| cluster.address(id)));
    let first = client_on(nodes[0]).lock("lock", HOUR).unwrap();
    let is_held = AtomicBool::new(true);
    scope(|threads| {
        for &node in &nodes {
            threads.spawn(move || assert_eq!(ctl(node, &["lock", "lock", "--", "true"]), Some(0)));
            for _ in 1..waiters {
                let is_held = &is_held;
                threads.spawn(move || {
                    let client = client_on(node);
                    let _lock = client.lock("lock", HOUR).unwrap();
                    assert!(!is_held.swap(true, Ordering::SeqCst));
                    client.get("lock").unwrap().unwrap();
                    is_held.store(false, Ordering::SeqCst);
                });
            }
        }
        for &node in &nodes {
            until_watchers(node, waiters / 2);
        }
        is_held.store(false, Ordering::SeqCst);
        first.release().unwrap();
    });
    let entries = put(nodes[0], "end", "") - first.fencing_token();
    entries / (waiters * nodes.len() as u64)
}

fn until_watchers(node: SocketAddr, at_least: u64) {
    eventually("the waiters", || {
        let metrics = get(node, "/metrics").body;
        let mut lines = metrics.lines();
        let count = lines.find_map(|line| line.strip_prefix("aspen_watchers "));
        count.unwrap().parse::<u64>().unwrap() >= at_least
    });
}

#[test(slow)]
fn waiters_on_three_nodes_exclude_each_other_and_need_few_log_entries() {
    let entries = take_in_turn(&Cluster::all(&["sqlite", "sqlite", "sqlite"]), 14);
    assert!(entries < 8, "{entries}");
}

#[test(slow)]
fn waiters_take_turns_on_a_node_of_the_previous_release() {
    let Some(program) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::new(&["sqlite"]);
    cluster.program = program;
    take_in_turn(&cluster.started(), 4);
}

#[test]
fn a_turn_is_reported_for_a_vacant_key_and_a_wrong_request_for_one_is_refused() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    let ask = |query: &str| get(node, &format!("/api/watch?wait=0&{query}"));
    let changes = || ask("key=lock&waited=18446744073709551615").json()["changes"].clone();
    put(node, "lock", "holder");
    assert!(changes()[0].is_null());
    assert_eq!(
        send_request(node, "DELETE", "/api/kv/lock", None).status,
        200
    );
    assert_eq!(changes()[0]["key"], "lock");
    for query in [
        "waited=0",
        "prefix=lock&waited=0",
        "key=lock&waited=-1",
        "key=lock&waited=",
        "key=lock&waited=0&after=1",
        "key=lock&waited=0&until=1",
        "key=lock&waited=0&refused=maybe",
        "key=lock&refused=true",
    ] {
        assert_eq!(ask(query).status, 400, "{query}");
    }
}

#[test]
fn only_a_token_that_may_write_the_key_gets_a_turn() {
    let mut cluster = Cluster::new(&["sqlite"]);
    cluster.settings[1] = "clients.r = { read = ['lock'], token = 'read-0123456789abcdef' }\n\
                           clients.w = { write = ['lock'], token = 'write-0123456789abcdef' }\n"
        .to_owned();
    let mut http = common::client::Client::new(cluster.start(1));
    for (right, status) in [("read", 403), ("write", 200)] {
        let header = format!("Authorization: Bearer {right}-0123456789abcdef\r\n");
        let response = http.request_with("GET", "/api/watch?key=lock&waited=0", &header, None);
        assert_eq!(response.unwrap().status, status, "{right}");
    }
}
