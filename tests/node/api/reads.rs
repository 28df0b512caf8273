//! What a read may miss at each consistency level. Linearizable: nothing. Lease: nothing, as long
//! as clocks run. Stale: writes that are newer than `max_lag`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use common::client::{put, request_with_retry, send_request, until, value};
use common::cluster::Cluster;
use common::node::{Response, parse};

fn read(address: SocketAddr, query: &str) -> Response {
    send_request(address, "GET", &format!("/api/kv/key?{query}"), None)
}

#[track_caller]
fn assert_reads(address: SocketAddr, query: &str, wanted: &str) {
    for target in ["/api/kv/key?", "/api/kv?prefix=key&"] {
        let response = request_with_retry(address, "GET", &format!("{target}{query}"), None);
        assert_eq!(response.status, 200, "{target}{query}: {response:?}");
        let found = response.json();
        let pair = found["pairs"].get(0).unwrap_or(&found);
        assert_eq!(pair["value"], wanted, "{target}{query}");
    }
}

#[test]
fn every_node_reads_the_latest_acknowledged_write_in_each_consistency_mode() {
    let cluster = Cluster::all(&["sqlite", "redb", "memory"]);
    cluster.leader();
    for n in 0..5_u64 {
        let writer = cluster.address(n % 3 + 1);
        put(writer, "key", &n.to_string());
        for id in cluster.ids() {
            for query in ["", "consistency=lease", "consistency=stale&max_lag=0"] {
                assert_reads(cluster.address(id), query, &n.to_string());
            }
        }
    }
}

#[test(slow)]
fn an_isolated_node_serves_a_bounded_stale_read_only_within_the_bound() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let leader = cluster.leader();
    let [survivor, other] = cluster.others(leader)[..] else {
        panic!("two follow")
    };
    let address = cluster.address(survivor);
    put(address, "key", "v");
    assert_eq!(value(address, "key").as_deref(), Some("v"));
    cluster.kill(other);
    cluster.kill(leader);
    // The last linearizable read was a moment ago, well within one day.
    assert_reads(address, "consistency=stale&max_lag=86400000", "v");
    assert_reads(address, "consistency=stale", "v");
    std::thread::sleep(Duration::from_millis(100));
    for query in [
        "consistency=stale&max_lag=50",
        "consistency=stale&max_lag=0",
        "consistency=lease",
        "consistency=linearizable",
    ] {
        let refused = read(address, query);
        assert_eq!(refused.status, 503, "{query}: {refused:?}");
        assert_eq!(refused.error_code(), "no_leader");
    }
    cluster.start(leader);
    let response = until(
        || read(address, "consistency=stale&max_lag=50"),
        |response| response.status == 200,
    );
    assert_eq!(response.json()["value"], "v");
}

/// A request that is sent while the node is paused, and whose response is read later.
struct PendingRead(TcpStream);

impl PendingRead {
    fn send(address: SocketAddr, query: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let head = "HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        write!(stream, "GET /api/kv/key?{query} {head}").unwrap();
        Self(stream)
    }

    fn response(mut self) -> Response {
        let mut response = String::new();
        self.0.read_to_string(&mut response).unwrap();
        parse(&response)
    }
}

/// The follower's clock runs during the pause, so it knows that its data has aged.
#[test(slow)]
fn a_follower_that_was_paused_does_not_treat_its_data_as_recent() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    let follower = cluster.followers()[0];
    let (address, leader) = (cluster.address(follower), cluster.address(cluster.leader()));
    for n in 0..5 {
        put(leader, "key", &format!("old {n}"));
        // After this read the follower knows how recent its data is.
        assert_eq!(value(address, "key").unwrap(), format!("old {n}"));
        cluster.pause(follower);
        put(leader, "key", &format!("new {n}"));
        let pending: Vec<_> = (0..3)
            .map(|_| PendingRead::send(address, "consistency=stale&max_lag=100"))
            .collect();
        std::thread::sleep(Duration::from_millis(200));
        cluster.resume(follower);
        for pending in pending {
            let response = pending.response();
            assert_eq!(response.status, 200, "{response:?}");
            assert_eq!(response.json()["value"], format!("new {n}"));
        }
    }
}

/// A leader that was paused until another node was elected must not use its expired lease.
#[test(slow)]
fn a_deposed_leader_answers_no_read_by_its_lease() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    let old = cluster.leader();
    let address = cluster.address(old);
    put(address, "key", "old");
    assert_reads(address, "consistency=lease", "old");
    cluster.pause(old);
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    let one = cluster.address(others[0]);
    let response = until(
        || {
            let body = serde_json::json!({ "value": "new" });
            send_request(one, "PUT", "/api/kv/key", Some(&body))
        },
        |response| response.status == 200,
    );
    assert_eq!(response.json()["value"], "new");
    let pending: Vec<_> = (0..8)
        .map(|_| PendingRead::send(address, "consistency=lease"))
        .collect();
    cluster.resume(old);
    for pending in pending {
        let response = pending.response();
        assert_eq!(response.status, 200, "{response:?}");
        assert_eq!(response.json()["value"], "new");
    }
}
