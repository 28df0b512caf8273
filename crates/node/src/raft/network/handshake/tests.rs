#![allow(clippy::unwrap_used)]
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::*;
use crate::raft::network::Peers;
use crate::raft::network::transport::tcp::{Listener, Transport};
use crate::raft::server::accept_handshake::respond;
use aspen_base::config::values::{Protection, Secret};
use aspen_base::telemetry::Chain;

const SECRET: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";

fn local(id: u64, cluster: &str) -> LocalNode {
    let local = LocalNode::new(id);
    local.cluster.set_id(cluster, false);
    local
}

fn protected(id: u64, secret: &str, second: Option<&str>) -> LocalNode {
    let mut local = local(id, "c");
    let protection = Protection::Secret {
        own: Secret::new(secret),
        second: second.map(Secret::new),
    };
    local.configure_tls(&protection).unwrap();
    local
}

fn peers(local: LocalNode) -> Peers {
    Peers::new(Arc::new(local), BTreeMap::new())
}

/// The result of a handshake on each side: first the client, then the server.
async fn meet(
    client: &Peers,
    to: u64,
    server: &Peers,
) -> (Result<(), String>, Result<u64, String>) {
    let (here, there) = tokio::io::duplex(4096);
    let asking = async {
        let (mut here, _) = client
            .local()
            .connector
            .connect_tls(Box::new(here), to)
            .await?;
        initiate(&mut here, client.local(), to, Purpose::Requests).await
    };
    let responding = async {
        let (mut there, certificates) = server.local().connector.accept(Box::new(there)).await?;
        respond(&mut there, server, certificates.as_ref()).await
    };
    let (asked, answered) = tokio::join!(asking, responding);
    let asked = asked.map_err(|error| error.explained(client.local()).to_string());
    let answered = answered.map_err(|error| error.explained(server.local()).to_string());
    (asked.map(drop), answered.map(|known| known.unwrap().0))
}

#[tokio::test]
async fn a_refusal_has_its_reason_if_the_peer_closes_before_the_hello() {
    let other = "f0e7d24938a1b2c3d4e5f60718b6c5a1";
    let client = protected(1, SECRET, Some(other));
    let server = protected(2, other, None);
    let (here, there) = tokio::io::duplex(4096);
    let (connected, accepted) = tokio::join!(
        client.connector.connect_tls(Box::new(here), 2),
        server.connector.accept(Box::new(there))
    );
    assert!(accepted.is_err());
    let (mut here, _) = connected.unwrap();
    let asked = initiate(&mut here, &client, 2, Purpose::Requests).await;
    let error = asked.unwrap_err().explained(&client).to_string();
    assert!(error.contains("does not accept this node"), "{error}");
}

#[tokio::test]
async fn nodes_of_one_cluster_know_each_other_by_either_of_two_secrets() {
    let other = "f0e7d24938a1b2c3d4e5f60718b6c5a1";
    for (client, server) in [
        (local(1, "c"), local(2, "c")),
        (protected(1, SECRET, None), protected(2, SECRET, None)),
        (
            protected(1, SECRET, Some(other)),
            protected(2, other, Some(SECRET)),
        ),
    ] {
        let met = meet(&peers(client), 2, &peers(server)).await;
        assert_eq!(met, (Ok(()), Ok(1)));
    }
}

#[tokio::test]
async fn a_peer_without_the_secret_learns_only_that_it_is_refused() {
    let server = peers(protected(2, SECRET, None));
    let client = peers(protected(1, &SECRET.replace('b', "c"), None));
    let (asked, answered) = meet(&client, 2, &server).await;
    let asked = asked.unwrap_err();
    assert!(
        asked.contains("does not know this node's cluster.secret"),
        "{asked}"
    );
    let answered = answered.unwrap_err();
    assert!(answered.contains("cluster.secret differs"), "{answered}");
    // A client without TLS is refused, too.
    let (asked, answered) = meet(&peers(local(1, "c")), 2, &server).await;
    assert!(asked.is_err());
    let answered = answered.unwrap_err();
    assert!(answered.contains("does not speak TLS"), "{answered}");
}

/// Regression test: the log reported a broken handshake.
#[tokio::test(start_paused = true)]
async fn a_failed_connect_is_not_reported_as_a_broken_handshake() {
    #[derive(Debug)]
    struct Silent;
    impl Transport for Silent {
        fn connect(&self, _: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Box<dyn Connection>>> {
            Box::pin(std::future::pending())
        }

        fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
            Box::pin(std::future::pending())
        }
    }
    let mut local = local(1, "c");
    local.connector.set_transport(Arc::new(Silent));
    let time_limit = std::time::Duration::from_secs(60);
    let linked = peers(local).link(2, "127.0.0.1:7000", time_limit).await;
    let reason = Chain(&linked.map(drop).unwrap_err()).to_string();
    assert!(
        reason.contains("name resolution or the network"),
        "{reason}"
    );
}

/// Regression test: the error said that the secrets differ.
#[tokio::test]
async fn a_node_at_the_address_of_another_one_reports_the_mismatch() {
    let [client, server] = [1, 2].map(|id| peers(protected(id, SECRET, None)));
    let (asked, answered) = meet(&client, 3, &server).await;
    let (asked, answered) = (asked.unwrap_err(), answered.unwrap_err());
    assert!(asked.contains("another node answers there"), "{asked}");
    assert!(answered.contains("looks for another node"), "{answered}");
}

#[tokio::test]
async fn another_cluster_another_node_and_oneself_are_refused_by_name() {
    let server = peers(local(2, "c"));
    for (client, to, part) in [
        (local(1, "d"), 2, "cluster c, not d"),
        (local(1, "c"), 3, "node 2, not node 3"),
        (local(2, "c"), 2, "node 2 itself"),
    ] {
        let (asked, answered) = meet(&peers(client), to, &server).await;
        let (asked, answered) = (asked.unwrap_err(), answered.unwrap_err());
        assert!(
            asked.starts_with("refused: ") && asked.contains(part),
            "{asked}"
        );
        assert!(answered.contains(part), "{answered}");
    }
    let (asked, _) = meet(&peers(local(1, "c")), 2, &peers(LocalNode::new(2))).await;
    assert!(asked.unwrap_err().contains("no cluster yet"));
}

/// A node with a provisional cluster ID from legacy data. `at` is the log index of its membership.
fn legacy(id: u64, cluster: &str, at: u64, hosts: [&str; 2]) -> LocalNode {
    let local = LocalNode::new(id);
    local.cluster.set_id(cluster, true);
    let addresses = hosts.map(|host| format!("{host}:7000"));
    local
        .cluster
        .set_members(Some(at), (1..).zip(addresses).collect());
    local
}

/// A legacy node that was behind when it was upgraded derives another cluster ID from its older
/// membership. The other nodes must not refuse it for ever because of that.
#[tokio::test]
async fn a_legacy_node_that_was_behind_adopts_the_cluster_id_of_a_newer_peer() {
    let hosts = ["a", "b"];
    let pairs = [
        (legacy(1, "older", 3, hosts), legacy(2, "newer", 8, hosts)),
        (legacy(1, "newer", 8, hosts), legacy(2, "older", 3, hosts)),
    ];
    for (client, server) in pairs {
        let (client, server) = (peers(client), peers(server));
        assert_eq!(meet(&client, 2, &server).await, (Ok(()), Ok(1)));
        for node in [client.local(), server.local()] {
            assert_eq!(node.cluster.id().as_deref(), Some("newer"));
            assert!(node.cluster.is_provisional());
        }
    }
    // An agreed ID wins over the provisional ID of a later membership.
    let (client, server) = (legacy(1, "c", 3, hosts), legacy(2, "d", 8, hosts));
    client.cluster.record_id("c", true).await.unwrap();
    let (client, server) = (peers(client), peers(server));
    assert_eq!(meet(&client, 2, &server).await, (Ok(()), Ok(1)));
    assert_eq!(server.local().cluster.id().as_deref(), Some("c"));
}

#[tokio::test]
async fn legacy_nodes_of_two_clusters_are_not_made_one() {
    let here = || legacy(1, "c", 3, ["a", "b"]);
    for there in [
        legacy(2, "d", 8, ["x", "y"]),
        legacy(2, "d", 8, ["a", "y"]),
        legacy(2, "d", 3, ["a", "b"]),
    ] {
        let (client, there) = (peers(here()), peers(there));
        let (asked, answered) = meet(&client, 2, &there).await;
        assert!(asked.unwrap_err().contains("cluster d, not c"));
        assert!(answered.is_err());
        assert_eq!(client.local().cluster.id().as_deref(), Some("c"));
        assert_eq!(there.local().cluster.id().as_deref(), Some("d"));
    }
}

#[tokio::test]
async fn a_node_without_a_cluster_joins_the_one_that_adds_it_and_no_other_later() {
    let new = LocalNode::new(2);
    new.cluster.set_joining();
    let new = peers(new);
    assert_eq!(meet(&peers(local(1, "c")), 2, &new).await, (Ok(()), Ok(1)));
    assert_eq!(new.local().cluster.id().as_deref(), Some("c"));
    let (asked, _) = meet(&peers(local(3, "d")), 2, &new).await;
    assert!(asked.unwrap_err().contains("cluster c, not d"));
}

#[tokio::test]
async fn a_member_that_comes_back_with_other_data_is_fenced() {
    let server = local(2, "c");
    server
        .cluster
        .set_members(Some(1), BTreeMap::from([(1, String::new())]));
    let server = peers(server);
    assert!(meet(&peers(local(1, "c")), 2, &server).await.0.is_ok());
    let lost = peers(local(1, "c"));
    let (asked, answered) = meet(&lost, 2, &server).await;
    assert!(asked.unwrap_err().contains("with other data"));
    assert!(answered.is_err());
    assert!(lost.local().cluster.fenced().is_some());
    // The handshake also fails in the other direction, and between the fenced node and a third node.
    assert!(meet(&server, 1, &lost).await.0.is_err());
    assert!(meet(&lost, 3, &peers(local(3, "c"))).await.0.is_err());
}

/// Two processes of one node's data, as long as both live.
#[tokio::test]
async fn a_restart_is_let_in_and_two_processes_at_once_are_both_fenced() {
    let server = peers(local(2, "c"));
    let process = |session| {
        let mut local = local(1, "c");
        let incarnation = 7;
        local.pose_as(Process {
            incarnation,
            session,
            feature_level: 0,
            starts: 0,
        });
        peers(local)
    };
    let [first, second] = [process(1), process(2)];
    assert!(meet(&first, 2, &server).await.0.is_ok());
    assert!(meet(&second, 2, &server).await.0.is_ok());
    let (asked, _) = meet(&first, 2, &server).await;
    assert!(asked.unwrap_err().contains("two processes run as node 1"));
    assert!(first.local().cluster.fenced().is_some());
    let (asked, _) = meet(&second, 2, &server).await;
    assert!(asked.unwrap_err().contains("two processes run as node 1"));
    assert!(second.local().cluster.fenced().is_some());
    assert!(meet(&process(3), 2, &server).await.0.is_ok());
}

#[tokio::test]
async fn malformed_messages_and_other_versions_are_refused() {
    let server = peers(local(2, "c"));
    let framed = |bytes: &[u8]| {
        let length = u16::try_from(bytes.len()).unwrap();
        [&length.to_le_bytes(), bytes].concat()
    };
    let own = compatibility::protocols()[1];
    let [lowest, highest] = [own + 1, own + 2];
    let refusal = format!("not {lowest} to {highest}");
    let newer = serde_json::json!({
        "protocols": [lowest, highest], "cluster": "c", "from": 1, "to": 2,
        "process": {"incarnation": 1, "session": 1},
    });
    for (sent, part) in [
        (framed(newer.to_string().as_bytes()), refusal.as_str()),
        (framed(&[1, 0, 0, 0, 1]), "no Aspen node of this release"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), "broke off"),
        (vec![0, 0], "no Aspen node"),
        (vec![200, 0, 1], "broke off"),
    ] {
        let (mut here, mut there) = tokio::io::duplex(4096);
        here.write_all(&sent).await.unwrap();
        here.shutdown().await.unwrap();
        let refused = respond(&mut there, &server, None).await.unwrap_err();
        assert!(refused.to_string().contains(part), "{refused}");
    }
}

/// A node that cannot read the other node's feature level would miss entries without knowing it.
#[tokio::test]
async fn a_release_that_does_not_read_what_the_cluster_writes_is_refused_from_either_side() {
    let of_release = |id, level| {
        let mut local = local(id, "c");
        local.pose_as(Process {
            incarnation: id.into(),
            session: 1,
            feature_level: level,
            starts: 0,
        });
        local
    };
    let (new, old) = (of_release(1, 1), of_release(2, 0));
    let (new, old) = (peers(new), peers(old));
    assert!(meet(&new, 2, &old).await.0.is_ok());
    assert!(meet(&old, 1, &new).await.0.is_ok());
    let levels = new.local().feature_levels([1, 2, 3].into_iter());
    assert_eq!(
        levels,
        BTreeMap::from([(1, Some(1)), (2, Some(0)), (3, None)])
    );
    new.local().cluster.set_feature_level(1);
    for (asked, _) in [meet(&new, 2, &old).await, meet(&old, 1, &new).await] {
        let reason = asked.unwrap_err();
        assert!(
            reason.contains("the release of node 2 reads up to 0"),
            "{reason}"
        );
    }
}

#[test]
fn the_reason_for_fencing_a_node_is_not_truncated_with_the_longest_id() {
    for message in [duplicate_message, older_copy_message, other_data_message] {
        let reason = message(u64::MAX);
        assert!(reason.contains("To replace the member"), "{reason}");
        assert_eq!(sanitize(&reason), reason);
    }
}

#[tokio::test]
async fn a_node_that_learns_the_agreed_id_during_a_handshake_keeps_it_and_the_connection() {
    let [client, server] = [1, 2].map(|id| peers(LocalNode::new(id)));
    let cluster = &client.local().cluster;
    cluster.set_id("provisional", true);
    server.local().cluster.set_id("provisional", true);
    // This runs when the hello is sent, and the verdict is not read yet.
    let agree = async { cluster.set_id("agreed", false) };
    let (met, ()) = tokio::join!(biased; meet(&client, 2, &server), agree);
    assert_eq!(met, (Ok(()), Ok(1)));
    assert_eq!(cluster.agreed_id().as_deref(), Some("agreed"));
    assert!(cluster.record_id("other", true).await.is_err());
}
