//! How a node stops: it transfers leadership, then stops consensus, then closes its files.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::{Node, blocking_step};
use crate::raft::liveness::leadership_transfer;
use crate::raft::start_error::StartError;
use aspen_base::protocol::peer::CommandRefusal;
use aspen_base::telemetry::events;

/// How long a stopping node waits, after the leadership transfer, to answer the writes that other nodes
/// forwarded to it. It must apply those writes first, so this time allows for a slow disk.
const RESPONSE_TIME: Duration = Duration::from_secs(2);

/// How much longer a stop waits for the files to close after it finds that the disk hangs.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// How often a stop that takes a while asks whether the other voters are still there.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Node {
    /// Resolves once too few voters accept a connection, as when a whole cluster stops. Neither a write
    /// nor a leadership transfer can succeed then, so a stop need not wait for them.
    pub(crate) async fn until_quorum_is_gone(&self) {
        let context = &self.0.context;
        loop {
            sleep(QUORUM_CHECK_INTERVAL).await;
            let members = Arc::clone(&context.raft.metrics().borrow_watched().membership_config);
            let voters = Vec::from_iter(members.voter_ids());
            let others = voters.iter().filter(|id| **id != context.id);
            let links = join_all(others.map(|id| context.peers.link(*id, "", RESPONSE_TIME))).await;
            let gone = links.iter().filter(|link| link.is_err()).count();
            if gone > 0 && 2 * gone >= voters.len() {
                return;
            }
        }
    }

    /// Hands leadership over before a stop, if this node leads and another voter can lead. Requests
    /// are still served, but the node no longer stands for election. Then waits, for `RESPONSE_TIME`
    /// at most, until the writes that other nodes forwarded to this node are answered.
    pub async fn prepare_to_stop(&self) {
        let node = &self.0;
        let (raft, election_timeout) = (&node.context.raft, node.options.election_timeout);
        node.context.shared.prepare_to_stop();
        node.stall_monitor.stop_acting().await;
        raft.runtime_config().elect(false);
        // An election that this node has already started may still make it the leader.
        let waiting = raft.wait(Some(election_timeout));
        let decided = waiting.metrics(
            |metrics| metrics.state != ServerState::Candidate,
            "no candidate any more",
        );
        // A timeout is harmless: a candidate that got no responses in this time cannot win.
        let _ = decided.await;
        match leadership_transfer::transfer(&node.context, None).await {
            Ok(_) | Err(CommandRefusal::NotLeader) => {}
            Err(CommandRefusal::Refused(reason)) => tracing::info!(
                target: "aspen::raft::node::stop",
                "Leadership is not handed over: {reason}"
            ),
            Err(refusal) => tracing::warn!(
                target: "aspen::raft::node::stop",
                MESSAGE_ID = events::LEADERSHIP_NOT_HANDED_OVER,
                ASPEN_TERM = raft.metrics().borrow_watched().current_term,
                "Leadership was not handed over in time: {refusal:?}"
            ),
        }
        // Wait even if this node does not lead now: it may have accepted forwarded writes while it
        // led.
        let answered = node.router.until_forwarded_writes_end();
        if timeout(RESPONSE_TIME, answered).await.is_err() {
            tracing::warn!(
                target: "aspen::raft::node::stop",
                MESSAGE_ID = events::REQUESTS_CUT_OFF,
                "Writes that other nodes forwarded were still under way after {RESPONSE_TIME:?}"
            );
        }
    }

    /// Stops consensus, then closes log and state machine. Requests fail afterwards. If the disk
    /// hangs, logs a warning and returns `Ok` without waiting for the files to close.
    ///
    /// # Errors
    /// When a file cannot be closed; nothing durable is lost by it.
    pub async fn stop(&self) -> Result<(), StartError> {
        let node = &self.0;
        node.maintenance_tasks.iter().for_each(AbortHandle::abort);
        node.service.close_connections().await;
        node.peer_server.abort();
        node.change_reporter.abort();
        node.stall_monitor.stop_acting().await;
        node.context.shared.stop();
        let closed = tokio::select! {
            biased;
            closed = self.close() => closed,
            () = self.give_up_on_hung_disk() => Ok(()),
        };
        node.stall_monitor.stop_observing();
        closed
    }

    /// Returns, with a warning, once the disk hangs and still hangs [`CLOSE_TIME`] later.
    async fn give_up_on_hung_disk(&self) {
        let (shared, dir) = (&self.0.context.shared, self.0.context.space.dir());
        loop {
            shared.until_hung().await;
            sleep(CLOSE_TIME).await;
            if shared.health.now().hangs {
                break;
            }
        }
        tracing::warn!(
            target: "aspen::raft::node::stop",
            MESSAGE_ID = events::DISK_STALLED,
            ASPEN_DATA_DIR = %dir.display(),
            "The disk does not answer: the files in {} are left as after a kill, and the \
             next start recovers them",
            dir.display()
        );
    }

    async fn close(&self) -> Result<(), StartError> {
        let node = &self.0;
        if node.context.raft.try_shutdown().await.is_err() {
            tracing::error!(
                target: "aspen::raft::node::stop",
                MESSAGE_ID = events::REQUESTS_CUT_OFF,
                "Consensus did not shut down cleanly"
            );
        }
        // Wait for the entries that are being applied: openraft does not, and the saved watch history must
        // have their effects. A corrupt node does not wait, because a repair holds this lock for a long
        // time, and discards the history anyway.
        let _no_more_entries = match node.context.shared.corruption.now() {
            None => Some(node.last_given.lock().await),
            Some(_) => None,
        };
        let log = node.context.log.clone();
        if node.context.gate.refresh_health().exhausted.is_none() {
            node.context.history.save(&log);
            node.context.timers.save(&log);
        }
        let machine = Arc::clone(&node.context.state_machine);
        let closed = blocking_step(move || {
            let log = log.close();
            machine.close()?;
            Ok(log?)
        });
        closed.await
    }
}
