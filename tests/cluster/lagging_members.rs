//! A member that stays behind its cluster says so. That a slow one keeps up is checked in simulated
//! time (`tests/simulation`).

use common::client::{eventually, flush, put, until, wait_until_ready};
use common::cluster::Cluster;
use common::node::get;
use rusqlite::Connection;

#[test(slow)]
fn a_member_that_stays_behind_says_so_until_it_has_caught_up() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let follower = cluster.followers()[0];
    let address = cluster.address(follower);
    wait_until_ready(address);
    let until_behind_is = |value: u8| {
        let line = format!("\naspen_raft_behind {value}\n");
        until(|| get(address, "/metrics"), |all| all.body.contains(&line));
    };
    until_behind_is(0);
    // Any cause would do; this one lasts as long as the test wants.
    flush(address);
    let lock = Connection::open(cluster.data(follower).join("state-machine.db")).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    let leader = cluster.address(cluster.leader());
    put(leader, "buffered", "value");
    eventually("the flush meets the lock", || {
        get(address, "/metrics")
            .body
            .contains("\naspen_storage_locked 1\n")
    });
    put(leader, "key", "value");
    until_behind_is(1);
    for path in ["/health", "/readyz?verbose"] {
        let response = get(address, path);
        let check = &response.json()["checks"]["replication"];
        assert_eq!(
            (response.status, &check["status"]),
            (503, &"degraded".into())
        );
    }
    let behind = cluster.status(follower)["behind"].to_string();
    assert!(behind.contains("behind its cluster"), "{behind}");
    drop(lock);
    until_behind_is(0);
}
