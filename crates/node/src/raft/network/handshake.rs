//! The handshake: the first messages on a connection, sent inside TLS (`tls`).
//!
//! 1. The connecting node sends [`Hello`]: its cluster, its ID, the node that it wants to reach,
//!    and which process it is.
//! 2. The listening node checks the hello against the certificate and its own records, and answers
//!    with a [`Verdict`]. Requests may follow.
//!
//! A hello may show a known incarnation with a new session. Then the peer has restarted, or a
//! second process runs on a copy of its data directory. To find out which, the listening node
//! connects to the peer's address and asks which process answers there. It also has the new process
//! repeat its hello, to prove that this process still runs. If two different processes answer, both
//! are fenced. If only the new process answers, but its data is an older copy, it is fenced, unless
//! it is admitted (`leader_contact`).
//!
//! Each message is JSON, preceded by its length as a little-endian `u16`.

use std::io;
use std::net::SocketAddr;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::LocalNode;
use super::transport::tcp::Connection;
use crate::raft::identity::peer_identities::{
    ProcessClass, duplicate_message, older_copy_message, other_data_message,
};
use crate::raft::identity::predecessors::replaced_message;
use crate::raft::timing::TCP_CONNECT_TIME;
use aspen_base::input::address::is_address;
use aspen_base::model::compatibility;
use aspen_base::protocol::peer::{Hello, MigrationProgress, Process, Purpose, Verdict};

/// The maximum size of a message. A larger message is neither sent nor read.
const MAX_BYTES: u16 = 4096;
/// The maximum number of characters that [`sanitize`] keeps of a text from a peer. Every
/// reason that a node sends must fit, with any node ID.
const MAX_REASON_CHARS: usize = 500;
/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection could not be opened.
    #[error(transparent)]
    Connect(io::Error),
    /// The connection broke, or the other end does not speak this protocol.
    #[error("the handshake broke off")]
    Io(#[from] io::Error),
    /// TLS failed, for a known reason.
    #[error("{reason}")]
    Channel {
        reason: &'static str,
        source: io::Error,
    },
    /// A message is not the expected JSON.
    #[error("the other end is no Aspen node of this release")]
    Message(#[from] serde_json::Error),
    /// The other end refuses this node.
    #[error("refused: {0}")]
    Refused(String),
    /// The other end refuses because it belongs to another cluster.
    #[error("refused: {0}")]
    OtherCluster(String),
    /// The other end still migrates its data. The text omits the remaining time: a text that keeps
    /// changing would be logged again and again.
    #[error("it migrates its data ({} %)", .0.percent)]
    Migrating(MigrationProgress),
    /// This node refuses the other end.
    #[error("{0}")]
    Rejected(String),
}

impl HandshakeError {
    /// Adds the reason why TLS failed, if it is known.
    pub(crate) fn explained(self, local: &LocalNode) -> Self {
        match self {
            Self::Io(source) => match local.connector.explain(&source) {
                Some(reason) => Self::Channel { reason, source },
                None => Self::Io(source),
            },
            other => other,
        }
    }
}

/// The result of a handshake: the peer's process and the protocol version.
#[derive(Debug)]
pub(crate) struct HandshakeResult {
    pub(crate) process: Process,
    /// The version of the peer protocol that both speak.
    pub(crate) protocol: u32,
    /// Why the listening node is fenced. Such a node accepts only [`Purpose::Identify`].
    pub(crate) barred: Option<String>,
}

/// Connects to `address`. This step has its own timeout, so that the error can name the slow step.
/// The caller's timeout expires a little later, and covers TLS and the handshake, too.
pub(crate) async fn connect(
    local: &LocalNode,
    address: &str,
) -> Result<Box<dyn Connection>, HandshakeError> {
    let connected = timeout(TCP_CONNECT_TIME, local.connector.connect(address)).await;
    let connected = connected.unwrap_or_else(|_| {
        let reason = "name resolution or the network takes too long";
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    });
    connected.map_err(HandshakeError::Connect)
}

/// Writes the first message on a connection. A peer that refuses this node's certificate sends a TLS
/// alert and closes the connection, so this write may fail. The alert has the reason and can still be
/// read, so it is returned instead of the write's error.
async fn write_first<T: Serialize>(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    message: &T,
    local: &LocalNode,
) -> Result<(), HandshakeError> {
    let written = write(stream, message).await;
    let closed = [io::ErrorKind::BrokenPipe, io::ErrorKind::ConnectionReset];
    if matches!(&written, Err(HandshakeError::Io(cause)) if closed.contains(&cause.kind()))
        && let Err(alert) = stream.read_u8().await
        && local.connector.explain(&alert).is_some()
    {
        return Err(HandshakeError::Io(alert));
    }
    written
}

/// The connecting side of the handshake with node `to`. Returns the listening process and the
/// protocol version. Fences this node if the peer says so. For [`Purpose::Requests`], also checks and
/// records the peer's identity and the cluster ID.
pub(crate) async fn initiate<S>(
    stream: &mut S,
    local: &LocalNode,
    to: u64,
    purpose: Purpose,
) -> Result<HandshakeResult, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if let Some(cause) = local.cluster.fenced() {
        return Err(rejected(cause));
    }
    let Some(cluster) = local.cluster.id_and_provisional() else {
        return Err(rejected("this node belongs to no cluster yet"));
    };
    let is_for_requests = purpose == Purpose::Requests;
    let session_before = local.known.session(to);
    let hello = hello(local, cluster, to, purpose);
    write_first(stream, &hello, local).await?;
    let mut verdict = read(stream).await?;
    if matches!(verdict, Verdict::Again) {
        write(stream, &hello).await?;
        verdict = read(stream).await?;
    }
    let (protocol, process, cluster, agreed, history, http, barred) = match verdict {
        Verdict::Accepted {
            protocol,
            process,
            cluster,
            agreed,
            history,
            http,
            barred,
        } => (protocol, process, cluster, agreed, history, http, barred),
        Verdict::OtherCluster(cause) => return Err(HandshakeError::OtherCluster(sanitize(&cause))),
        Verdict::Refused(reason) => return Err(refused(&reason)),
        Verdict::Migrating(progress) => return Err(HandshakeError::Migrating(progress)),
        Verdict::Again => return Err(refused("it asks for the hello again and again")),
        Verdict::Barred(reason) => {
            local.cluster.fence(&sanitize(&reason));
            return Err(refused(&reason));
        }
        Verdict::Replaced(successor) => {
            let reason = sanitize(&replaced_message(to, &successor));
            // Believe this only from a member: a recovery replaces a cluster by taking a member's place.
            if !local.cluster.is_still_member(to) {
                return Err(refused(
                    "it was removed, and belongs to another cluster now",
                ));
            }
            local.cluster.supersede(&reason, Some(to));
            return Err(HandshakeError::Refused(reason));
        }
    };
    if compatibility::common_protocol([protocol; 2]).is_none() {
        let cause = "it answers with a version of the peer protocol that this node does not speak";
        return Err(rejected(cause));
    }
    if is_for_requests {
        match local.known.classify(to, process, &history) {
            ProcessClass::Known | ProcessClass::Restarted => {}
            ProcessClass::OtherData => return Err(rejected(other_data_message(to))),
            ProcessClass::OlderCopy => return Err(rejected(older_copy_message(to))),
            ProcessClass::Duplicate => return Err(rejected(duplicate_message(to))),
            ProcessClass::Replaced => {
                let cause =
                    format!("a later process of node {to} has replaced the one that answers");
                return Err(rejected(cause));
            }
        }
        let accepted = local
            .known
            .accept_process(to, process, session_before)
            .await;
        accepted.map_err(rejected)?;
        local
            .cluster
            .record_id(&cluster, agreed)
            .await
            .map_err(rejected)?;
        record_http_address(local, to, http);
    }
    Ok(HandshakeResult {
        process,
        protocol,
        barred,
    })
}

/// Remembers where the API of node `id` listens. Call it only once its process is accepted.
pub(crate) fn record_http_address(local: &LocalNode, id: u64, http: Option<String>) {
    let is_valid = |http: &String| is_address(http) || http.parse::<SocketAddr>().is_ok();
    local.http.set(id, http.filter(is_valid));
    local
        .http
        .limit_to(|id| id == local.id() || local.cluster.is_member(id));
}

fn hello(
    local: &LocalNode,
    (cluster, provisional): (String, bool),
    to: u64,
    purpose: Purpose,
) -> Hello {
    Hello {
        protocols: compatibility::protocols(),
        cluster,
        from: local.id(),
        to,
        process: local.process(),
        purpose,
        provisional,
        members_at: local.cluster.membership_index(),
        addresses: [
            local.cluster.address_of(local.id()),
            local.cluster.address_of(to),
        ],
        feature_level: local.cluster.feature_level(),
        admitted: local.leader_contact.is_admitted(),
        history: local.history.clone(),
        http: local.http.advertised(local.id()),
        members: local.cluster.member_ids(),
        knows_replaced: true,
    }
}

pub(crate) fn rejected(reason: impl Into<String>) -> HandshakeError {
    HandshakeError::Rejected(reason.into())
}

fn refused(reason: &str) -> HandshakeError {
    HandshakeError::Refused(sanitize(reason))
}

/// Sanitizes a peer's text for the text log: removes control characters, and truncates it.
pub(crate) fn sanitize(text: &str) -> String {
    let visible = text.chars().filter(|c| !c.is_control());
    visible.take(MAX_REASON_CHARS).collect()
}

pub(crate) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<T, HandshakeError> {
    let length = stream.read_u16_le().await?;
    if length > MAX_BYTES {
        let message = format!("a message of {length} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message).into());
    }
    let mut bytes = vec![0; usize::from(length)];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

pub(crate) async fn write<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &T,
) -> Result<(), HandshakeError> {
    let bytes = serde_json::to_vec(message)?;
    let length = u16::try_from(bytes.len()).ok().filter(|n| *n <= MAX_BYTES);
    let Some(length) = length else {
        let message = format!("a message of {} bytes", bytes.len());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message).into());
    };
    let framed = [&length.to_le_bytes(), &bytes[..]].concat();
    stream.write_all(&framed).await?;
    Ok(stream.flush().await?)
}

#[cfg(test)]
mod tests;
