//! How a node that has served stops: hand leadership over, finish requests, close the files.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::error::NodeError;
use crate::raft::Node;
use crate::telemetry::events;

/// How long requests that are under way may still take after the server stops accepting new ones.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// How long closing the files may take, including the last checkpoint. The whole stop must take
/// less time than the service manager waits.
const CLOSE_TIME: Duration = Duration::from_secs(60);

/// Stops `node`. Dropping `drain` makes the server accept no more requests.
pub(super) async fn stop(
    node: Node,
    drain: oneshot::Sender<()>,
    server: JoinHandle<std::io::Result<()>>,
) -> Result<(), NodeError> {
    tokio::select! {
        () = node.prepare_to_stop() => {}
        () = node.until_quorum_is_gone() => {}
    }
    drop(drain);
    let is_drained = tokio::select! {
        drained = tokio::time::timeout(DRAIN_TIME, server) => drained.is_ok(),
        () = node.until_quorum_is_gone() => false,
    };
    if !is_drained {
        tracing::warn!(
            target: "aspen::service::stop",
            MESSAGE_ID = events::REQUESTS_CUT_OFF,
            "Requests were still under way and are cut off"
        );
    }
    match tokio::time::timeout(CLOSE_TIME, node.stop()).await {
        Ok(stopped) => Ok(stopped?),
        Err(_) => Err(NodeError::CloseTimeout),
    }
}
