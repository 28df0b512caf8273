//! The listening side of the handshake: decides which peers are accepted.
//!
//! Both nodes print the reason for a refusal. So the reasons in this file name nodes by their IDs:
//! "this node" would be ambiguous.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::raft::identity::accidental_cluster;
use crate::raft::identity::peer_identities::{
    ProcessClass, duplicate_message, older_copy_message, other_data_message,
};
use crate::raft::network::handshake::{
    HandshakeError, HandshakeResult, read, record_http_address, rejected, sanitize, write,
};
use crate::raft::network::transport::tls::{PeerCertificates, name_of};
use crate::raft::network::{LocalNode, Peers};
use crate::raft::timing::IDENTIFY_TIME;
use aspen_base::model::compatibility;
use aspen_base::protocol::peer::{Hello, Process, Purpose, Verdict};

/// The listening side of the handshake. Returns the peer, if it wants to send requests.
pub(crate) async fn respond<S>(
    stream: &mut S,
    peers: &Peers,
    certificates: Option<&PeerCertificates>,
) -> Result<Option<(u64, HandshakeResult)>, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let local = peers.local();
    let hello: Hello = read(stream).await?;
    let verdict = match check_hello(&hello, peers, certificates) {
        Err(refusal @ Verdict::OtherCluster(_)) => {
            accidental_cluster::fence_if_listed(local, &hello).await;
            local.cluster.fenced().map_or(refusal, Verdict::Refused)
        }
        Err(refusal) => refusal,
        Ok(common) => match &hello.purpose {
            Purpose::Requests => classify_and_accept(stream, &hello, common, peers).await?,
            Purpose::Identify => accepted(local, common),
            Purpose::Bar(target, reason) => {
                if target.session == local.process().session && local.cluster.is_member(hello.from)
                {
                    local.cluster.fence(&sanitize(reason));
                }
                accepted(local, common)
            }
        },
    };
    if matches!(verdict, Verdict::Accepted { .. }) && hello.purpose == Purpose::Requests {
        record_http_address(local, hello.from, hello.http);
    }
    write(stream, &verdict).await?;
    match verdict {
        Verdict::Accepted { protocol, .. } if hello.purpose == Purpose::Requests => {
            let process = hello.process;
            Ok(Some((
                hello.from,
                HandshakeResult {
                    process,
                    protocol,
                    barred: None,
                },
            )))
        }
        Verdict::Accepted { .. } | Verdict::Again | Verdict::Migrating(_) => Ok(None),
        Verdict::Refused(reason) | Verdict::OtherCluster(reason) | Verdict::Barred(reason) => {
            Err(rejected(reason))
        }
        Verdict::Replaced(_) => Err(rejected(format!(
            "node {} belongs to cluster {}, which this one has replaced, and is now barred",
            hello.from,
            sanitize(&hello.cluster)
        ))),
    }
}

/// The protocol version and the cluster that both ends of a handshake have in common.
struct Common {
    protocol: u32,
    cluster_id: String,
    /// Whether the cluster has agreed on `cluster_id`. If not, the ID is provisional.
    is_cluster_id_final: bool,
}

fn accepted(local: &LocalNode, common: Common) -> Verdict {
    Verdict::Accepted {
        protocol: common.protocol,
        process: local.process(),
        cluster: common.cluster_id,
        agreed: common.is_cluster_id_final,
        history: local.history.clone(),
        http: local.http.advertised(local.id()),
        barred: local.cluster.fenced().map(|reason| sanitize(&reason)),
    }
}

/// Decides whether the connecting process is accepted, refused or fenced. Records it if it is
/// accepted.
async fn classify_and_accept<S>(
    stream: &mut S,
    hello: &Hello,
    common: Common,
    peers: &Peers,
) -> Result<Verdict, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (local, from, process) = (peers.local(), hello.from, hello.process);
    let current_session = local.known.session(from);
    let class = local.known.classify(from, process, &hello.history);
    let other_session = match class {
        ProcessClass::Known => None,
        ProcessClass::Duplicate => return Ok(Verdict::Barred(duplicate_message(from))),
        ProcessClass::OtherData => {
            let responding = identify(peers, from).await;
            let in_use = responding.is_some_and(|responding| {
                local.known.classify(from, responding, &[]) != ProcessClass::OtherData
            });
            return Ok(Verdict::Barred(if in_use {
                id_in_use_message(from)
            } else {
                other_data_message(from)
            }));
        }
        // A later process has replaced the connecting one, which still runs. So two processes run.
        ProcessClass::Replaced => current_session,
        ProcessClass::Restarted | ProcessClass::OlderCopy => {
            let responding = identify(peers, from).await;
            let responding =
                responding.filter(|responding| responding.incarnation == process.incarnation);
            responding.map(|responding| responding.session)
        }
    };
    let is_other_session = current_session.is_some_and(|current| current != process.session);
    if class == ProcessClass::OlderCopy || is_other_session {
        // The process may have exited after it sent the hello. It must repeat the hello, to prove
        // that it still runs.
        write(stream, &Verdict::Again).await?;
        let again: Hello = read(stream).await?;
        if again.process != process {
            return Ok(Verdict::Refused(
                "the repeated hello is from another process".to_owned(),
            ));
        }
    }
    if let Some(other_session) =
        other_session.filter(|other_session| *other_session != process.session)
    {
        local
            .known
            .mark_duplicates(from, [other_session, process.session]);
        let other = Process {
            session: other_session,
            ..process
        };
        notify_fenced(peers, from, other);
        return Ok(Verdict::Barred(duplicate_message(from)));
    }
    // An older copy that is `admitted` is not fenced: the cluster already works with it, and could stop
    // without it (see `liveness::leader_contact`). If the copy tries to roll back applied entries,
    // `network::message_checks` detects that.
    if class == ProcessClass::OlderCopy && !hello.admitted {
        return Ok(Verdict::Barred(older_copy_message(from)));
    }
    if let Err(reason) = local
        .known
        .accept_process(from, process, current_session)
        .await
    {
        return Ok(Verdict::Refused(reason));
    }
    let recorded = local
        .cluster
        .record_id(&common.cluster_id, common.is_cluster_id_final);
    if let Err(reason) = recorded.await {
        return Ok(Verdict::Refused(reason));
    }
    Ok(accepted(local, common))
}

/// The process that answers at the address of node `id`, if any.
async fn identify(peers: &Peers, id: u64) -> Option<Process> {
    let responding = timeout(IDENTIFY_TIME, peers.handshake_only(id, Purpose::Identify)).await;
    responding.ok()?.ok()
}

/// Tells a process of node `id` that it is fenced, if it listens at that node's address.
fn notify_fenced(peers: &Peers, id: u64, process: Process) {
    let peers = peers.clone();
    tokio::spawn(async move {
        let purpose = Purpose::Bar(process, duplicate_message(id));
        // If this fails, the process learns it when it next connects.
        let _ = timeout(IDENTIFY_TIME, peers.handshake_only(id, purpose)).await;
    });
}

fn id_in_use_message(id: u64) -> String {
    format!(
        "node.id {id} is in use: another node with this id runs in the cluster, on a different \
         data directory. Give the new node an id that was never used and an empty data directory, \
         and start it with cluster.join = true"
    )
}

/// Returns the protocol that both nodes speak and the cluster that both belong to, or the refusal.
#[allow(clippy::result_large_err)] // runs once for a connection
fn check_hello(
    hello: &Hello,
    peers: &Peers,
    certificates: Option<&PeerCertificates>,
) -> Result<Common, Verdict> {
    let local = peers.local();
    let refused = |reason| Err(Verdict::Refused(reason));
    let (own, from) = (local.id(), hello.from);
    let Some(protocol) = compatibility::common_protocol(hello.protocols) else {
        let ([their_min, their_max], [our_min, our_max]) =
            (hello.protocols, compatibility::protocols());
        return refused(format!(
            "node {own} speaks versions {our_min} to {our_max} of the peer protocol, not \
             {their_min} to {their_max}; upgrade the older node, one release at a time, without \
             skipping any"
        ));
    };
    if let Some(reason) = feature_level_mismatch(hello, local) {
        return refused(reason);
    }
    if certificates.is_some_and(|certificates| !certificates.is_for_node(from)) {
        return refused(format!(
            "the certificate of node {from} must contain the name {}",
            name_of(from)
        ));
    }
    if hello.to == own && local.cluster.agreed_id().as_ref() == Some(&hello.cluster) {
        local
            .cluster
            .note_members_of_peer(hello.members_at, &hello.members);
    }
    // A fenced node still answers a hello that only asks for its identity.
    if let Some(reason) = local
        .cluster
        .fenced()
        .filter(|_| hello.purpose != Purpose::Identify)
    {
        return refused(reason);
    }
    if hello.to != own {
        return refused(format!(
            "the connection reached node {own}, not node {}; look at the members' addresses",
            hello.to
        ));
    }
    // A node may connect to itself in one case: a leader checks who listens at its own new address.
    let asks_itself = hello.purpose == Purpose::Identify && hello.process == local.process();
    if from == own && !asks_itself {
        return refused(format!(
            "the connection to node {own} comes from node {own} itself, or from another node with \
             that id; each node needs its own id"
        ));
    }
    let (cluster_id, is_cluster_id_final) = match local.cluster.id_and_provisional() {
        Some((cluster, provisional)) if cluster == hello.cluster => {
            (cluster, !provisional || !hello.provisional)
        }
        Some((cluster, _)) if is_from_predecessor(hello, local) => {
            return Err(Verdict::Replaced(cluster));
        }
        Some(cluster) => {
            choose_cluster_id(hello, peers, cluster).map_err(|verdict| match verdict {
                // A starting peer that gets `OtherCluster` may refuse to start. That keeps two
                // clusters from serving clients at once. A fenced node serves no clients, so it
                // answers with a plain refusal.
                Verdict::OtherCluster(reason) if local.cluster.fenced().is_some() => {
                    Verdict::Refused(reason)
                }
                verdict => verdict,
            })?
        }
        None if local.cluster.joins() && !hello.provisional => (hello.cluster.clone(), true),
        None if local.cluster.joins() => {
            return refused("the cluster has agreed on no id yet".into());
        }
        None => return refused(format!("node {own} belongs to no cluster yet")),
    };
    Ok(Common {
        protocol,
        cluster_id,
        is_cluster_id_final,
    })
}

/// Whether the connecting node belongs to a cluster that a recovery on this node has replaced, and that
/// still lists this node as a member.
fn is_from_predecessor(hello: &Hello, local: &LocalNode) -> bool {
    let [_, listed_at] = &hello.addresses;
    let own_address = local.cluster.address_of(local.id());
    !hello.provisional
        && !listed_at.is_empty()
        && local
            .predecessors
            .include(&hello.cluster, listed_at, &own_address)
}

/// Why one of the two nodes cannot read what the other's cluster writes, if so.
fn feature_level_mismatch(hello: &Hello, local: &LocalNode) -> Option<String> {
    // `Process::feature_level` is the highest level that a process reads. The `feature_level` of a
    // hello or of the cluster view is the level in use.
    let (our_max, their_max) = (local.process().feature_level, hello.process.feature_level);
    let (level_in_use, outdated_node, its_max) = if hello.feature_level > our_max {
        (hello.feature_level, local.id(), our_max)
    } else {
        (local.cluster.feature_level(), hello.from, their_max)
    };
    (level_in_use > its_max).then(|| {
        format!(
            "the cluster uses feature level {level_in_use}, and the release of node \
             {outdated_node} reads up to {its_max}: upgrade node {outdated_node} to the release \
             that the other nodes run"
        )
    })
}

/// Chooses between two different cluster IDs. Two nodes of one cluster can have different IDs while
/// at least one of them does not know an agreed ID yet.
///
/// Until it knows the agreed ID, a node derives a provisional ID from its membership. A legacy node
/// that was behind when it was upgraded has an older membership, and so a different ID. An agreed
/// ID wins over a provisional one. Of two provisional IDs, that of the later membership wins. In
/// both cases, the two memberships must list the same addresses for both nodes. Otherwise the nodes
/// belong to different clusters, unless this node's configuration vouches for the other one. Returns
/// the chosen ID, and whether it is the agreed one.
#[allow(clippy::result_large_err)] // runs once for a connection
fn choose_cluster_id(
    hello: &Hello,
    peers: &Peers,
    (ours, provisional): (String, bool),
) -> Result<(String, bool), Verdict> {
    let local = peers.local();
    let (own, from) = (local.id(), hello.from);
    let known_addresses = [
        local.cluster.address_of(from),
        local.cluster.address_of(own),
    ];
    let related = known_addresses == hello.addresses
        && known_addresses.iter().all(|address| !address.is_empty());
    let theirs = || hello.cluster.clone();
    let (our_index, their_index) = (local.cluster.membership_index(), hello.members_at);
    let is_listed = local.cluster.is_member(from);
    // The connecting node is a member that the legacy cluster never reached. It knows only the
    // configured addresses, which differ from the addresses that the legacy release has stored.
    let was_never_reached = is_listed
        && !related
        && their_index == Some(0)
        && hello.addresses == [peers.address(from, ""), peers.address(own, "")];
    // This node was down when the legacy cluster added the connecting node. So this node's membership
    // lacks that node, and only its configuration names it.
    let was_added_since = !is_listed
        && our_index < their_index
        && !peers.address(from, "").is_empty()
        && !known_addresses[1].is_empty()
        && hello.addresses[1] == known_addresses[1];
    // If this node's stored address differs from its configured address, its data must come from the
    // legacy cluster.
    let has_legacy_data =
        hello.addresses[1] == known_addresses[1] && known_addresses[1] != peers.address(own, "");
    match (provisional, hello.provisional) {
        (false, true) if related => Ok((ours, true)),
        (true, false) if related => Ok((theirs(), true)),
        (true, true) if related && our_index > their_index => Ok((ours, false)),
        (true, true) if related && our_index < their_index => Ok((theirs(), false)),
        (_, true) if was_never_reached => Ok((ours, !provisional)),
        (true, _) if was_added_since => Ok((theirs(), !hello.provisional)),
        (_, true) if !is_listed && our_index > their_index && has_legacy_data => {
            Err(Verdict::Barred(format!(
                "node {own} has a later membership than node {from}, which does not list node \
                 {from}: it was removed, so stop it. To add it again, give it an empty data \
                 directory and cluster.join = true, and run aspenctl members add on a member"
            )))
        }
        (true, _) if is_listed && !related && our_index == Some(0) => {
            Err(Verdict::OtherCluster(format!(
                "node {own} belongs to cluster {ours}, not {}. If a legacy cluster never reached \
                 node {own}, this ends by itself within seconds. Otherwise all nodes that form a \
                 cluster need the same cluster.initial_members",
                sanitize(&hello.cluster)
            )))
        }
        _ if known_addresses[0].is_empty() => Err(Verdict::OtherCluster(format!(
            "node {own} belongs to cluster {ours}, not {}, and does not list node {from} as a \
             member. If the cluster of node {from} serves clients, keep the data of that node: \
             node {own} is in the wrong place. Only to move node {from} to the other cluster, give \
             it an empty data directory, an id that was never used, and cluster.join = true",
            sanitize(&hello.cluster)
        ))),
        _ => Err(Verdict::OtherCluster(format!(
            "node {own} belongs to cluster {ours}, not {}; a data directory belongs to one \
             cluster, and all nodes that form a cluster need the same cluster.initial_members",
            sanitize(&hello.cluster)
        ))),
    }
}
