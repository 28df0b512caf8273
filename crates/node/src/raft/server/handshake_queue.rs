//! Connections whose handshake is under way.
//!
//! An attacker that reaches the listener can open many connections and send nothing. If new
//! connections had to wait for a free slot, that would lock every member out. So each handshake
//! begins at once. If there would be more than [`MAX_PENDING_PEERS`], one connection is closed: the
//! oldest one of the origin with the most connections. An *origin* is an IPv4 address or an IPv6
//! /64 network.
//!
//! A member needs only a few round trips for its handshake. To evict it, an attacker has to connect
//! within that time from as many origins as there are slots, or from the member's own origin.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use super::{Service, accept_handshake};
use crate::raft::network::handshake::{HandshakeError, HandshakeResult};
use crate::raft::network::keep_alive::{self, Receipts};
use crate::raft::network::transport::tcp::Connection;
use crate::raft::network::transport::tls::PeerCertificates;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::protocol::peer::Process;
use aspen_base::telemetry::{Chain, events};

/// The maximum number of concurrent handshakes. A handful of members need one or two each. A
/// handshake costs a few kilobytes, or a few tens of kilobytes with TLS.
const MAX_PENDING_PEERS: usize = 64;

/// A node that has identified itself, and may send requests.
pub(super) struct IdentifiedPeer {
    pub(super) id: u64,
    pub(super) process: Process,
    pub(super) protocol: u32,
    pub(super) stream: Box<dyn Connection>,
    pub(super) certificates: Option<PeerCertificates>,
    pub(super) receipts: Receipts,
}

/// A handshake that is under way.
struct PendingPeer {
    from: IpAddr,
    task: AbortHandle,
}

/// The handshakes that are under way, in the order in which they began.
pub(super) struct HandshakeQueue {
    service: Arc<Service>,
    pending_peers: Vec<PendingPeer>,
    handshakes: JoinSet<Option<IdentifiedPeer>>,
}

impl HandshakeQueue {
    pub(super) fn new(service: Arc<Service>) -> Self {
        Self {
            service,
            pending_peers: Vec::new(),
            handshakes: JoinSet::new(),
        }
    }

    /// Begins the handshake on a new connection.
    pub(super) fn admit(&mut self, stream: Box<dyn Connection>, from: IpAddr) {
        if self.pending_peers.len() >= MAX_PENDING_PEERS {
            self.evict_one();
        }
        let handshake = run_handshake(stream, from, Arc::clone(&self.service));
        let task = self.handshakes.spawn(handshake);
        self.pending_peers.push(PendingPeer { from, task });
    }

    /// The next node that has completed its handshake. Stays pending while no handshake is under
    /// way. Cancel-safe.
    pub(super) async fn next(&mut self) -> IdentifiedPeer {
        loop {
            let (task, identified) = match self.handshakes.join_next_with_id().await {
                Some(Ok((task, identified))) => (task, identified),
                // The connection was evicted.
                Some(Err(error)) => (error.id(), None),
                None => std::future::pending().await,
            };
            self.pending_peers
                .retain(|pending| pending.task.id() != task);
            if let Some(identified) = identified {
                return identified;
            }
        }
    }

    fn evict_one(&mut self) {
        let from: Vec<_> = self.pending_peers.iter().map(|it| it.from).collect();
        let Some(index) = index_to_evict(&from) else {
            return;
        };
        let PendingPeer { from, task } = self.pending_peers.remove(index);
        task.abort();
        let reason = "it did not identify itself while many other connections were waiting";
        let refusals = &self.service.local().refusals;
        log_refusal(from, refusals.line_for_unknown_peer(reason));
    }
}

/// The connection to evict, as an index into `from`, which lists the addresses in order of arrival.
fn index_to_evict(from: &[IpAddr]) -> Option<usize> {
    let count_from = |origin| from.iter().filter(|a| self::origin(**a) == origin).count();
    // A tie goes to the first connection, which is the oldest.
    let order = |at: &usize| (count_from(origin(from[*at])), std::cmp::Reverse(*at));
    (0..from.len()).max_by_key(order)
}

/// The origin of an address: an IPv4 address itself, or the /64 network of an IPv6 address. One
/// machine can usually choose any address in its /64 network.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = address.to_bits() >> 64 << 64;
            Ipv6Addr::from_bits(network).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// Runs TLS and the handshake, and logs the reason if the peer is refused. `None` if the peer is
/// refused or only asks who this node is. `from` has no port, because the port changes with each
/// connection.
async fn run_handshake(
    stream: Box<dyn Connection>,
    from: IpAddr,
    service: Arc<Service>,
) -> Option<IdentifiedPeer> {
    let (local, deadline) = (service.local(), Instant::now() + CONNECT_TIME);
    let network = origin(from).to_string();
    let timed_out = || HandshakeError::from(std::io::Error::from(std::io::ErrorKind::TimedOut));
    let (stream, receipts) = keep_alive::monitor(stream);
    let accepted = match timeout_at(deadline, local.connector.accept(stream)).await {
        Ok(accepted) => accepted.map_err(HandshakeError::from),
        Err(_) => Err(timed_out()),
    };
    let (mut stream, certificates) = match accepted {
        Ok(accepted) => accepted,
        Err(error) => {
            let reason = Chain(&error.explained(local)).to_string();
            log_refusal(from, local.refusals.line_for_unknown_peer(&reason));
            return None;
        }
    };
    let responding = accept_handshake::respond(&mut stream, &service.peers, certificates.as_ref());
    let answered = timeout_at(deadline, responding).await;
    match answered.unwrap_or_else(|_| Err(timed_out())) {
        Ok(Some((
            id,
            HandshakeResult {
                process, protocol, ..
            },
        ))) => {
            local.refusals.forget(&network);
            tracing::debug!(
                target: "aspen::raft::server::handshake_queue",
                "Node {id} connected from {from}, and speaks version {protocol}"
            );
            Some(IdentifiedPeer {
                id,
                process,
                protocol,
                stream,
                certificates,
                receipts,
            })
        }
        // The peer only asked for this node's identity.
        Ok(None) => None,
        // The peer has completed TLS and left, as `aspenctl` does when it checks the cluster's secret.
        Err(HandshakeError::Io(error))
            if certificates.is_some() && error.kind() == std::io::ErrorKind::UnexpectedEof =>
        {
            None
        }
        Err(error) => {
            let reason = Chain(&error).to_string();
            log_refusal(from, local.refusals.line_for(&network, &reason));
            None
        }
    }
}

/// Logs a refusal. `reason` is `None` if the line is suppressed, so that repeats do not flood the text
/// log.
fn log_refusal(from: IpAddr, reason: Option<String>) {
    if let Some(reason) = reason {
        tracing::warn!(
            target: "aspen::raft::server::handshake_queue",
            MESSAGE_ID = events::PEER_REFUSED,
            ASPEN_PEER_ADDRESS = %from,
            "A peer at {from} was refused: {reason}"
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn evicted(from: &[&str]) -> Option<usize> {
        let from: Vec<_> = from.iter().map(|text| text.parse().unwrap()).collect();
        index_to_evict(&from)
    }

    #[test]
    fn the_oldest_connection_of_the_busiest_origin_is_evicted() {
        assert_eq!(evicted(&[]), None);
        assert_eq!(evicted(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]), Some(0));
        assert_eq!(
            evicted(&["10.0.0.1", "10.0.0.9", "10.0.0.2", "10.0.0.9"]),
            Some(1)
        );
        assert_eq!(
            evicted(&["10.0.0.1", "::ffff:10.0.0.9", "10.0.0.2", "10.0.0.9"]),
            Some(1)
        );
        // A machine can use any number of addresses in its network.
        assert_eq!(
            evicted(&["2001:db8::1", "2001:db8:0:1::1", "2001:db8:0:1::2"]),
            Some(1)
        );
    }
}
