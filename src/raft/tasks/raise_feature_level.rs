//! Raises the cluster's feature level once every member, including the learners, supports a higher
//! level (`format::compatibility`).
//!
//! The leader knows each member's highest level from the last handshake with that member. A member
//! may be downgraded between that handshake and the raise. Its later handshakes are then refused,
//! and it reports the reason.
//!
//! A member that is permanently gone blocks the raise until an operator removes it. So the leader
//! logs the members that the cluster waits for.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep};

use crate::format::compatibility;
use crate::format::entry::Request;
use crate::raft::client::LeaderClient;
use crate::raft::leader::leadership_transfer::is_established_leader;
use crate::raft::network::LocalNode;
use crate::raft::types::RaftMembership;
use crate::storage::StateMachine;
use crate::telemetry::events;

/// How long until the members' releases are checked again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// When the same members have blocked the raise for this long, the leader logs their ids.
const LOG_AFTER: Duration = Duration::from_secs(60);

/// The members that are not known to support the next feature level. Empty if this node's own
/// release supports no higher level.
pub(crate) fn waits_for(local: &LocalNode, members: &RaftMembership) -> Vec<u64> {
    let next = local.cluster.feature_level() + 1;
    if next > compatibility::feature_level() {
        return Vec::new();
    }
    let levels = local.feature_levels(members.nodes().map(|(id, _)| *id));
    let behind = levels.into_iter().filter(|(_, level)| *level < Some(next));
    behind.map(|(id, _)| id).collect()
}

/// Raises the feature level whenever this node leads and all members support a higher one. Returns
/// once the cluster uses the highest level that this release supports.
pub(crate) async fn raise(leader: &LeaderClient, machine: &dyn StateMachine) {
    let (raft, local) = (&leader.context.raft, leader.context.peers.local());
    let mut previous_level = None;
    let mut waiting = LaggingMembers::default();
    loop {
        let level = machine.applied().feature_level;
        if previous_level.is_some_and(|previous| level > previous) {
            tracing::info!(
                target: "aspen::raft::raise_feature_level",
                MESSAGE_ID = events::FEATURE_LEVEL_RAISED,
                ASPEN_FEATURE_LEVEL = level,
                "The cluster uses feature level {level}; releases that do not read it cannot open \
                 its data any more"
            );
        }
        previous_level = Some(level);
        local.cluster.set_feature_level(level);
        if level >= compatibility::feature_level() {
            return;
        }
        let stored = raft.metrics().borrow_watched().membership_config.clone();
        let members = stored.membership();
        if is_established_leader(&raft.metrics().borrow_watched()) {
            let levels = local.feature_levels(members.nodes().map(|(id, _)| *id));
            if let Some(common) = levels.into_values().min().flatten()
                && common > level
            {
                let request = Request::Level { level: common };
                leader.propose_as_leader(request).await;
            }
            waiting.log_once(waits_for(local, members));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The members that are not known to support the next feature level.
#[derive(Default)]
struct LaggingMembers {
    members: Vec<u64>,
    /// When `members` last changed; `None` once these members were logged.
    since: Option<Instant>,
}

impl LaggingMembers {
    /// Logs the members once, after the cluster has waited [`LOG_AFTER`] for them.
    fn log_once(&mut self, members: Vec<u64>) {
        if self.members != members {
            (self.members, self.since) = (members, Some(Instant::now()));
        }
        let is_long = self.since.is_some_and(|since| since.elapsed() >= LOG_AFTER);
        if !is_long || self.members.is_empty() {
            return;
        }
        self.since = None;
        let members: Vec<_> = self.members.iter().map(u64::to_string).collect();
        tracing::info!(
            target: "aspen::raft::raise_feature_level",
            "The cluster keeps its feature level until these members run this release or a later \
             one: {}. Remove members that will not come back: aspenctl members remove ID",
            members.join(", ")
        );
    }
}
