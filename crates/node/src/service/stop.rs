//! How a node stops: transfer leadership, finish requests, close the files.

use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::error::NodeError;
use super::http_server::HttpServer;
use super::{Lifecycle, http_socket};
use crate::http::NodePhase;
use crate::raft::Node;
use aspen_base::telemetry::{self, events};

/// How long requests that are under way may still take after the server stops accepting new ones.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// How long closing the files may take, including the last checkpoint. The whole stop must take
/// less time than the service manager waits.
const CLOSE_TIME: Duration = Duration::from_secs(60);

impl Lifecycle {
    /// Stops the node that has `served`. After an error, or a stop during the start, there is no such
    /// node: then this only ends a live migration and the `server`, and passes the error on.
    pub(super) async fn shut_down(
        &self,
        served: Result<Option<Node>, NodeError>,
        server: HttpServer,
    ) -> Result<(), NodeError> {
        let draining_since = Instant::now();
        self.app_state.set(match &served {
            Ok(Some(node)) => NodePhase::Draining(node.clone()),
            Ok(None) | Err(_) => NodePhase::Stopping,
        });
        self.end_live_migration().await;
        let Some(node) = served? else {
            return Ok(());
        };
        let for_next_process = if http_socket::is_single_node(&node) {
            server.socket
        } else {
            // An open descriptor would keep clients waiting that should try another node.
            drop(server.socket);
            None
        };

        tokio::select! {
            () = node.prepare_to_stop() => {}
            () = node.until_quorum_is_gone() => {}
        }

        drop(server.drain);
        let is_drained = tokio::select! {
            drained = timeout(DRAIN_TIME, server.task) => drained.is_ok(),
            () = node.until_quorum_is_gone() => false,
        };
        if !is_drained {
            tracing::warn!(
                target: "aspen::service::stop",
                MESSAGE_ID = events::REQUESTS_CUT_OFF,
                "Requests were still under way and are cut off"
            );
        }

        let closed = timeout(CLOSE_TIME, node.stop()).await;
        closed.map_err(|_| NodeError::CloseTimeout)??;
        drop(node);

        if let Some(socket) = for_next_process {
            socket.pass(&self.notify).await;
        }
        let milliseconds = telemetry::milliseconds(draining_since.elapsed());
        tracing::info!(
            target: "aspen::service::start_order",
            MESSAGE_ID = events::NODE_STOPPED,
            ASPEN_DURATION_MS = milliseconds,
            "Stopped in {milliseconds} ms"
        );
        Ok(())
    }
}
