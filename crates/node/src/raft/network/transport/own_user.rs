//! TCP for a node without a secret or certificates. Such a node listens only on loopback, but any local
//! user could connect there, and a peer can change all data. So the listener accepts only connections
//! of root and of the node's own user.
//!
//! A node does not check who listens at a peer's address. While that peer is down, another user of the host
//! can take its port.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, unfold};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use super::tcp::{Connection, Listener, Tcp, Transport, configure};
use aspen_base::net::local_peer::{LocalPeer, LocalUser};
use aspen_base::telemetry::events;
use aspen_base::telemetry::rate_limit::RateLimit;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

type Accepted = io::Result<(Box<dyn Connection>, SocketAddr)>;

#[derive(Debug)]
pub(crate) struct OwnUserTcp;

impl Transport for OwnUserTcp {
    fn connect(&self, to: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Box<dyn Connection>>> {
        Tcp.connect(to)
    }

    fn listen(&self, on: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        async move {
            let state = (TcpListener::bind(on).await?, RateLimit::new(LOG_INTERVAL));
            let connections = unfold(state, |(listener, mut log)| async move {
                Some((accept(&listener, &mut log).await, (listener, log)))
            });
            Ok(Box::new(OwnUserListener(Mutex::new(connections.boxed()))) as Box<dyn Listener>)
        }
        .boxed()
    }
}

/// The accepted connections. They are a stream so that `accept` is cancel-safe: if the caller stops
/// waiting while a connection's user is being checked, the stream keeps that connection for the next
/// call.
struct OwnUserListener(Mutex<BoxStream<'static, Accepted>>);

impl Listener for OwnUserListener {
    fn accept(&self) -> BoxFuture<'_, Accepted> {
        async move {
            let next = self.0.lock().await.next().await;
            next.unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into()))
        }
        .boxed()
    }
}

async fn accept(listener: &TcpListener, log: &mut RateLimit) -> Accepted {
    loop {
        let (stream, from) = listener.accept().await?;
        let Some(peer) = LocalPeer::of(&stream, listener.local_addr()?) else {
            continue;
        };
        match peer.user().await {
            Some(LocalUser::Owner) => return Ok((configure(stream)?, from)),
            Some(_) if log.allow().is_some() => tracing::warn!(
                target: "aspen::raft::server",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = "cluster.secret",
                "A connection to the peer port is refused, because it is another user's. If that is \
                 a member, or a tunnel for one, set cluster.secret on all members"
            ),
            _ => {}
        }
    }
}
