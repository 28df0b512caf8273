//! Detects a leader whose heartbeats arrive while its entries do not, so that another node can lead. The
//! usual cause is a wrong MTU, which drops only full-size packets.
//!
//! Replication has *stalled* if all of these hold:
//!
//! 1. Entries wait, and none is committed, although a quorum answers heartbeats.
//! 2. Meanwhile, so many shared connections have broken that the rest is no quorum. A connection breaks
//!    when all its bytes are stuck behind a lost packet, but not for a slow link or disk (`keep_alive`).
//! 3. On new connections, small messages arrive, but large ones reach no quorum.
//!
//! The leader then gives way (`give_way`). The stall lasts until large messages reach a quorum again. Until
//! then the node is not ready and does not offer to lead, so leadership does not go round in circles if all
//! links are bad.
//!
//! Only a leader that cannot commit detects such a link, and it forgets that when it restarts. A large write
//! that is lost on its way to the leader is unconfirmed, and the leader stays.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{LogIdOptionExt as _, RaftMetrics, ServerState};
use tokio::time::sleep;

use super::leadership_transfer::{is_quorum, time_without_majority};
use crate::raft::context::Context;
use crate::raft::network::Link;
use crate::raft::network::probe::gets_large_packets;
use crate::raft::types::Types;
use aspen_base::telemetry::events;

const TARGET: &str = "aspen::raft::network";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Entries that wait for a quorum.
struct Backlog {
    /// The leader's term, and the index of the first waiting entry.
    position: (u64, u64),
    /// The shared connections to the other voters when the wait was first seen.
    links: Vec<Link>,
}

impl Backlog {
    /// `None` unless entries wait on a leader that hears from a quorum.
    fn of(context: &Context, metrics: &RaftMetrics<Types>) -> Option<Self> {
        let (peers, first) = (&context.peers, metrics.local_committed.next_index());
        if metrics.state != ServerState::Leader
            || metrics.last_log_index < Some(first)
            || time_without_majority(metrics, peers.local(), context.election_timeout).is_some()
        {
            return None;
        }
        let voters = metrics.membership_config.voter_ids();
        Some(Self {
            position: (metrics.current_term, first),
            links: voters.filter_map(|id| peers.existing_link(id)).collect(),
        })
    }
}

struct Monitor {
    context: Context,
    backlog: Option<Backlog>,
}

/// Watches for a replication stall, and for its end. Runs until it is dropped.
pub(crate) async fn watch(context: Context) {
    let mut monitor = Monitor {
        context,
        backlog: None,
    };
    loop {
        sleep(POLL_INTERVAL).await;
        if monitor.suspects_stall() || monitor.context.peers.replication_stall().is_some() {
            monitor.probe_voters().await;
        }
    }
}

impl Monitor {
    fn metrics(&self) -> RaftMetrics<Types> {
        self.context.raft.metrics().borrow_watched().clone()
    }

    /// Updates the backlog, and checks the first two conditions of a stall.
    fn suspects_stall(&mut self) -> bool {
        let metrics = self.metrics();
        match (&self.backlog, Backlog::of(&self.context, &metrics)) {
            (Some(earlier), Some(now)) if earlier.position == now.position => {
                let open = earlier.links.iter().filter(|link| !link.is_closed());
                !is_quorum(&metrics, &open.map(Link::id).chain([metrics.id]).collect())
            }
            (_, now) => {
                self.backlog = now;
                false
            }
        }
    }

    async fn probe_voters(&mut self) {
        let (metrics, peers) = (self.metrics(), self.context.peers.clone());
        let mut others: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        others.remove(&metrics.id);
        let probes = join_all(others.iter().map(|id| gets_large_packets(&peers, *id))).await;
        let (mut reached, mut missed) = (BTreeSet::from([metrics.id]), Vec::new());
        for (id, probe) in others.into_iter().zip(probes) {
            match probe {
                Some(true) => _ = reached.insert(id),
                Some(false) => missed.push(format!("node {id}")),
                None => {}
            }
        }
        if is_quorum(&metrics, &reached) {
            self.backlog = None;
            self.report_recovery();
        } else if peers.local().cluster.is_removed() {
            peers.replace_replication_stall(None);
        } else if !missed.is_empty() && self.suspects_stall() {
            self.report_stall(&missed.join(" and "));
        }
    }

    fn report_stall(&self, missed: &str) {
        let Context { id, peers, .. } = &self.context;
        let reason = format!(
            "node {id} cannot replicate: its small packets reach {missed}, but its large ones do \
             not. Check the MTU and the firewalls between the nodes"
        );
        if peers
            .replace_replication_stall(Some(reason.clone()))
            .is_none()
        {
            tracing::warn!(
                target: TARGET, MESSAGE_ID = events::REPLICATION_STALLED,
                ASPEN_TERM = self.metrics().current_term,
                "Writes are blocked, and another node leads if one can: {reason}"
            );
        }
    }

    fn report_recovery(&self) {
        if self.context.peers.replace_replication_stall(None).is_some() {
            tracing::info!(
                target: TARGET, MESSAGE_ID = events::REPLICATION_RECOVERED,
                ASPEN_TERM = self.metrics().current_term,
                "Large packets reach a quorum again, so this node may lead"
            );
        }
    }
}
