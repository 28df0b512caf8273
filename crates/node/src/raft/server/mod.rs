//! The server for requests from other nodes.
//!
//! It listens on the peer address. Each new connection goes through TLS, if that is configured, and
//! through the handshake, which establishes who the peer is. The connection is then served as HTTP/2,
//! until the peer is no longer accepted or this node stops. `network` has the connecting side and the
//! rules of the protocol.
//!
//! - `handshake_queue`: runs the handshakes of new connections, and limits their number.
//! - `accept_handshake`: decides which peers are accepted.
//! - `service`: handles the requests of an accepted peer.
//! - `respond_while_migrating`: answers peers while the node migrates its data, before the server starts.
//!
//! Invariants:
//!
//! - No request is read from a connection before its handshake has succeeded.
//! - Connections are bounded by [`MAX_CONNECTIONS`], and the requests on each by [`MAX_STREAMS`].

pub(super) mod accept_handshake;
mod handshake_queue;
pub(super) mod respond_while_migrating;
mod service;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::handshake_queue::{HandshakeQueue, IdentifiedPeer};
pub(super) use self::service::Service;
use super::network::grpc::FLOW_WINDOW_BYTES;
use super::network::keep_alive::{PING_INTERVAL, PING_TIMEOUT};
use super::network::transport::tcp::Listener;
use super::network::{LocalNode, has_others};
use super::{Options, StartError};
use aspen_base::net::lingering_close::LingeringClose;
use aspen_base::telemetry::{Chain, events};

/// The maximum number of connections from peers. A peer needs two: the shared one, and one for a
/// snapshot. The leader has a third for heartbeats. So this is enough for 15 peers, even if each also has
/// as many broken connections that are not detected yet.
const MAX_CONNECTIONS: usize = 64;

/// The maximum number of concurrent requests on one connection: the waiters for locks, and all others.
const MAX_STREAMS: u32 = super::router::lock_turn::MAX_FORWARDED as u32 + 256;

/// How long to wait if the system cannot accept another connection.
const PAUSE: Duration = Duration::from_millis(100);

/// How long until an address that could not be listened on is tried again.
const RETRY: Duration = Duration::from_secs(5);

/// Opens the peer listener at a start. If the configuration names peers, a failure fails the start. A
/// single node that only `expects_peers` starts without a listener if it cannot listen, and any other
/// single node opens none.
pub(super) async fn listen(
    local: &LocalNode,
    options: &Options,
) -> Result<Option<Box<dyn Listener>>, StartError> {
    match (options.names_peers(), options.expects_peers) {
        (true, _) => local.connector.listen(options.peer_listen).await.map(Some),
        (false, true) => {
            let listening = local.connector.listen(options.peer_listen).await;
            if let Err(error) = &listening {
                tracing::warn!(
                    target: "aspen::raft::server",
                    MESSAGE_ID = events::PEER_LISTENER_FAILED,
                    ASPEN_PEER_ADDRESS = %options.peer_listen,
                    "{}. The node serves, and tries again when it gets another member",
                    Chain(error)
                );
            }
            Ok(listening.ok())
        }
        (false, false) => Ok(None),
    }
}

/// Serves until the node stops. Dropping the future closes every connection. Without a
/// `listener`, the node listens once the membership has another node.
pub(super) async fn serve(
    listener: Option<Box<dyn Listener>>,
    address: SocketAddr,
    service: Arc<Service>,
) {
    let listener = match listener {
        Some(listener) => listener,
        None => match listen_when_peers_exist(address, &service).await {
            Some(listener) => listener,
            None => return,
        },
    };
    tracing::info!(target: "aspen::raft::server", "Listening for other nodes on {address}");
    accept(listener.as_ref(), &service).await;
}

/// Waits until there is another member, and then listens. `None` if the node stops first.
async fn listen_when_peers_exist(
    address: SocketAddr,
    service: &Service,
) -> Option<Box<dyn Listener>> {
    let mut metrics = service.raft.server_metrics();
    loop {
        let members = metrics.borrow_watched().membership_config.clone();
        if has_others(members.nodes().map(|(id, _)| id), service.local().id()) {
            break;
        }
        metrics.changed().await.ok()?;
    }
    loop {
        match service.local().connector.listen(address).await {
            Ok(listener) => return Some(listener),
            Err(error) => tracing::error!(
                target: "aspen::raft::server",
                MESSAGE_ID = events::PEER_LISTENER_FAILED,
                ASPEN_PEER_ADDRESS = %address,
                "{}; this is tried again",
                Chain(&error)
            ),
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn accept(listener: &dyn Listener, service: &Arc<Service>) {
    let mut queue = HandshakeQueue::new(Arc::clone(service));
    let mut connections = JoinSet::new();
    let mut stopping = pin!(service.until_stopping());
    loop {
        // Reap finished connections.
        while connections.try_join_next().is_some() {}
        tokio::select! {
            () = &mut stopping => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => queue.admit(stream, from.ip().to_canonical()),
                Err(error) => {
                    tracing::debug!(
                        target: "aspen::raft::server",
                        "Cannot accept a connection from a peer: {error}"
                    );
                    tokio::time::sleep(PAUSE).await;
                }
            },
            peer = queue.next() => match connections.len() {
                0..MAX_CONNECTIONS => {
                    connections.spawn(serve_connection(peer, Arc::clone(service)));
                }
                _ => tracing::debug!(
                    target: "aspen::raft::server",
                    "Node {} is disconnected: too many connections", peer.id
                ),
            },
        }
    }
    drop(queue);
    // The remaining connections end by themselves; dropping them would cut them off.
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(peer: IdentifiedPeer, service: Arc<Service>) {
    let (from, session) = (peer.id, peer.process.session);
    // This receiver marks the connection as open: `Service::close_connections` waits until all
    // receivers are dropped.
    let _open = service.stopping.subscribe();
    let until_stopping = service.until_stopping();
    let until_rejected = service
        .local()
        .until_rejected(from, session, peer.certificates);
    let (closing, is_closing) = watch::channel(false);
    let must_close = async {
        tokio::select! {
            () = until_stopping => {}
            () = until_rejected => {}
        }
        closing.send_replace(true);
    };
    let stream = service.peers.traffic().observe(peer.stream);
    let response = service_fn(move |request| {
        Arc::clone(&service).respond(
            from,
            peer.protocol,
            is_closing.clone(),
            peer.receipts.clone(),
            request,
        )
    });
    let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(FLOW_WINDOW_BYTES)
        .initial_connection_window_size(FLOW_WINDOW_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        // A peer cancels a request whenever its client leaves. h2 would take many cancellations for an
        // attack, and close the connection that the peer's other clients share. The limits can be
        // lifted, because the peer has passed the handshake.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None)
        .auto_date_header(false);
    let mut serving =
        pin!(http.serve_connection(TokioIo::new(LingeringClose::new(stream)), response));
    let served = tokio::select! {
        served = &mut serving => served,
        () = must_close => {
            // Let the requests in flight finish, and accept no new ones.
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(
            target: "aspen::raft::server",
            "The connection of node {from} broke: {}", Chain(&error)
        );
    }
}
