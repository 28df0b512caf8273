//! The listening side of the handshake: decides which peers are accepted.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::format::peer::{Hello, Process, Purpose, Verdict};
use crate::format::versions;
use crate::raft::network::handshake::{Agreed, HandshakeError, read, rejected, sanitize, write};
use crate::raft::network::peer_identities::{
    ProcessClass, duplicate_message, older_copy_message, other_data_message,
};
use crate::raft::network::tls::{PeerCertificates, name_of};
use crate::raft::network::{LocalNode, Peers};

/// The timeout for asking which process runs at a node's address. That happens during a handshake,
/// so it must be well below `CONNECT_TIME`, for which the connecting peer waits.
const IDENTIFY_TIME: Duration = Duration::from_millis(700);

/// The listening side of the handshake. Returns the peer, if it wants to send requests.
pub(in crate::raft) async fn answer<S>(
    stream: &mut S,
    peers: &Peers,
    certificates: Option<&PeerCertificates>,
) -> Result<Option<(u64, Agreed)>, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let local = peers.local();
    let hello: Hello = read(stream).await?;
    let verdict = match check_hello(&hello, local, certificates) {
        Err(refusal) => refusal,
        Ok(common) => match &hello.purpose {
            Purpose::Requests => classify_and_accept(stream, &hello, common, peers).await?,
            Purpose::Identify => accepted(local, common),
            Purpose::Bar(peer, why) => {
                if peer.session == local.process().session && local.is_member(hello.from) {
                    local.bar(&sanitize(why));
                }
                accepted(local, common)
            }
        },
    };
    write(stream, &verdict).await?;
    match verdict {
        Verdict::Accepted { protocol, .. } if hello.purpose == Purpose::Requests => {
            let process = hello.process;
            Ok(Some((hello.from, Agreed { process, protocol })))
        }
        Verdict::Accepted { .. } | Verdict::Again | Verdict::Migrating(_) => Ok(None),
        Verdict::Refused(reason) | Verdict::OtherCluster(reason) | Verdict::Barred(reason) => {
            Err(rejected(reason))
        }
    }
}

/// What both ends have in common.
struct Common {
    protocol: u32,
    cluster: String,
    /// Whether the cluster has agreed on that id.
    agreed: bool,
}

fn accepted(local: &LocalNode, common: Common) -> Verdict {
    Verdict::Accepted {
        protocol: common.protocol,
        process: local.process(),
        cluster: common.cluster,
        agreed: common.agreed,
        history: local.history.clone(),
    }
}

/// Classifies the connecting process, and remembers it.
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
    let before = local.session(from);
    let found = local.classify(from, process, &hello.history);
    let other_session = match found {
        ProcessClass::Known => None,
        ProcessClass::Duplicate => return Ok(Verdict::Barred(duplicate_message(from))),
        ProcessClass::OtherData => {
            let answering = identify(peers, from).await;
            let in_use = answering.is_some_and(|answering| {
                local.classify(from, answering, &[]) != ProcessClass::OtherData
            });
            return Ok(Verdict::Barred(match in_use {
                true => id_in_use_message(from),
                false => other_data_message(from),
            }));
        }
        // A later process has replaced the connecting one, which still runs. So there are two, and
        // `before` is the session of the later one.
        ProcessClass::Replaced => before,
        ProcessClass::Restarted | ProcessClass::OlderCopy => {
            let answering = identify(peers, from).await;
            let answering =
                answering.filter(|answering| answering.incarnation == process.incarnation);
            answering.map(|answering| answering.session)
        }
    };
    if found == ProcessClass::OlderCopy || before.is_some_and(|before| before != process.session) {
        // The hello may be from a process that ended while the hello waited in the socket. Have the
        // process repeat it, to prove that it still runs.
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
        local.mark_duplicates(from, [other_session, process.session]);
        let other = Process {
            session: other_session,
            ..process
        };
        notify_barred(peers, from, other);
        return Ok(Verdict::Barred(duplicate_message(from)));
    }
    // An older copy that is `admitted` is not barred: the cluster already works with it, so it is
    // too late (see `leader_contact`). If it tries to roll back applied entries, `message_checks`
    // detects that.
    if found == ProcessClass::OlderCopy && !hello.admitted {
        return Ok(Verdict::Barred(older_copy_message(from)));
    }
    if let Err(reason) = local.accept_process(from, process, before).await {
        return Ok(Verdict::Refused(reason));
    }
    if let Err(reason) = local.record_cluster(&common.cluster, common.agreed).await {
        return Ok(Verdict::Refused(reason));
    }
    Ok(accepted(local, common))
}

/// The process that answers at the address of node `id`, if any.
async fn identify(peers: &Peers, id: u64) -> Option<Process> {
    let answering = timeout(IDENTIFY_TIME, peers.handshake_only(id, Purpose::Identify)).await;
    answering.ok()?.ok()
}

/// Tells a process of node `id` that it is barred, if it listens at that node's address.
fn notify_barred(peers: &Peers, id: u64, process: Process) {
    let peers = peers.clone();
    tokio::spawn(async move {
        let purpose = Purpose::Bar(process, duplicate_message(id));
        // If this fails, the process learns it when it next connects.
        let _ = timeout(IDENTIFY_TIME, peers.handshake_only(id, purpose)).await;
    });
}

fn id_in_use_message(id: u64) -> String {
    format!(
        "node.id {id} is in use: node {id} of this cluster runs, with other data. Give this node an \
         id that was never used and an empty data directory, and start it with cluster.join = true"
    )
}

/// The protocol that both speak, and the cluster that both belong to.
fn check_hello(
    hello: &Hello,
    local: &LocalNode,
    certificates: Option<&PeerCertificates>,
) -> Result<Common, Verdict> {
    let refused = |why| Err(Verdict::Refused(why));
    let Some(protocol) = versions::common_protocol(hello.protocols) else {
        let ([lowest, highest], [from, to]) = (hello.protocols, versions::protocols());
        return refused(format!(
            "this node speaks versions {from} to {to} of the peer protocol, not {lowest} to \
             {highest}; upgrade from one release to the next"
        ));
    };
    if let Some(why) = feature_level_mismatch(hello, local) {
        return refused(why);
    }
    if certificates.is_some_and(|certificates| !certificates.is_for_node(hello.from)) {
        let from = hello.from;
        return refused(format!(
            "the certificate is not that of node {from}, which has to name {}",
            name_of(from)
        ));
    }
    // A barred node still answers a hello that only asks for its identity.
    if let Some(why) = local
        .barred()
        .filter(|_| hello.purpose != Purpose::Identify)
    {
        return refused(why);
    }
    if hello.to != local.id() {
        return refused(format!(
            "this is node {}, not node {}; look at the members' addresses",
            local.id(),
            hello.to
        ));
    }
    if hello.from == local.id() {
        return refused(format!(
            "this is node {} itself; each node needs its own id",
            local.id()
        ));
    }
    let (cluster, agreed) = match local.cluster() {
        Some(cluster) if cluster == hello.cluster => {
            (cluster, !local.is_provisional() || !hello.provisional)
        }
        Some(cluster) => {
            choose_cluster_id(hello, local, cluster).map_err(|verdict| match verdict {
                // `OtherCluster` can make the peer's start fail, so that two clusters do not both
                // serve clients. A barred node serves no clients, so it answers with a plain
                // refusal.
                Verdict::OtherCluster(why) if local.barred().is_some() => Verdict::Refused(why),
                verdict => verdict,
            })?
        }
        None if local.joins() && !hello.provisional => (hello.cluster.clone(), true),
        None if local.joins() => return refused("the cluster has agreed on no id yet".into()),
        None => return refused("this node belongs to no cluster yet".into()),
    };
    Ok(Common {
        protocol,
        cluster,
        agreed,
    })
}

/// Why one of the two nodes cannot read what the other's cluster writes, if so.
fn feature_level_mismatch(hello: &Hello, local: &LocalNode) -> Option<String> {
    let (ours, theirs) = (local.process(), hello.process);
    let (used, old, known) = match hello.feature_level > ours.feature_level {
        true => (hello.feature_level, local.id(), ours.feature_level),
        false => (local.feature_level(), hello.from, theirs.feature_level),
    };
    (used > known).then(|| {
        format!(
            "the cluster uses feature level {used}, and the release of node {old} reads up to \
             {known}: install the release of the other nodes there"
        )
    })
}

/// Chooses between two different cluster ids. Two nodes of one cluster can have different ids while
/// at least one of them does not know an agreed id yet.
///
/// Until it knows the agreed id, a node derives a provisional id from its membership. A legacy node
/// that was behind when it was upgraded has an older membership, and so a different id. An agreed
/// id wins over a provisional one. Of two provisional ids, that of the later membership wins. In
/// both cases, the two memberships must list the same addresses for both nodes. Otherwise the nodes
/// belong to different clusters.
fn choose_cluster_id(
    hello: &Hello,
    local: &LocalNode,
    ours: String,
) -> Result<(String, bool), Verdict> {
    let known_addresses = [local.address_of(hello.from), local.address_of(local.id())];
    let related = known_addresses == hello.addresses
        && known_addresses.iter().all(|address| !address.is_empty());
    let theirs = || hello.cluster.clone();
    match (local.is_provisional(), hello.provisional) {
        (false, true) if related => Ok((ours, true)),
        (true, false) if related => Ok((theirs(), true)),
        (true, true) if related && local.members_at() > hello.members_at => Ok((ours, false)),
        (true, true) if related && local.members_at() < hello.members_at => Ok((theirs(), false)),
        _ if known_addresses[0].is_empty() => Err(Verdict::OtherCluster(format!(
            "this is cluster {ours}, not {}, and node {} is not a member of it, or not any more. If \
             its own cluster serves, leave its data alone: this node is the one in the wrong place. \
             Only if you want to move that node to this cluster, give it an empty data directory, \
             an id that was never used, and cluster.join = true",
            sanitize(&hello.cluster),
            hello.from
        ))),
        _ => Err(Verdict::OtherCluster(format!(
            "this is cluster {ours}, not {}; a data directory belongs to one cluster, and nodes that \
             form one need the same cluster.initial_members",
            sanitize(&hello.cluster)
        ))),
    }
}
