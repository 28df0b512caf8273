//! A client that leaves affects no other client.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use common::client::{put, until, wait_until_ready};
use common::cluster::Cluster;
use common::node::get;

fn send(address: SocketAddr, request: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    let length = body.len();
    let request =
        format!("{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// Each new watch asks the leader, on the connection that forwarded writes use too.
#[test(slow)]
fn clients_that_leave_while_the_leader_pauses_cost_nobody_a_write() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let follower = cluster.address(cluster.others(leader)[0]);
    wait_until_ready(follower);
    put(follower, "key", "first");

    cluster.pause(leader);
    let write = send(follower, "PUT /api/raw/key", "second");
    let until_watchers_are = |count: usize| {
        let line = format!("\naspen_watchers {count}\n");
        until(|| get(follower, "/metrics"), |all| all.body.contains(&line));
    };
    // Only 16 watches ask the leader at a time.
    for _ in 0..3 {
        let watches = [(); 16].map(|()| send(follower, "GET /api/watch?prefix=k", ""));
        until_watchers_are(watches.len());
        drop(watches);
        until_watchers_are(0);
    }
    cluster.resume(leader);

    let mut response = String::new();
    BufReader::new(write).read_line(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    for id in cluster.ids() {
        assert_eq!(cluster.logged(id, "ERROR"), 0, "node {id}");
    }
}
