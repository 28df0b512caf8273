//! A write that its client has given up on, or that the cluster has forgotten, is not applied late.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::Duration;

use common::client::{Client, eventually, put, until, value, wait_until_ready};
use common::cluster::Cluster;
use common::node::{Response, get, parse};
use serde_json::json;

/// How many idempotent writes the nodes of [`forgetful`] remember.
pub(super) const RECORDS: usize = 16;

pub(super) fn forgetful(backends: &[&'static str]) -> Cluster {
    let mut cluster = Cluster::slow_to_elect(backends);
    let limit = ("ASPEN_TEST_MAX_RECORDS", RECORDS.to_string());
    cluster.environment.push(limit);
    cluster.started()
}

fn send(mut stream: TcpStream, request: &str, body: &str) -> TcpStream {
    let length = body.len();
    let request = format!(
        "{request} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// To the node, this looks like a client that has given up. But the test still gets the response.
fn leave(stream: TcpStream) -> TcpStream {
    stream.shutdown(Shutdown::Write).unwrap();
    stream
}

fn response_of(mut stream: TcpStream) -> Response {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    parse(&response)
}

fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).unwrap()
}

/// A connection that the node has accepted, and that is idle.
fn used_connection(address: SocketAddr) -> TcpStream {
    let mut stream = connect(address);
    write!(stream, "HEAD /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut lines = BufReader::new(&stream).lines();
    lines.find(|line| line.as_ref().unwrap().is_empty());
    stream
}

#[test(slow)]
fn a_node_that_was_stopped_refuses_the_writes_that_were_waiting() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    put(node, "key", "current");
    // After a long pause, it does not matter whether the client has left.
    let stay: fn(TcpStream) -> TcpStream = |stream| stream;
    for (milliseconds, client) in [(3200, stay), (900, leave)] {
        let used = used_connection(node);
        let half_sent = used_connection(node);
        let head = "PUT /api/raw/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\
                    Expect: 100-continue\r\nConnection: close\r\n\r\n";
        (&half_sent).write_all(head.as_bytes()).unwrap();
        let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
        (&half_sent).read_exact(&mut interim).unwrap();

        cluster.pause(1);
        // The signal takes a moment to stop all threads.
        sleep(Duration::from_millis(milliseconds));
        (&half_sent).write_all(b"x").unwrap();
        let waiting = [
            half_sent,
            send(used, "PUT /api/kv/key", r#"{"value":"old"}"#),
            send(connect(node), "POST /api/kv", r#"{"delete":["key"]}"#),
        ];
        let waiting = waiting.map(client);
        cluster.resume(1);
        for response in waiting.map(response_of) {
            assert_eq!(response.status, 503, "{response:?}");
        }
        assert_eq!(value(node, "key").unwrap(), "current");
    }
    put(node, "key", "new");
}

#[test(slow)]
fn pipelined_writes_are_done_although_the_client_has_closed_its_sending_side() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    put(node, "key", "first");
    let request = "PUT /api/raw/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx";
    // A sync that takes long on a busy machine may stall one connection.
    eventually("all writes of a connection are done", || {
        let mut stream = connect(node);
        stream.write_all(request.repeat(1000).as_bytes()).unwrap();
        let mut responses = String::new();
        leave(stream).read_to_string(&mut responses).unwrap();
        responses.matches("HTTP/1.1 20").count() == 1000
    });
}

/// A proxy, or any round trip, hides that the client has closed both sides.
#[test(slow)]
fn a_pipelined_write_is_dropped_if_its_client_gives_up_while_an_earlier_one_waits() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 2]).started();
    let (node, follower) = (cluster.address(cluster.leader()), cluster.followers()[0]);
    put(node, "key", "current");
    let mut stream = connect(node);
    cluster.pause(follower);
    sleep(Duration::from_millis(50));
    let request = |key| {
        format!("PUT /api/raw/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx")
    };
    stream
        .write_all((request("other") + &request("key")).as_bytes())
        .unwrap();
    sleep(Duration::from_millis(150));
    let mut abandoned = leave(stream);
    sleep(Duration::from_millis(50));
    cluster.resume(follower);
    abandoned.read_to_end(&mut Vec::new()).unwrap();
    assert_eq!(value(node, "key").unwrap(), "current");
}

#[test(slow)]
fn a_write_is_dropped_if_its_client_gives_up_during_a_brief_hang() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    put(node, "key", "current");
    let used = used_connection(node);

    cluster.pause(1);
    sleep(Duration::from_millis(100));
    let waiting = send(used, "PUT /api/raw/key", "old");
    sleep(Duration::from_millis(100));
    let abandoned = leave(waiting);
    cluster.resume(1);
    assert_eq!(response_of(abandoned).status, 503);
    assert_eq!(value(node, "key").unwrap(), "current");
}

#[test(slow)]
fn a_write_that_was_forwarded_to_a_stopped_leader_does_not_go_on_to_the_next_one() {
    let cluster = Cluster::all(&["sqlite"; 3]);
    let leader = cluster.leader();
    let follower = cluster.address(cluster.others(leader)[0]);
    wait_until_ready(follower);
    put(follower, "key", "first");

    cluster.pause(leader);
    sleep(Duration::from_millis(100));
    let abandoned = leave(send(connect(follower), "PUT /api/raw/key", "old"));
    let mut client = Client::with_timeout(follower, Duration::from_secs(1));
    let body = json!({"value": "new"});
    eventually("a new leader takes a write", || {
        let response = client.request("PUT", "/api/kv/key", Some(&body));
        response.is_ok_and(|response| response.status == 200)
    });
    cluster.resume(leader);
    response_of(abandoned);
    assert_eq!(value(follower, "key").unwrap(), "new");
}

/// The first result that says whether the write was applied.
fn put_once(node: SocketAddr, name: &str, after: &str, key: &str) -> Response {
    let headers = format!("Idempotency-Key: {name}\r\n{after}");
    let target = format!("/api/kv/{key}");
    let body = json!({ "value": name });
    let mut client = Client::new(node);
    until(
        || {
            let response = client.request_with("PUT", &target, &headers, Some(&body));
            response.unwrap()
        },
        |response| response.status < 500,
    )
}

/// Makes so many idempotent writes of another key.
pub(super) fn write_others(node: SocketAddr, count: usize) {
    for _ in 0..count {
        let name = rand::random::<u64>().to_string();
        assert_eq!(put_once(node, &name, "", "other").status, 200);
    }
}

#[test(slow)]
fn a_retry_is_unconfirmed_once_the_cluster_may_have_forgotten_it() {
    for backends in [&["sqlite"; 2][..], &["redb"], &["memory"]] {
        let cluster = forgetful(backends);
        let leader = cluster.leader();
        let node = cluster.address(*cluster.others(leader).first().unwrap_or(&leader));
        let current = || {
            let index = get(node, "/livez")
                .header("aspen-index")
                .unwrap()
                .to_owned();
            format!("Idempotency-After: {index}\r\n")
        };
        wait_until_ready(node);
        let after = current();
        assert_eq!(put_once(node, "first", &after, "key").status, 200);

        // Writes without a name evict nothing.
        for _ in 0..RECORDS {
            put(node, "key", "later");
        }
        let retry = put_once(node, "first", &after, "key");
        assert_eq!(retry.header("idempotent-replayed"), Some("true"));
        assert_eq!(put_once(node, "delayed", &after, "other").status, 200);

        write_others(node, RECORDS);
        let retry = put_once(node, "first", &after, "key");
        assert_eq!((retry.status, &*retry.error_code()), (410, "unconfirmed"));
        assert_eq!(value(node, "key").unwrap(), "later");
        assert_eq!(put_once(node, "new", &current(), "key").status, 200);
        for invalid in ["", "-1", "x", "1\r\nIdempotency-After: 2"] {
            let after = format!("Idempotency-After: {invalid}\r\n");
            assert_eq!(put_once(node, "invalid", &after, "key").status, 400);
        }
    }
}
