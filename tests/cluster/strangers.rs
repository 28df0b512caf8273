//! Who is not of the cluster, or cannot show it, reaches real nodes: it is
//! refused, each node says so once however often it tries, and nothing changes.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddrV4, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use aspen::format::peer::Verdict;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::common::authority::Authority;
use crate::common::client::{ask, put, until, value};
use crate::common::cluster::{Cluster, ELECTION};
use crate::common::fixture::scratch;
use crate::common::node::node_on;
use crate::common::peer::{greet, hello};
use crate::common::read::log_tables;

const SECRET: &str = "ASPEN_CLUSTER__SECRET";
/// After this long without a word there is none.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Several elections of a node that nobody lets in, each of which is a try.
const TRIES: Duration = Duration::from_secs(4);

/// Two of three nodes run, and hold something. The third is for a stranger.
fn two_of_three(mut cluster: Cluster, environment: Vec<(&'static str, String)>) -> Cluster {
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

/// Starts node 3 with `environment`, which must keep it out: it says `it` once of
/// each other node, and these say `they` once of it.
fn is_kept_out(cluster: &Cluster, environment: &[(&str, String)], it: &str, they: &str) {
    let before = cluster.status(1);
    // It wants to lead more often than the others.
    let launch = cluster.launch(3, &cluster.members());
    let launch = launch.env(ELECTION, "1000");
    let launch = environment
        .iter()
        .fold(launch, |launch, (name, value)| launch.env(name, value));
    let mut stranger = launch.start();
    let address = stranger.ready();
    for id in [1, 2] {
        until_logged(cluster, id, they);
        until_logged(cluster, 3, &format!("node {id} at"));
    }
    std::thread::sleep(TRIES);
    let lines = |id, what: &str| {
        let log = std::fs::read_to_string(cluster.log(id)).unwrap();
        let lines = log.lines().filter(|line| line.contains(what));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let about_others = lines(3, it);
    assert_eq!(about_others.len(), 2, "{about_others:#?}");
    for id in [1, 2] {
        let about_it = lines(id, they);
        assert_eq!(about_it.len(), 1, "{about_it:#?}");
    }
    assert_eq!(ask(address, "GET", "/readyz", None).status, 503);
    let stale = "/api/kv/key?consistency=stale";
    assert_eq!(ask(address, "GET", stale, None).status, 404);
    let after = cluster.status(1);
    assert_eq!(
        (&after["term"], &after["leader"]),
        (&before["term"], &before["leader"])
    );
    put(cluster.address(2), "late", "value");
    stranger.stop().with(0);
}

/// Node 3, as it should be, is let in.
fn is_let_in(cluster: &mut Cluster) {
    let address = cluster.start(3);
    until(
        || ask(address, "GET", "/readyz", None),
        |answer| answer.status == 200,
    );
    assert_eq!(value(address, "late").as_deref(), Some("value"));
}

#[test]
fn a_node_without_the_secret_is_kept_out_until_it_has_it() {
    let secret = |text: &str| (SECRET, text.to_owned());
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    let known = vec![secret("what-all-nodes-of-this-cluster-know")];
    let mut cluster = two_of_three(cluster, known);
    is_kept_out(
        &cluster,
        &[secret("what-somebody-else-only-guesses-it-is")],
        "it does not know this node's cluster.secret",
        "was refused: it does not accept this node: cluster.secret differs",
    );
    is_let_in(&mut cluster);
}

#[test]
fn a_node_whose_certificate_has_expired_is_kept_out_until_it_has_a_new_one() {
    let authority = Authority::new();
    let cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    let good = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    let mut cluster = two_of_three(cluster, good);
    let expired = authority.environment(authority.sign("expired", &[3], 2021));
    is_kept_out(&cluster, &expired, "cannot be reached", "was refused");
    for id in [1, 2] {
        // Once of who comes, and once of where it goes to, if it went there.
        let said = cluster.logged(id, "certificate expired");
        assert!((1..=2).contains(&said), "{said}");
    }
    is_let_in(&mut cluster);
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

/// Each kind of nonsense had a line of its own, and so had each address.
#[test]
fn whoever_has_not_shown_who_he_is_is_sent_away_and_all_of_them_cause_one_line_a_minute() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let secret = (SECRET, "what-all-nodes-of-this-cluster-know".to_owned());
    // Nobody is elected on a busy machine either: that would be told, too.
    cluster.environment = vec![secret, (ELECTION, "5000".to_owned())];
    let cluster = cluster.started();
    cluster.leader();
    cluster_id(&cluster);
    let lines = || {
        let log = std::fs::read_to_string(cluster.log(1)).unwrap();
        log.lines().count()
    };
    let (mut before, since) = (lines(), Instant::now());
    loop {
        std::thread::sleep(TRIES);
        match lines() {
            now if now == before => break,
            now => before = now,
        }
        assert!(since.elapsed() < TIMEOUT, "it goes on talking");
    }

    let (term, began) = (cluster.status(1)["term"].clone(), Instant::now());
    let nonsense = [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        vec![0; 70_000],
        vec![255; 70_000],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
    ];
    for from in 1..=20 {
        for bytes in &nonsense {
            let mut stream = connect_from([127, 77, 0, from], &cluster.peer_address(1));
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            // It may be sent away before it has said everything.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(Shutdown::Write);
            let mut answer = Vec::new();
            let _ = stream.read_to_end(&mut answer);
            assert!(answer.len() < 1024, "{answer:?}");
        }
    }
    until_logged(&cluster, 1, "was refused");
    let caused = lines() - before;
    let minutes = usize::try_from(began.elapsed().as_secs() / 60).unwrap();
    assert!(caused <= 1 + minutes, "{caused} lines");
    assert_eq!(cluster.status(1)["term"], term);
    put(cluster.address(1), "late", "value");
    assert_eq!(value(cluster.address(2), "late").as_deref(), Some("value"));
}

/// The id on which the cluster has agreed.
fn cluster_id(cluster: &Cluster) -> String {
    let address = cluster.address(1);
    let named = until(
        || ask(address, "GET", "/status", None),
        |answer| answer.json()["cluster_id"].is_string(),
    );
    named.json()["cluster_id"].as_str().unwrap().to_owned()
}

/// What node 1 answers somebody who speaks as node `from` and shows `certificate`. It gives a handshake
/// little time: on a busy machine that takes more than one.
fn answer_to(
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

/// Any certificate of the authority made its holder any node: one for a web application, too.
#[test]
fn whoever_shows_another_certificate_than_that_of_a_node_does_not_speak_for_it() {
    let authority = Authority::new();
    let good = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    let mut cluster = two_of_three(Cluster::slow_to_elect(&["sqlite"; 3]), good);
    let (id, term) = (cluster_id(&cluster), cluster.status(1)["term"].clone());
    let uses = [ClientAuth, ServerAuth];
    for (host, uses) in [
        ("webapp.example", &uses[..1]),
        ("webapp.example", &uses),
        ("node-3.aspen", &uses[..1]),
        ("node-4.aspen", &uses),
    ] {
        let shown = authority.sign_for("other", vec![host.to_owned()], uses, 4000);
        let answer = answer_to((&cluster, &id), &authority, &shown, 3);
        let Verdict::Refused(why) = answer else {
            panic!("{host}: {answer:?}");
        };
        assert!(why.contains("not that of node 3"), "{host}: {why}");
    }
    until_logged(&cluster, 1, "not that of node 3");
    assert_eq!(cluster.logged(1, "not that of node 3"), 1);
    assert_eq!(cluster.status(1)["term"], term);
    put(cluster.address(2), "late", "value");
    is_let_in(&mut cluster);
}

/// Each was recorded for ever, until there was no place for a new member.
#[test]
fn whoever_invents_nodes_with_a_good_certificate_leaves_nothing_behind() {
    let (authority, invented) = (Authority::new(), Vec::from_iter(100..1124));
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.environment = authority.environment(authority.sign("good", &[1, 2, 3], 4000));
    for id in 1..=3 {
        cluster.start(id);
    }
    put(cluster.address(1), "key", "value");
    let id = cluster_id(&cluster);
    let shown = authority.sign("invented", &invented, 4000);
    for from in &invented {
        let answer = answer_to((&cluster, &id), &authority, &shown, *from);
        // It is heard: only that makes the rest mean anything.
        let accepted = matches!(answer, Verdict::Accepted { .. });
        assert!(accepted, "{from}: {answer:?}");
    }
    cluster.stop(1);
    let (copy, log) = (scratch(), "raft-log.redb");
    std::fs::copy(cluster.data(1).join(log), copy.join(log)).unwrap();
    let (_, records) = log_tables(&copy.join(log));
    for name in ["met", "last_met"] {
        let record = &records[name.as_bytes()];
        let met: BTreeMap<u64, IgnoredAny> = serde_json::from_slice(record).unwrap();
        let strangers = met.keys().filter(|id| **id > 3).count();
        assert_eq!(strangers, 0, "{name}");
    }
    let again = cluster.start(1);
    put(again, "key", "again");
}

/// Its address led to an empty node then, and as soon as another one led, nobody reached it.
#[test]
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
    let refused = ask(address, "POST", "/admin/members", Some(&body));
    assert_eq!(refused.status, 409, "{refused:?}");
    assert!(refused.body.contains("was met before"), "{refused:?}");
    for id in cluster.ids() {
        assert_eq!(value(cluster.address(id), "key").as_deref(), Some("kept"));
    }
    new.stop().with(0);
}
