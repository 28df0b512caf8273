//! Peers that are not members, or cannot prove it, connect to real nodes. They are refused, each
//! node logs that once however often they try, and the cluster is unaffected.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddrV4, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use aspen::internal::protocol::Verdict;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::cluster::security::fake_peer::{greet, hello};
use common::authority::Authority;
use common::client::{put, send_request, value, wait_until_ready};
use common::cluster::{Cluster, ELECTION};
use common::fixture::scratch;
use common::node::node_on;
use common::read::log_tables;
use common::seed::sample;

const SECRET: &str = "ASPEN_CLUSTER__SECRET";
/// How long to wait before the test fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for a refused node to start several elections, and to reconnect for each.
const SEVERAL_ELECTIONS: Duration = Duration::from_secs(4);

/// Starts two of three nodes and writes a key. The test starts node 3 itself.
fn two_of_three(environment: Vec<(&'static str, String)>) -> Cluster {
    let mut cluster = Cluster::without_the_third();
    cluster.environment.extend(environment);
    cluster.start(1);
    cluster.start(2);
    cluster.leader();
    put(cluster.address(1), "key", "value");
    cluster
}

fn until_logged(cluster: &Cluster, id: u64, what: &str) {
    let since = Instant::now();
    while cluster.logged(id, what) == 0 {
        let log = std::fs::read_to_string(cluster.log(id)).unwrap();
        assert!(since.elapsed() < TIMEOUT, "{id} never says {what}: {log}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts node 3 with an `environment` that must get it refused. Node 3 logs `own_line` once for
/// each other node, and each of those logs `peers_line` once.
fn assert_kept_out(
    cluster: &Cluster,
    environment: &[(&str, String)],
    own_line: &str,
    peers_line: &str,
) {
    let before = cluster.status(1);
    // A shorter election timeout makes it campaign more often than the others.
    let launch = cluster.launch(3, &cluster.members());
    let launch = launch.env(ELECTION, "1000");
    let launch = environment
        .iter()
        .fold(launch, |launch, (name, value)| launch.env(name, value));
    let mut untrusted = launch.start();
    let address = untrusted.ready();
    for id in [1, 2] {
        until_logged(cluster, id, peers_line);
        until_logged(cluster, 3, &format!("node {id} at"));
    }
    std::thread::sleep(SEVERAL_ELECTIONS);
    let lines = |id, what: &str| {
        let log = std::fs::read_to_string(cluster.log(id)).unwrap();
        let lines = log.lines().filter(|line| line.contains(what));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let about_others = lines(3, own_line);
    assert_eq!(about_others.len(), 2, "{about_others:#?}");
    for id in [1, 2] {
        let about_it = lines(id, peers_line);
        assert_eq!(about_it.len(), 1, "{about_it:#?}");
    }
    assert_eq!(send_request(address, "GET", "/readyz", None).status, 503);
    let stale = "/api/kv/key?consistency=stale";
    assert_eq!(send_request(address, "GET", stale, None).status, 404);
    let after = cluster.status(1);
    assert_eq!(
        (&after["term"], &after["leader"]),
        (&before["term"], &before["leader"])
    );
    put(cluster.address(2), "late", "value");
    untrusted.stop().with(0);
}

/// Starts node 3 with the correct configuration, and asserts that it is admitted.
fn assert_admitted(cluster: &mut Cluster) {
    let address = cluster.start(3);
    wait_until_ready(address);
    assert_eq!(value(address, "late").as_deref(), Some("value"));
}

#[test(slow)]
fn a_node_without_the_secret_is_kept_out_until_it_has_it() {
    let secret = |text: &str| (SECRET, text.to_owned());
    let known = vec![secret("what-all-nodes-of-this-cluster-know")];
    let mut cluster = two_of_three(known);
    assert_kept_out(
        &cluster,
        &[secret("what-somebody-else-only-guesses-it-is")],
        "it does not know this node's cluster.secret",
        "was refused: it does not accept this node: cluster.secret differs",
    );
    assert_admitted(&mut cluster);
}

#[test(slow)]
fn a_node_whose_certificate_has_expired_is_kept_out_until_it_has_a_new_one() {
    let authority = Authority::new();
    let good = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    let mut cluster = two_of_three(good);
    let expired = authority.environment(authority.sign("expired", &[3], 2021));
    assert_kept_out(&cluster, &expired, "cannot be reached", "was refused");
    for id in [1, 2] {
        // Once for the incoming connection, and once for the outgoing one if there was any.
        let count = cluster.logged(id, "certificate expired");
        assert!((1..=2).contains(&count), "{count}");
    }
    assert_admitted(&mut cluster);
}

/// A connection from any address of 127/8.
fn connect_from([a, b, c, d]: [u8; 4], to: &str) -> TcpStream {
    let (stream, flags) = (SockType::Stream, SockFlag::SOCK_CLOEXEC);
    let socket = socket(AddressFamily::Inet, stream, flags, None).unwrap();
    bind(socket.as_raw_fd(), &SockaddrIn::new(a, b, c, d, 0)).unwrap();
    let to: SocketAddrV4 = to.parse().unwrap();
    connect(socket.as_raw_fd(), &SockaddrIn::from(to)).unwrap();
    TcpStream::from(socket)
}

/// Regression: each kind of garbage and each address caused a log line of its own.
#[test(slow)]
fn unauthenticated_peers_are_refused_and_cause_one_log_line_a_minute() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let secret = (SECRET, "what-all-nodes-of-this-cluster-know".to_owned());
    // A long election timeout prevents elections on a busy machine.
    cluster.environment = vec![secret, (ELECTION, "5000".to_owned())];
    for id in 1..=3 {
        cluster.start(id);
    }
    cluster.leader();
    cluster.cluster_id(1);
    let log = || std::fs::read_to_string(cluster.log(1)).unwrap();
    let before = log().len();

    let (term, began) = (cluster.status(1)["term"].clone(), Instant::now());
    let garbage = [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        vec![0; 70_000],
        vec![255; 70_000],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
    ];
    let senders = 20;
    for from in 1..=senders {
        for bytes in &garbage {
            let mut stream = connect_from([127, 77, 0, from], &cluster.peer_address(1));
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            // The node may close the connection before everything is sent.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(Shutdown::Write);
            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response);
            assert!(response.len() < 1024, "{response:?}");
        }
    }
    until_logged(&cluster, 1, "was refused");
    let logged = log().split_off(before);
    let minutes = usize::try_from(began.elapsed().as_secs() / 60).unwrap();
    let refusals = logged.matches("was refused").count();
    assert!(refusals <= 1 + minutes, "{logged}");
    // A busy machine adds a few other lines, but a library's line for each sender would be too many.
    assert!(logged.lines().count() < senders.into(), "{logged}");
    assert_eq!(cluster.status(1)["term"], term);
    put(cluster.address(1), "late", "value");
    assert_eq!(value(cluster.address(2), "late").as_deref(), Some("value"));
}

/// Node 1's response to a peer that claims to be node `from` and presents `certificate`. Retries,
/// because the handshake can time out on a busy machine.
fn response_to(
    (cluster, id): (&Cluster, &str),
    authority: &Authority,
    certificate: &[PathBuf; 2],
    from: u64,
) -> Verdict {
    let (address, hello, since) = (cluster.peer_address(1), hello(id, from, 1), Instant::now());
    loop {
        let stream = authority.connect(&address, 1, certificate);
        match stream.and_then(|mut stream| greet(&mut stream, &hello)) {
            Ok(verdict) => return verdict,
            Err(error) => assert!(since.elapsed() < TIMEOUT, "{from}: {error}"),
        }
    }
}

/// Regression: any certificate of the authority, even a web application's, could act as any node.
#[test(slow)]
fn a_peer_cannot_act_as_a_node_without_the_certificate_of_that_node() {
    let authority = Authority::new();
    let good = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    let mut cluster = two_of_three(good);
    let (id, term) = (cluster.cluster_id(1), cluster.status(1)["term"].clone());
    let uses = [ClientAuth, ServerAuth];
    for (host, uses) in [
        ("webapp.example", &uses[..1]),
        ("webapp.example", &uses),
        ("node-3.aspen", &uses[..1]),
        ("node-4.aspen", &uses),
    ] {
        let shown = authority.sign_for("other", vec![host.to_owned()], uses, 4000);
        let response = response_to((&cluster, &id), &authority, &shown, 3);
        let Verdict::Refused(reason) = response else {
            panic!("{host}: {response:?}");
        };
        assert!(
            reason.contains("certificate of node 3 must"),
            "{host}: {reason}"
        );
    }
    until_logged(&cluster, 1, "certificate of node 3 must");
    assert_eq!(cluster.logged(1, "certificate of node 3 must"), 1);
    assert_eq!(cluster.status(1)["term"], term);
    put(cluster.address(2), "late", "value");
    assert_admitted(&mut cluster);
}

/// Regression: each invented node was recorded permanently, until no new member could be recorded.
#[test(slow)]
fn invented_nodes_with_a_valid_certificate_are_not_recorded() {
    // The sample, too, has more than a node keeps in memory.
    let (authority, invented) = (Authority::new(), sample(128, 100..1124));
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.environment = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    for id in 1..=3 {
        cluster.start(id);
    }
    put(cluster.address(1), "key", "value");
    let id = cluster.cluster_id(1);
    let shown = authority.sign("invented", &invented, 4000);
    for from in &invented {
        let response = response_to((&cluster, &id), &authority, &shown, *from);
        // The handshake must succeed, or the rest of the test would prove nothing.
        let accepted = matches!(response, Verdict::Accepted { .. });
        assert!(accepted, "{from}: {response:?}");
    }
    cluster.stop(1);
    let (copy, log) = (scratch(), "raft-log.redb");
    std::fs::copy(cluster.data(1).join(log), copy.join(log)).unwrap();
    let (_, records) = log_tables(&copy.join(log));
    for name in ["met", "last_met"] {
        let record = &records[name.as_bytes()];
        let met: BTreeMap<u64, IgnoredAny> = serde_json::from_slice(record).unwrap();
        let unknown_ids = met.keys().filter(|id| **id > 3).count();
        assert_eq!(unknown_ids, 0, "{name}");
    }
    let again = cluster.start(1);
    put(again, "key", "again");
}

/// Regression: the member's address then pointed to an empty node. After the next change of leader,
/// the real member was unreachable.
#[test(slow)]
fn the_id_of_a_leader_is_not_given_to_an_empty_node() {
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let leader = cluster.leader();
    put(cluster.address(leader), "key", "kept");
    let (dir, peer) = (scratch(), format!("127.{leader}.2.3:7000"));
    let new = node_on(&dir.join("new")).arguments(["--node-id", &leader.to_string()]);
    let new = new.env("ASPEN_CLUSTER__JOIN", "true");
    let mut new = new.env("ASPEN_CLUSTER__PEER_LISTEN", &peer).start();
    new.ready();
    let body = json!({ "id": leader, "peer": peer, "role": "voter" });
    let address = cluster.address(leader);
    let refused = send_request(address, "POST", "/admin/members", Some(&body));
    assert_eq!(refused.status, 409, "{refused:?}");
    assert!(refused.body.contains("was met before"), "{refused:?}");
    for id in cluster.ids() {
        assert_eq!(value(cluster.address(id), "key").as_deref(), Some("kept"));
    }
    new.stop().with(0);
}
