//! Reports the progress of this node's migration to other nodes, which would otherwise only find a
//! closed port. They show the progress on their status pages and in their text logs.
//!
//! The data is not open yet, so the node cannot check a peer's identity against its records. The node
//! answers each [`Hello`] and closes the connection. With TLS, only peers with a trusted certificate
//! get a response.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::raft::network::handshake::{self, HandshakeError};
use crate::raft::network::transport::tcp::{Connection, Listener};
use crate::raft::network::{LocalNode, has_others};
use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::model::compatibility;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::peer::{Hello, MigrationProgress, Verdict};
use aspen_base::telemetry::Chain;

/// How often a starting node checks whether a migration is running. A migration that is shorter
/// than this may go unreported, which does no harm.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of connections that are answered at a time. Further peers have to retry.
const MAX_HANDSHAKES: usize = 64;
/// How long to wait if the system cannot accept another connection.
const PAUSE: Duration = Duration::from_millis(100);

/// Reports this node's migration progress to other nodes, once `progress` returns a value. Listens
/// at the node's peer address until the future is dropped.
pub(crate) async fn respond_while_migrating(
    options: Options,
    progress: impl Fn() -> Option<MigrationProgress>,
) -> ! {
    while progress().is_none() {
        sleep(POLL_INTERVAL).await;
    }
    // A node that is alone must not open its peer port. Only the configuration can show peers now:
    // the membership is in the data, which is not open yet.
    if !options.join && !has_others(options.members.keys(), options.id) {
        pending::<!>().await;
    }
    let (local, listener) = match listen(&options).await {
        Ok(listening) => listening,
        Err(error) => {
            // No warning is needed. If the problem remains, the start reports it when it opens the
            // peer port after the migration.
            tracing::debug!(
                target: "aspen::raft::server",
                "Other nodes are not told of the migration: {}",
                Chain(&error)
            );
            pending().await
        }
    };
    let mut handshakes = JoinSet::new();
    loop {
        // Reap finished tasks.
        while handshakes.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, _)) if handshakes.len() < MAX_HANDSHAKES => {
                let (local, current) = (Arc::clone(&local), progress().unwrap_or_default());
                handshakes.spawn(async move {
                    // A client that does not speak the peer protocol gets no response.
                    let _ = timeout(CONNECT_TIME, respond(stream, &local, current)).await;
                });
            }
            Ok(_) => {}
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn listen(options: &Options) -> Result<(Arc<LocalNode>, Box<dyn Listener>), StartError> {
    let mut local = LocalNode::new(options.id);
    local
        .connector
        .set_transport(Arc::clone(&options.transport));
    let protection = options.protection.clone();
    // On a blocking thread, because this reads certificate files.
    let protected = blocking(move || {
        if let Some(protection) = &protection {
            // Warnings about the certificates are logged once the node starts.
            local.configure_tls(protection)?;
        }
        Ok::<_, StartError>(local)
    });
    let local = protected.await.map_err(StartError::raft)??;
    let listener = local.connector.listen(options.peer_listen).await?;
    Ok((Arc::new(local), listener))
}

async fn respond(
    stream: Box<dyn Connection>,
    local: &LocalNode,
    progress: MigrationProgress,
) -> Result<(), HandshakeError> {
    let (mut stream, _) = local.connector.accept(stream).await?;
    let hello: Hello = handshake::read(&mut stream).await?;
    let verdict = match compatibility::common_protocol(hello.protocols) {
        Some(_) => Verdict::Migrating(progress),
        // A peer without a common protocol version may not understand `Verdict::Migrating`.
        // The peer logs this text, so "it" is this node.
        None => Verdict::Refused("it migrates its data".to_owned()),
    };
    handshake::write(&mut stream, &verdict).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use aspen_base::protocol::peer::Purpose;

    #[tokio::test]
    async fn a_node_that_migrates_says_how_far_it_is_and_lets_nobody_in() {
        let progress = MigrationProgress {
            percent: 37,
            seconds_left: Some(240),
        };
        let (mut here, there) = tokio::io::duplex(4096);
        let (asks, responses) = (LocalNode::new(1), LocalNode::new(2));
        asks.cluster.set_id("c", false);
        let asking = handshake::initiate(&mut here, &asks, 2, Purpose::Requests);
        let responding = respond(Box::new(there), &responses, progress);
        let (asked, answered) = tokio::join!(asking, responding);
        answered.unwrap();
        let refused = asked.unwrap_err();
        assert!(
            matches!(refused, HandshakeError::Migrating(received) if received == progress),
            "{refused}"
        );
        assert_eq!(refused.to_string(), "it migrates its data (37 %)");
        assert_eq!(asks.known.session(2), None);
    }
}
