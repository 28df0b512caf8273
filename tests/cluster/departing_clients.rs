//! A client that leaves affects no other client.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use common::client::{put, wait_until_ready};
use common::cluster::Cluster;
use common::node::get;

fn send(address: SocketAddr, request: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    let length = body.len();
    let request = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    // The node begins with that request while it serves this one.
    get(address, "/livez");
    stream
}

/// Each of these requests asks the leader, on the connection that forwarded writes use too.
#[test(slow)]
fn clients_that_leave_while_the_leader_pauses_cost_nobody_a_write() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    let follower = cluster.address(cluster.others(leader)[0]);
    wait_until_ready(follower);
    put(follower, "key", "first");

    cluster.pause(leader);
    let mut write = send(follower, "PUT /api/raw/key", "second");
    for _ in 0..15 {
        for target in ["/api/watch?prefix=k", "/api/kv?prefix=k", "/readyz"] {
            let client = send(follower, &format!("GET {target}"), "");
            client.shutdown(Shutdown::Both).unwrap();
        }
    }
    cluster.resume(leader);

    let mut response = String::new();
    write.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    for id in cluster.ids() {
        assert_eq!(cluster.logged(id, "ERROR"), 0, "node {id}");
    }
}
