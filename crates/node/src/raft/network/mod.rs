//! The protocol between nodes, and the connections that this node opens to its peers.
//!
//! A connection is TCP, then TLS if that is configured, then a handshake in which both nodes identify
//! themselves, and then gRPC frames over HTTP/2. The messages are encoded as [`aspen_base::protocol::peer`]
//! describes. Requests to a peer share one connection; only heartbeats, snapshots and probes get their
//! own. `server` has the listening side.
//!
//! Connections:
//!
//! - `transport`: byte streams, with TCP and TLS.
//! - `local_node`: this node's identity, and the state that all its connections share.
//! - `handshake`: the connecting side of the handshake, and the framing of its messages.
//! - `initial_members`: the handshakes with the nodes that form a cluster.
//! - `peer_connections`: opens, shares and reopens the connection to each peer.
//! - `heartbeat_link`: the leader's separate connection for heartbeats.
//! - `grpc`: the request paths, and gRPC with raw bytes as messages.
//!
//! Raft's messages:
//!
//! - `factory`: implements openraft's network traits.
//! - `append`: both ends of the stream of appends.
//! - `message_checks`: finds messages that are implausible or would undo applied entries.
//!
//! Failures:
//!
//! - `peer_error`: why a request failed, and whether the peer may have processed it.
//! - `keep_alive`: closes dead connections.
//! - `traffic`: extends the timeout of a large message while data flows.
//! - `probe`: tests whether full-size packets reach a peer.
//! - `reachability`, `refusal_log`: limit the log lines about unreachable and refused peers.
//!
//! Invariants:
//!
//! - If there is a secret or a certificate, all traffic is encrypted and authenticated. Without
//!   either, nothing is sent to another machine.
//! - A connection carries requests only after a handshake. In it, both ends show that they may
//!   belong to the cluster, identify themselves, and agree on a protocol version. With TLS, a peer
//!   that has neither the secret nor a valid certificate changes nothing.
//! - No peer can flood the text log, whatever it sends.
//! - A peer can speak only for itself: it must name itself as the candidate in a vote request, and
//!   as the leader in an append or a snapshot. If a message breaks this rule, does not decode or
//!   contradicts itself, it is logged and changes nothing, and its stream ends.
//! - Responses come in the order of the appends, and each response must match its append. Any other
//!   response ends the stream, and the append counts as unanswered.
//! - A forwarded write is sent again, to another leader, only if it certainly had no effect, or if
//!   it is idempotent.
//! - Everything is bounded: messages by [`grpc::MAX_MESSAGE_BYTES`], bytes in flight to a peer by
//!   [`WINDOW_BYTES`], connections by the server, and every wait by a timeout.
//!
//! Failures and their effects:
//!
//! - A connection breaks anywhere: openraft sends appends and vote requests again, and a snapshot
//!   resumes where it stopped. Forwarded writes that were under way are unconfirmed.
//! - A peer is stopped without closing its connections: [`keep_alive`] detects it.
//! - A link is slow: timeouts wait for a large message ([`traffic`]), and heartbeats overtake it
//!   ([`heartbeat_link`]).
//! - A link drops only large packets: the shared connection falls silent and is closed, and a [`probe`] finds
//!   the cause.
//! - The disk of a snapshot's receiver is full: the partial file is removed.

pub(super) mod append;
pub(crate) mod factory;
pub(super) mod grpc;
pub(super) mod handshake;
mod heartbeat_link;
mod initial_members;
pub(super) mod keep_alive;
pub(crate) mod local_node;
pub(super) mod message_checks;
pub(crate) mod peer_connections;
pub(crate) mod peer_error;
pub(super) mod probe;
mod reachability;
mod refusal_log;
pub(super) mod traffic;
pub(super) mod transport;

pub(super) use self::local_node::LocalNode;
pub(super) use self::peer_connections::{Link, Peers};
pub(super) use self::peer_error::{PeerError, rpc_error};

use aspen_base::config::values::Protection;
use aspen_base::telemetry::events;

/// The leader sends no further append to a peer while this many bytes are unanswered. A network of
/// 1 Gbit/s needs about 70 ms for 8 MiB. That keeps a peer busy, although it answers only after its
/// fsync.
const WINDOW_BYTES: usize = 8 << 20;

/// Whether `members` contains a node other than `id`.
pub(super) fn has_others<'a>(members: impl IntoIterator<Item = &'a u64>, id: u64) -> bool {
    members.into_iter().any(|member| *member != id)
}

/// Logs the warnings about the certificate.
pub(super) fn log_certificate_warnings(protection: &Protection, warnings: &[String]) {
    let Protection::Certificates(files) = protection else {
        return;
    };
    for warning in warnings {
        tracing::warn!(
            target: "aspen::raft::network",
            MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
            ASPEN_CERTIFICATE = %files.certificate.display(),
            "{warning}"
        );
    }
}
