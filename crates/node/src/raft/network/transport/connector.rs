//! Opens and accepts the connections between nodes, with TLS if that is configured.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use super::tcp::{Connection, Listener, Tcp, Transport, resolve};
use super::tls::{PeerCertificates, PeerTls, Secured};
use crate::raft::start_error::StartError;
use aspen_base::config::values::Protection;
use aspen_base::net::certificate::TlsError;

/// This node's end of its connections.
pub(crate) struct Connector {
    tls: Option<PeerTls>,
    transport: Arc<dyn Transport>,
}

impl Connector {
    /// For TCP without TLS.
    pub(crate) fn new() -> Self {
        Self {
            tls: None,
            transport: Arc::new(Tcp),
        }
    }

    /// Replaces TCP with another transport, for outgoing and incoming connections.
    pub(crate) fn set_transport(&mut self, transport: Arc<dyn Transport>) {
        self.transport = transport;
    }

    /// Enables mutual TLS on every connection. Returns warnings about this node's certificate, one
    /// sentence each.
    pub(crate) fn configure_tls(
        &mut self,
        id: u64,
        protection: &Protection,
    ) -> Result<Vec<String>, TlsError> {
        let (tls, warnings) = PeerTls::load(id, protection)?;
        self.tls = Some(tls);
        Ok(warnings)
    }

    /// Loads a new secret or certificates. Connections to peers that are no longer trusted close.
    pub(crate) fn reload_tls(&self, protection: &Protection) -> Result<Vec<String>, TlsError> {
        let renewed = self.tls.as_ref().map(|tls| tls.reload(protection));
        renewed.unwrap_or_else(|| Ok(Vec::new()))
    }

    /// Connects to `address`, but does not start TLS yet. If TLS is not configured, only a loopback
    /// address is allowed.
    pub(crate) async fn connect(&self, address: &str) -> io::Result<Box<dyn Connection>> {
        let mut addresses = resolve(address).await?;
        let protected = self.tls.is_some();
        addresses.retain(|address| protected || address.ip().to_canonical().is_loopback());
        if addresses.is_empty() {
            let reason = "it is on another machine, which needs TLS: set \
                       cluster.secret, or cluster.tls_certificate, cluster.tls_key and cluster.tls_ca";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        self.transport.connect(addresses).await
    }

    /// Starts TLS on a connection to node `id`, if TLS is configured.
    pub(crate) async fn connect_tls(
        &self,
        stream: Box<dyn Connection>,
        id: u64,
    ) -> io::Result<Secured> {
        match &self.tls {
            Some(tls) => tls.connect(stream, id).await,
            None => Ok((stream, None)),
        }
    }

    /// Listens for other nodes.
    pub(crate) async fn listen(
        &self,
        address: SocketAddr,
    ) -> Result<Box<dyn Listener>, StartError> {
        let listen = |source| StartError::Listen { address, source };
        self.transport.listen(address).await.map_err(listen)
    }

    /// Accepts TLS on an incoming connection, if TLS is configured. The peer is identified later.
    pub(crate) async fn accept(&self, stream: Box<dyn Connection>) -> io::Result<Secured> {
        match &self.tls {
            Some(tls) => tls.accept(stream).await,
            None => Ok((stream, None)),
        }
    }

    /// Explains a TLS error to the operator; `None` if there is no explanation for `error`.
    pub(crate) fn explain(&self, error: &io::Error) -> Option<&'static str> {
        self.tls.as_ref()?.explain(error)
    }

    /// Resolves once a peer's certificates are no longer trusted. `None` without TLS.
    pub(crate) fn until_distrusted(
        &self,
        certificates: Option<PeerCertificates>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        Some(self.tls.as_ref()?.until_distrusted(certificates?))
    }
}
