//! Peers that are not members of the cluster, or that impersonate a member.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::super::network::{LocalNode, PeerError, Peers};
use super::*;
use aspen_base::model::entry::{Idempotent, Plain, Vote};
use aspen_base::model::limits::MAX_KEY_BYTES;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::in_a_test;
use aspen_base::protocol::peer::{Call, Candidacy, PeerResponse, Purpose};

/// A peer outside `cluster` that claims to be node `id`.
pub(super) fn impostor(cluster: &Cluster, id: u64, cluster_id: &str, secret: &str) -> Peers {
    let mut local = LocalNode::new(id);
    local.configure_tls(&super::secret(secret)).unwrap();
    if let Some(node) = cluster.running.get(&id) {
        local.pose_as(node.process());
    }
    local.cluster.set_id(cluster_id, false);
    Peers::new(Arc::new(local), cluster.addresses.clone())
}

pub(super) async fn send_call(
    peers: &Peers,
    to: u64,
    call: &Call,
) -> Result<PeerResponse, PeerError> {
    let link = peers.link(to, "", TIMEOUT).await?;
    link.call(call, TIMEOUT).await
}

/// A term that only an impostor can bring into a cluster. The cluster's own term may grow by an
/// election on a busy machine.
pub(super) const TERM: u64 = 1_000_000;

pub(super) fn candidacy(node_id: u64, committed: bool) -> Candidacy {
    let vote = Vote {
        term: TERM,
        node_id,
        committed,
    };
    Candidacy {
        vote,
        last_log_id: None,
        transfer: true,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untrusted_peers_are_refused_and_change_nothing() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let id = &*cluster.id().await;
    let vote = Call::Vote(candidacy(2, false));
    for (peer, part) in [
        (
            impostor(&cluster, 2, id, "what-an-impostor-guesses-the-secret-is"),
            "does not know",
        ),
        (impostor(&cluster, 2, "another", SECRET), "not another"),
        (impostor(&cluster, 1, id, SECRET), "itself"),
    ] {
        let error = send_call(&peer, 1, &vote).await.unwrap_err();
        assert!(matches!(error, PeerError::Unreached { .. }));
        let text = aspen_base::telemetry::Chain(&error).to_string();
        assert!(text.contains(part), "{text}");
    }
    assert!(cluster.node(1).status().term < TERM);
    assert_eq!(get(cluster.node(1), "key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_member_can_fence_a_node() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let outsider = impostor(&cluster, 9, &cluster.id().await, SECRET);
    let fence = Purpose::Bar(cluster.node(1).process(), "a lie".to_owned());
    outsider.handshake_only(1, fence).await.unwrap();
    assert_eq!(get(cluster.node(1), "key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_impersonates_another_is_refused_and_changes_nothing() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let liar = impostor(&cluster, 2, &cluster.id().await, SECRET);
    let transfer = Call::Transfer {
        from: candidacy(3, true).vote,
        to: 1,
        last_log_id: None,
    };
    for call in [
        Call::Vote(candidacy(3, false)),
        Call::Vote(candidacy(2, true)),
        Call::PreVote(candidacy(3, false)),
        transfer,
    ] {
        let error = send_call(&liar, 1, &call).await.unwrap_err();
        assert!(matches!(error, PeerError::Interrupted { .. }), "{error:?}");
    }
    assert!(cluster.node(1).status().term < TERM);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_input_on_the_listener_closes_only_its_connection() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    for nonsense in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        &[0; 4096],
        &[255; 4096],
        b"",
    ] {
        let mut stream = TcpStream::connect(&cluster.addresses[&1]).await.unwrap();
        // The node may close the connection before all bytes are written.
        let _ = stream.write_all(nonsense).await;
        let _ = stream.shutdown().await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        assert!(response.len() < 1024);
    }
    set(cluster.node(1), "key", "value").await.unwrap();
    assert_eq!(get(cluster.node(2), "key").await.as_deref(), Some("value"));
}

/// A cluster whose nodes have certificates of one authority.
async fn with_tls() -> Cluster {
    let mut cluster = Cluster::new(&[Backend::Memory; 3]);
    let authority = Authority::new();
    for id in cluster.addresses.keys() {
        authority.sign(&id.to_string(), &[*id], 4000);
    }
    cluster.tls = Some(authority);
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_certificates_of_one_authority_form_a_cluster() {
    let cluster = with_tls().await;
    set(cluster.node(1), "key", "value").await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(get(node, "key").await.as_deref(), Some("value"));
    }
}

/// Regression: any certificate of the authority, even that of a web application, let its holder act
/// as any node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_without_a_certificate_for_its_node_id_is_refused() {
    let cluster = with_tls().await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let id = cluster.id().await;
    let ours = cluster.tls.as_ref().unwrap();
    let theirs = Authority::new();
    ours.sign("7", &[2], 2021);
    theirs.sign("7", &[2], 4000);
    ours.sign("8", &[8], 4000);
    let mut mixed = files_of(&theirs, 7);
    mixed.ca = files_of(ours, 7).ca;
    // The last peer starts as node 8, so that it accepts its own certificate. Then it claims id 2.
    for (files, own) in [
        (None, 2),
        (Some(files_of(ours, 7)), 2),
        (Some(files_of(&theirs, 7)), 2),
        (Some(mixed), 2),
        (Some(files_of(ours, 8)), 8),
    ] {
        let mut local = LocalNode::new(own);
        if let Some(files) = &files {
            let files = Protection::Certificates(files.clone());
            in_a_test(|| local.configure_tls(&files)).unwrap();
        }
        local.speak_as(2);
        local.cluster.set_id(&id, false);
        let peer = Peers::new(Arc::new(local), cluster.addresses.clone());
        let asked = send_call(&peer, 1, &Call::Vote(candidacy(2, false))).await;
        assert!(
            matches!(asked, Err(PeerError::Unreached { .. })),
            "{files:?}"
        );
    }
    assert!(cluster.node(1).status().term < TERM);
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_is_not_its_own() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let authority = Authority::new();
    for (name, usages) in [
        ("webapp.example", vec![ClientAuth]),
        ("node-2.aspen", vec![ClientAuth, ServerAuth]),
        ("node-1.aspen", vec![ClientAuth]),
        ("node-1.aspen", vec![ServerAuth]),
        ("node-1.aspen", vec![]),
    ] {
        authority.sign_for("1", vec![name.to_owned()], &usages, 4000);
        let files = Protection::Certificates(files_of(&authority, 1));
        let refused = LocalNode::new(1).configure_tls(&files).unwrap_err();
        assert_eq!(refused.exit(), aspen_base::os::exit::Exit::Config);
        let text = refused.to_string();
        assert!(text.contains("DNS:node-1.aspen"), "{text}");
    }
}

/// Regression test: a reload accepted the certificate without a warning, and the next node that
/// restarted could not rejoin.
#[test]
fn a_certificate_that_no_authority_of_the_node_has_signed_is_warned_of() {
    let (ours, other) = (Authority::new(), Authority::new());
    other.sign("1", &[1], 4000);
    let is_warned_of = |files| {
        let warnings = LocalNode::new(1).configure_tls(&Protection::Certificates(files));
        warnings.unwrap().concat().contains("no authority in")
    };
    let mut files = files_of(&other, 1);
    assert!(!is_warned_of(files.clone()));
    files.ca = files_of(&ours, 1).ca;
    assert!(is_warned_of(files));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_shows_the_certificate_of_another_one_is_not_connected_to() {
    let cluster = with_tls().await;
    let authority = cluster.tls.as_ref().unwrap();
    let mut local = LocalNode::new(2);
    let files = Protection::Certificates(files_of(authority, 2));
    in_a_test(|| local.configure_tls(&files)).unwrap();
    local.cluster.set_id(&cluster.id().await, false);
    let swapped = BTreeMap::from([(1, cluster.addresses[&3].clone())]);
    let other = Peers::new(Arc::new(local), swapped);
    let asked = send_call(&other, 1, &Call::ReadIndex(None))
        .await
        .unwrap_err();
    let text = aspen_base::telemetry::Chain(&asked).to_string();
    assert!(text.contains("not valid for name"), "{text}");
}

/// Connects to `to` from its own address and sends nothing, in a loop.
async fn silent(from: SocketAddr, to: SocketAddr) {
    loop {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(from).unwrap();
        if let Ok(mut stream) = socket.connect(to).await {
            // Wait until the node closes the connection.
            let _ = stream.read(&mut [0]).await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Regression: silent connections to the peer port could fill the handshake queue. Members waited
/// behind them, so a restarted node never rejoined.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_in_any_number_do_not_keep_a_member_out() {
    let mut cluster = Cluster::slow_to_elect(&[Backend::Memory; 3]).await;
    set(cluster.node(1), "key", "before").await.unwrap();
    let mut silent_peers = tokio::task::JoinSet::new();
    for to in cluster.addresses.values() {
        let to: SocketAddr = to.parse().unwrap();
        for _ in 0..200 {
            silent_peers.spawn(silent("127.0.0.77:0".parse().unwrap(), to));
        }
    }
    let id = cluster.follower().await;
    cluster.stop(id).await;
    cluster.start(id).await;
    let node = cluster.node(id).clone();
    eventually_async("a node that is back", || async {
        node.ready().await.is_ok()
    })
    .await;
    set(cluster.node(1), "key", "after").await.unwrap();
    assert_eq!(get(&node, "key").await.as_deref(), Some("after"));
    silent_peers.shutdown().await;
}

/// The leader validates forwarded writes, because an older or malicious member may not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_write_is_refused_when_a_member_forwards_it() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    let leader = cluster.leader().await;
    let from = cluster.follower().await;
    set(cluster.node(leader), "key", "value").await.unwrap();
    let id = cluster.id().await;
    let member = impostor(&cluster, from, &id, SECRET);
    let write = |key: &str| {
        let (key, value) = (key.to_owned(), "value".to_owned());
        let plain = Plain::Set { key, value };
        let once = Idempotent::new("once".into(), plain.clone()).unwrap();
        [plain.into(), Request::Idempotent(Box::new(once))]
    };
    let before = cluster.node(leader).status().last_applied;
    for key in ["", "a\0b", &"k".repeat(MAX_KEY_BYTES + 1)] {
        for refused in write(key) {
            let response = send_call(&member, leader, &Call::Write(vec![(refused, None)])).await;
            assert!(response.is_err(), "{response:?}");
        }
    }
    assert_eq!(cluster.node(leader).status().last_applied, before);
    let [taken, _] = write("a key");
    let response = send_call(&member, leader, &Call::Write(vec![(taken, None)])).await;
    assert!(
        matches!(response, Ok(PeerResponse::Written(_))),
        "{response:?}"
    );
}

/// If a node adopted the largest term, no later election would be possible.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_impossibly_large_term_or_index_is_refused() {
    let cluster = Cluster::all(&[Backend::Memory; 3]).await;
    set(cluster.node(1), "key", "value").await.unwrap();
    let member = impostor(&cluster, 2, &cluster.id().await, SECRET);
    let (mut last, mut far) = (candidacy(2, false), candidacy(2, false));
    last.vote.term = u64::MAX;
    far.last_log_id = Some(LogId::of(1, 2, u64::MAX));
    for call in [Call::Vote(last), Call::PreVote(last), Call::Vote(far)] {
        let error = send_call(&member, 1, &call).await.unwrap_err();
        assert!(matches!(error, PeerError::Interrupted { .. }), "{error:?}");
    }
    assert!(cluster.node(1).status().term < TERM);
    set(cluster.node(1), "key", "again").await.unwrap();
}
