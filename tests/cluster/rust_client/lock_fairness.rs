//! A waiter gets a lock that others keep asking for.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use common::client::{eventually, request_with_retry};
use common::cluster::Cluster;
use common::load::OnDrop;
use serde_json::json;

use super::HOUR;
use super::lock_queues::client_on;
use crate::cluster::watch_and_lock::slow_relay;

/// How long the plain client takes to react to a release.
const REACTION: Duration = Duration::from_millis(20);
/// This is longer, so that a late write of the plain client does not meet the next release.
const HOLD: Duration = Duration::from_millis(60);

/// One attempt of a client that asks for no turn, and is slower than those that do.
fn try_plainly(node: SocketAddr) -> bool {
    let ask = |method, target: &str, body| request_with_retry(node, method, target, body);
    let claim = json!({"value": "plain", "ttl": 3600, "absent": true});
    let read = ask("GET", "/api/kv/lock", None);
    let mut is_vacant = read.status == 404;
    let mut after = read.header("aspen-index").unwrap().to_owned();
    while !is_vacant {
        let response = ask("GET", &format!("/api/watch?key=lock&after={after}"), None).json();
        let changes = response["changes"].as_array().unwrap();
        is_vacant = changes.iter().any(|change| change["value"].is_null());
        after = response["index"].to_string();
    }
    sleep(REACTION);
    let response = ask("PUT", "/api/kv/lock", Some(&claim));
    let has_won = response.status == 200 || response.json()["current"] == "plain";
    if has_won {
        ask("DELETE", "/api/kv/lock", None);
    }
    has_won
}

#[test(slow)]
fn busy_waiters_on_the_leader_starve_neither_another_node_nor_a_plain_client() {
    let cluster = Cluster::all(&["sqlite", "sqlite", "sqlite"]);
    let leader = cluster.address(cluster.leader());
    let follower = cluster.address(cluster.followers()[0]);
    let is_over = AtomicBool::new(false);
    scope(|threads| {
        let _stop = OnDrop(|| is_over.store(true, Ordering::Relaxed));
        for _ in 0..2 {
            threads.spawn(|| {
                let client = client_on(leader);
                while !is_over.load(Ordering::Relaxed) {
                    let _lock = client.lock("lock", HOUR).unwrap();
                    sleep(HOLD);
                }
            });
        }
        for node in [leader, follower, follower, follower] {
            let lock = client_on(node).try_lock_for("lock", HOUR, Duration::from_mins(1));
            assert!(lock.unwrap().is_some());
        }
        eventually("a turn for the plain client", || try_plainly(follower));
    });
}

#[test(slow)]
fn a_waiter_with_a_long_round_trip_does_not_starve() {
    let cluster = Cluster::slow_to_elect(&["sqlite", "sqlite", "sqlite"]).started();
    let leader = cluster.address(cluster.leader());
    let distant = slow_relay(
        cluster.address(cluster.followers()[0]),
        Duration::from_millis(200),
    );
    let turns = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    scope(|threads| {
        let _stop = OnDrop(|| is_over.store(true, Ordering::Relaxed));
        for _ in 0..2 {
            threads.spawn(|| {
                let client = client_on(leader);
                while !is_over.load(Ordering::Relaxed) {
                    let _lock = client.lock("lock", HOUR).unwrap();
                    turns.fetch_add(1, Ordering::Relaxed);
                    sleep(HOLD);
                }
            });
        }
        eventually("busy waiters", || turns.load(Ordering::Relaxed) > 2);
        for _ in 0..3 {
            let lock = client_on(distant).try_lock_for("lock", HOUR, Duration::from_mins(1));
            assert!(lock.unwrap().is_some());
        }
    });
}

#[test(slow)]
fn a_client_that_takes_the_lock_again_without_a_turn_starves_no_waiter() {
    let cluster = Cluster::all(&["sqlite", "sqlite", "sqlite"]);
    let greedy = client_on(cluster.address(cluster.leader()));
    let follower = cluster.address(cluster.followers()[0]);
    let first = greedy.lock("lock", HOUR).unwrap();
    let is_over = AtomicBool::new(false);
    scope(|threads| {
        let _stop = OnDrop(|| is_over.store(true, Ordering::Relaxed));
        threads.spawn(|| {
            drop(first);
            while !is_over.load(Ordering::Relaxed) {
                let _lock = greedy.try_lock("lock", HOUR).unwrap();
                sleep(HOLD);
            }
        });
        eventually("a turn for the plain client", || try_plainly(follower));
        let lock = client_on(follower).try_lock_for("lock", HOUR, Duration::from_mins(1));
        assert!(lock.unwrap().is_some());
    });
}
