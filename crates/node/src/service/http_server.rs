//! The task that serves the API. It starts before the migration, so that `/health` can respond with
//! 503 and the progress until the node is ready.

use std::io;
use std::net::{SocketAddr, TcpListener};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::Lifecycle;
use super::error::NodeError;
use super::http_socket::{HttpSocket, SocketToPass};
use crate::http;
use aspen_base::os::pauses;

/// A handle to the running server.
pub(super) struct HttpServer {
    /// The bound address, which has the real port if the configuration says 0.
    pub(super) address: SocketAddr,
    pub(super) task: JoinHandle<io::Result<()>>,
    /// Dropping this makes the server finish its requests, and accept no more.
    pub(super) drain: oneshot::Sender<()>,
    /// A second descriptor of the listening socket, which can be passed to the next process.
    pub(super) socket: Option<SocketToPass>,
}

impl Lifecycle {
    pub(super) async fn start_http_server(
        &self,
        inherited_socket: Option<TcpListener>,
    ) -> Result<HttpServer, NodeError> {
        let address = self.settings().http.listen;
        let listen_error = |source| NodeError::Listen { address, source };
        let socket = HttpSocket::open(address, inherited_socket)
            .await
            .map_err(listen_error)?;
        let address = socket.listener.local_addr().map_err(listen_error)?;
        let duplicate = socket
            .for_next_process(&self.notify)
            .map_err(listen_error)?;

        tokio::spawn(pauses::watch());
        let (drain, draining) = oneshot::channel();
        let app = self.app_state.clone();
        let access = self.configuration.access.clone();
        let pool_descriptors = self.settings().cluster.pool_descriptors();
        let task = tokio::spawn(async move {
            let listener = socket.wait_before_accepting(&app).await;
            // A drain request and a dropped sender both mean stop.
            let stop = async { draining.await.unwrap_or_default() };
            http::serve(listener, app, access, pool_descriptors, stop).await
        });
        Ok(HttpServer {
            address,
            task,
            drain,
            socket: duplicate,
        })
    }
}
