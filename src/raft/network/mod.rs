//! What nodes say to each other: HTTP/2 over TCP, framed as gRPC, the messages
//! in [`format::peer`](crate::format::peer)'s encoding.
//!
//! - `local_node`: this node, as its peers know it, and whom it has met.
//! - `tls`: the channel. `handshake`: who is at the other end, and whether it may send requests.
//!   `peer_identities`: whom this node has met. All this comes before the first byte of HTTP/2.
//! - `link`: connections to others. Those from others, and what they ask for, are in
//!   [`server`](super::server).
//! - `initial_members`: what nodes that are to form a cluster ask each other.
//! - `grpc`: messages as bytes in gRPC frames, and the limits and pings of their connections.
//! - `append`, `snapshot`: both ends of the two streams.
//! - `message_checks`: what no node can have sent. `refusals`, `reachability`: which refusals and failures are
//!   logged.
//!
//! Invariants:
//!
//! - Everything after the first byte is encrypted and authenticated, wherever there is a secret or
//!   a certificate; without, nothing is said to another machine.
//! - A connection carries requests only after a handshake, in which both ends have shown that they
//!   may be nodes of the cluster, and have agreed on the protocol and on who each of them is.
//!   Whoever fails it changes nothing.
//! - Nobody can fill the text log, whoever it is and whatever it sends.
//! - A peer can speak for itself only: a vote that it asks for, and a log that
//!   it sends as leader, must be its own. What fails such a check, does not
//!   decode or contradicts itself ends its stream, is logged, and changes nothing.
//! - Answers to appends come in the order of the appends, and each must fit its
//!   append; any other answer ends the stream and counts as lost.
//! - A forwarded write is sent again, to another leader, only if nothing was done for certain, or
//!   if it is idempotent.
//! - Everything is bounded: messages by [`grpc::MAX_MESSAGE_BYTES`], what is under way
//!   to a peer by [`WINDOW_BYTES`], connections by the server, and every wait by a time.
//!
//! What may fail, and what then holds:
//!
//! - A connection breaks anywhere: the consensus library sends appends and votes
//!   again, and a snapshot goes on where it stopped; writes that were under way
//!   are unconfirmed.
//! - A peer is stopped without closing its connections: pings find out.
//! - The disk is full where a snapshot arrives: what has arrived is removed.

pub(super) mod append;
mod certificate_from_secret;
pub(super) mod grpc;
pub(super) mod handshake;
mod initial_members;
mod link;
mod local_node;
pub(super) mod message_checks;
mod peer_error;
pub(super) mod peer_identities;
mod reachability;
mod refusals;
pub(super) mod snapshot;
pub(super) mod tls;

use std::time::Duration;

pub(super) use self::append::stream as stream_append;
pub(super) use self::link::{Link, Peers};
pub(super) use self::local_node::Local;
pub(super) use self::peer_error::{PeerError, rpc_error};
#[cfg(test)]
pub(super) use self::snapshot::send_as as send_snapshot_as;
pub(super) use self::snapshot::{Receiver, send as send_snapshot};

use crate::config::settings::Protection;
use crate::telemetry::events;

/// Bytes of appends that may wait for their answers, and one message more: some
/// 100 ms of a fast network, which keeps a peer busy that answers after its fsync.
const WINDOW_BYTES: usize = 8 << 20;

/// How long connecting and the handshake may take.
pub(super) const CONNECT_TIME: Duration = Duration::from_secs(2);

/// How long an append may wait for its answer: a few fsyncs of a busy disk.
const APPEND_TIME: Duration = Duration::from_secs(5);

/// Whether there is another node than `id`.
pub(super) fn has_others<'a>(members: impl IntoIterator<Item = &'a u64>, id: u64) -> bool {
    members.into_iter().any(|member| *member != id)
}

/// Tells what is doubtful about the certificate.
pub(super) fn warn_of(protection: &Protection, doubts: &[String]) {
    let Protection::Certificates(files) = protection else {
        return;
    };
    for doubt in doubts {
        tracing::warn!(
            MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
            ASPEN_CERTIFICATE = %files.certificate.display(),
            "{doubt}"
        );
    }
}
