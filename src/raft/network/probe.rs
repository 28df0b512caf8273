//! Tests whether full-size packets reach a peer.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use tokio::time::timeout;
use tonic::Code;

use super::grpc::SETTINGS;
use super::{CONNECT_TIME, PeerError, Peers};
use crate::format::wire::peer::{Answer, Call};

/// More than a jumbo frame, and less than a second on the slowest supported link.
const PADDING_BYTES: usize = 10_000;

/// How long the padding may take. All voters are probed at once, and may share that link.
const PADDING_TIME: Duration = Duration::from_secs(4);

/// What a probe has found out about a peer that answers small messages.
pub(crate) struct Probed {
    pub(crate) id: u64,
    pub(crate) gets_large_packets: bool,
    pub(crate) can_write: bool,
    pub(crate) can_lead: bool,
}

/// Sends node `id` a small message and then a large one. Neither waits for the peer's disk. `None` if even
/// the small one fails.
pub(crate) async fn probe(peers: &Peers, id: u64) -> Option<Probed> {
    // A new connection: on the shared one, everything waits behind the first lost packet.
    let address = peers.address(id, "");
    let dialed = timeout(CONNECT_TIME, peers.dial(id, &address)).await;
    let link = dialed.ok()?.ok()?.link_to(&address)?;
    let Ok(Answer::Disk { writes, leads }) = link.call(&Call::Disk, CONNECT_TIME).await else {
        return None;
    };
    let padding = stream::iter([Bytes::from(vec![0; PADDING_BYTES])]);
    let gets_large_packets = match link.stream(SETTINGS, padding, PADDING_TIME).await {
        Ok(_) => true,
        // A node without an API has no settings, but it has read the message.
        Err(PeerError::Interrupted { source, .. }) => source.code() == Code::Unimplemented,
        Err(_) => false,
    };
    Some(Probed {
        id,
        gets_large_packets,
        can_write: writes,
        can_lead: leads,
    })
}
