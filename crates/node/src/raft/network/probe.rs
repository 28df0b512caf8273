//! Tests whether full-size packets reach a peer.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tonic::Code;

use super::grpc::SETTINGS;
use super::{PeerError, Peers};
use crate::raft::timing::CONNECT_TIME;
use aspen_base::protocol::peer::{Call, PeerResponse};

/// The size of the large message: more than a jumbo frame, but sent in less than a second on the
/// slowest supported link.
const PADDING_BYTES: usize = 10_000;

/// How long the large message may take. All voters are probed at once, and may share a slow link.
const PADDING_TIME: Duration = Duration::from_secs(4);

/// Whether a large message reaches node `id`; `None` if even a small one fails. The response
/// does not wait for the peer's disk.
pub(crate) async fn gets_large_packets(peers: &Peers, id: u64) -> Option<bool> {
    // Use a new connection. On the shared connection, everything waits behind the first lost packet.
    let link = peers.new_link(id).await?;
    // Send a small message first. A peer that is fenced, or that has removed this node, refuses it, and
    // then the probe has no result.
    let Ok(PeerResponse::Disk { .. }) = link.call(&Call::Disk, CONNECT_TIME).await else {
        return None;
    };
    let padding = stream::iter([Bytes::from(vec![0; PADDING_BYTES])]);
    Some(match link.stream(SETTINGS, padding, PADDING_TIME).await {
        Ok(_) => true,
        // A node without an API has no settings, but it has read the message.
        Err(PeerError::Interrupted { source, .. }) => source.code() == Code::Unimplemented,
        Err(_) => false,
    })
}
