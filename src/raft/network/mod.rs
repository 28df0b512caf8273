//! The protocol between nodes: HTTP/2 over TCP, framed as gRPC, the messages in
//! [`format::peer`](crate::format::peer)'s encoding.
//!
//! - `own_identity`: this node, as its peers know it, and what it knows of them.
//! - `tls`: the channel. `handshake`: identifies the peer, and decides whether it may send
//!   requests. `peer_identities`: the known peers. All this comes before the first byte of HTTP/2.
//! - `peer_connections`: outgoing connections. Incoming connections and their requests are in
//!   [`server`](super::server).
//! - `initial_members`: what nodes that are to form a cluster ask each other.
//! - `grpc`: messages as bytes in gRPC frames, and the limits and pings of their connections.
//! - `append`, `snapshot`: both ends of the two streams.
//! - `message_checks`: detects impossible messages. `refusals`, `reachability`: which refusals and
//!   failures are logged.
//!
//! Invariants:
//!
//! - Everything after the first byte is encrypted and authenticated if there is a secret or a
//!   certificate. Without either, nothing is sent to another machine.
//! - A connection carries requests only after a handshake, in which both ends have shown that they
//!   may be nodes of the cluster, and have agreed on the protocol and on who each of them is.
//!   A peer that fails the handshake changes nothing.
//! - No peer can flood the text log, whatever it sends.
//! - A peer can speak for itself only: a vote that it asks for, and a log that it sends as leader,
//!   must be its own. A message that fails such a check, does not decode or contradicts itself ends
//!   its stream, is logged, and changes nothing.
//! - Answers to appends come in the order of the appends, and each must fit its
//!   append; any other answer ends the stream and counts as lost.
//! - A forwarded write is sent again, to another leader, only if it certainly had no effect, or if
//!   it is idempotent.
//! - Everything is bounded: messages by [`grpc::MAX_MESSAGE_BYTES`], bytes in flight to a peer by
//!   [`WINDOW_BYTES`], connections by the server, and every wait by a timeout.
//!
//! Failures and their effects:
//!
//! - A connection breaks anywhere: the consensus library sends appends and votes
//!   again, and a snapshot goes on where it stopped; writes that were under way
//!   are unconfirmed.
//! - A peer is stopped without closing its connections: pings detect it.
//! - The disk of a snapshot's receiver is full: the partial file is removed.

pub(super) mod append;
mod certificate_from_secret;
pub(super) mod grpc;
pub(super) mod handshake;
mod initial_members;
pub(super) mod message_checks;
mod own_identity;
mod peer_connections;
mod peer_error;
pub(super) mod peer_identities;
mod reachability;
mod refusals;
pub(super) mod snapshot;
pub(super) mod tls;

use std::time::Duration;

pub(super) use self::own_identity::Local;
pub(super) use self::peer_connections::{Link, Peers};
pub(super) use self::peer_error::{PeerError, rpc_error};
pub(super) use self::snapshot::Receiver;
#[cfg(test)]
pub(super) use self::snapshot::send_as as send_snapshot_as;

use crate::config::settings::Protection;
use crate::telemetry::events;

/// How many bytes of appends may be unanswered, plus one message. This is about 100 ms of a fast
/// network, enough to keep a peer busy although it answers only after its fsync.
const WINDOW_BYTES: usize = 8 << 20;

/// How long connecting and the handshake may take.
pub(super) const CONNECT_TIME: Duration = Duration::from_secs(2);

/// How long an append may wait for its answer: a few fsyncs of a busy disk.
const APPEND_TIME: Duration = Duration::from_secs(5);

/// Whether there is another node than `id`.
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
            MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
            ASPEN_CERTIFICATE = %files.certificate.display(),
            "{warning}"
        );
    }
}
