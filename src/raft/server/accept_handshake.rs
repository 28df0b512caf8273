//! The listening side of the handshake: decides which peers are accepted.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::format::peer::{Hello, Process, Purpose, Verdict};
use crate::format::versions;
use crate::raft::network::handshake::{Agreed, HandshakeError, cut, read, unfit, write};
use crate::raft::network::peer_identities::{Found, doubled, older_copy, other_data};
use crate::raft::network::tls::{PeerCertificates, name_of};
use crate::raft::network::{Local, Peers};

/// The timeout for identifying the process at a node's address: less than the connecting peer waits.
const IDENTIFY_TIME: Duration = Duration::from_millis(700);

/// The listening side of the handshake. Returns the peer, if it wants to send requests.
pub(in crate::raft) async fn answer<S>(
    stream: &mut S,
    peers: &Peers,
    shown: Option<&PeerCertificates>,
) -> Result<Option<(u64, Agreed)>, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let local = peers.local();
    let hello: Hello = read(stream).await?;
    let verdict = match identities(&hello, local, shown) {
        Err(refusal) => refusal,
        Ok(both) => match &hello.purpose {
            Purpose::Requests => judge(stream, &hello, both, peers).await?,
            Purpose::Identify => accepted(local, both),
            Purpose::Bar(whom, why) => {
                if whom.session == local.process().session && local.is_member(hello.from) {
                    local.bar(&cut(why));
                }
                accepted(local, both)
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
            Err(unfit(reason))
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

fn accepted(local: &Local, both: Common) -> Verdict {
    Verdict::Accepted {
        protocol: both.protocol,
        process: local.process(),
        cluster: both.cluster,
        agreed: both.agreed,
        history: local.history.clone(),
    }
}

/// Classifies the connecting process, and remembers it.
async fn judge<S>(
    stream: &mut S,
    hello: &Hello,
    both: Common,
    peers: &Peers,
) -> Result<Verdict, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (local, from, process) = (peers.local(), hello.from, hello.process);
    let before = local.session(from);
    let found = local.find(from, process, &hello.history);
    let beside = match found {
        Found::Known => None,
        Found::Doubled => return Ok(Verdict::Barred(doubled(from))),
        Found::OtherData => {
            let there = identify(peers, from).await;
            let in_use =
                there.is_some_and(|there| local.find(from, there, &[]) != Found::OtherData);
            return Ok(Verdict::Barred(match in_use {
                true => in_use_already(from),
                false => other_data(from),
            }));
        }
        // The process that replaced this one: both are running.
        Found::Earlier => before,
        Found::Started | Found::OlderCopy => {
            let there = identify(peers, from).await;
            let there = there.filter(|there| there.incarnation == process.incarnation);
            there.map(|there| there.session)
        }
    };
    if found == Found::OlderCopy || before.is_some_and(|before| before != process.session) {
        // This hello may have waited unread since its process ended.
        write(stream, &Verdict::Again).await?;
        let again: Hello = read(stream).await?;
        if again.process != process {
            return Ok(Verdict::Refused("it is somebody else now".to_owned()));
        }
    }
    if let Some(beside) = beside.filter(|beside| *beside != process.session) {
        local.mark_duplicates(from, [beside, process.session]);
        let other = Process {
            session: beside,
            ..process
        };
        notify_barred(peers, from, other);
        return Ok(Verdict::Barred(doubled(from)));
    }
    // If a majority has accepted the older copy, it is too late to bar it. `message_checks` detects
    // the entries that it rolls back.
    if found == Found::OlderCopy && !hello.admitted {
        return Ok(Verdict::Barred(older_copy(from)));
    }
    if let Err(reason) = local.meet(from, process, before).await {
        return Ok(Verdict::Refused(reason));
    }
    if let Err(reason) = local.record_cluster(&both.cluster, both.agreed).await {
        return Ok(Verdict::Refused(reason));
    }
    Ok(accepted(local, both))
}

/// The process that answers at the address of node `id`, if any.
async fn identify(peers: &Peers, id: u64) -> Option<Process> {
    let there = timeout(IDENTIFY_TIME, peers.say(id, Purpose::Identify)).await;
    there.ok()?.ok()
}

/// Tells a process of node `id` that it is barred, if it listens at that node's address.
fn notify_barred(peers: &Peers, id: u64, process: Process) {
    let peers = peers.clone();
    tokio::spawn(async move {
        let purpose = Purpose::Bar(process, doubled(id));
        // If this fails, the process learns it when it next connects.
        let _ = timeout(IDENTIFY_TIME, peers.say(id, purpose)).await;
    });
}

fn in_use_already(id: u64) -> String {
    format!(
        "node.id {id} is in use: node {id} of this cluster runs, with other data. Give this node an \
         id that was never used and an empty data directory, and start it with cluster.join = true"
    )
}

/// The protocol that both speak, and the cluster that both belong to.
fn identities(
    hello: &Hello,
    local: &Local,
    shown: Option<&PeerCertificates>,
) -> Result<Common, Verdict> {
    let refused = |why| Err(Verdict::Refused(why));
    let Some(protocol) = versions::common_protocol(hello.protocols) else {
        let ([lowest, highest], [from, to]) = (hello.protocols, versions::protocols());
        return refused(format!(
            "this node speaks versions {from} to {to} of the peer protocol, not {lowest} to \
             {highest}; upgrade from one release to the next"
        ));
    };
    if let Some(why) = unreadable(hello, local) {
        return refused(why);
    }
    if shown.is_some_and(|shown| !shown.names(hello.from)) {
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
            "this is node {} itself; ids are used once",
            local.id()
        ));
    }
    let (cluster, agreed) = match local.cluster() {
        Some(cluster) if cluster == hello.cluster => {
            (cluster, !local.is_provisional() || !hello.provisional)
        }
        Some(cluster) => choose_id(hello, local, cluster).map_err(|verdict| match verdict {
            // A barred node serves no clients, so a peer that checks for another cluster can ignore it.
            Verdict::OtherCluster(why) if local.barred().is_some() => Verdict::Refused(why),
            verdict => verdict,
        })?,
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
fn unreadable(hello: &Hello, local: &Local) -> Option<String> {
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

/// Decides between two different cluster ids, if the cluster has not agreed on one yet, or one end
/// has not learned of it.
///
/// Until then a node derives an id from the members that it knows. A legacy node that was behind
/// when it was upgraded knows older members, and has another id. So the agreed id wins, or else the
/// id of the later membership. Both memberships must have the same addresses for both nodes; the
/// memberships of two different clusters do not.
fn choose_id(hello: &Hello, local: &Local, ours: String) -> Result<(String, bool), Verdict> {
    let here = [local.address_of(hello.from), local.address_of(local.id())];
    let related = here == hello.addresses && here.iter().all(|address| !address.is_empty());
    let theirs = || hello.cluster.clone();
    match (local.is_provisional(), hello.provisional) {
        (false, true) if related => Ok((ours, true)),
        (true, false) if related => Ok((theirs(), true)),
        (true, true) if related && local.members_at() > hello.members_at => Ok((ours, false)),
        (true, true) if related && local.members_at() < hello.members_at => Ok((theirs(), false)),
        _ if here[0].is_empty() => Err(Verdict::OtherCluster(format!(
            "this is cluster {ours}, not {}, and node {} is not a member of it, or not any more. If \
             its own cluster serves, leave its data alone: it is this node that is in the wrong place. \
             Only to move it here, give it an empty data directory, an id that was never used, and \
             cluster.join = true",
            cut(&hello.cluster),
            hello.from
        ))),
        _ => Err(Verdict::OtherCluster(format!(
            "this is cluster {ours}, not {}; a data directory belongs to one cluster, and nodes that \
             form one need the same cluster.initial_members",
            cut(&hello.cluster)
        ))),
    }
}
