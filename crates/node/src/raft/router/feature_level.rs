//! Raises the cluster's feature level when a write first needs it (`model::compatibility`). Until then,
//! the members can be rolled back to the previous release.
//!
//! The leader knows each member's highest level from the last handshake with that member. A member
//! may be downgraded between that handshake and the raise. Its later handshakes are then refused,
//! and it reports the reason.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Router;
use crate::raft::liveness::leadership_transfer::leader_metrics;
use crate::raft::network::LocalNode;
use crate::raft::timing::{CONNECT_TIME, LEADER_WAIT_LIMIT};
use crate::raft::types::RaftMembership;
use crate::raft::{CommandError, RequestError};
use aspen_base::model::compatibility;
use aspen_base::model::entry::Request;
use aspen_base::protocol::peer::{Command, CommandOutcome, CommandRefusal};
use aspen_base::protocol::write_result::WriteResult::{Corrupt, DiskFull, Locked, Stalled};

/// The members, learners included, that keep the cluster from using `level`, because they are not known
/// to read it. Empty if this release does not read `level` either.
pub(crate) fn waits_for(local: &LocalNode, members: &RaftMembership, level: u32) -> Vec<u64> {
    if level > compatibility::feature_level() {
        return Vec::new();
    }
    let levels = local.feature_levels(members.nodes().map(|(id, _)| *id));
    let behind = levels.into_iter().filter(|(_, reads)| *reads < Some(level));
    behind.map(|(id, _)| id).collect()
}

fn upgrade_needed(members: &[u64]) -> CommandRefusal {
    let members = Vec::from_iter(members.iter().map(|id| format!("node {id}"))).join(" and ");
    CommandRefusal::Refused(format!(
        "a ttl, or a condition on a batch, needs feature level 1 on every member; upgrade \
         or start {members}, or remove a member that will not come back: aspenctl members remove ID"
    ))
}

impl Router {
    fn has_level(&self, level: u32) -> bool {
        level == 0 || self.context.state_machine.applied().feature_level >= level
    }

    /// Returns once the cluster has this feature level.
    pub(crate) async fn require_level(&self, level: u32) -> Result<(), RequestError> {
        if self.has_level(level) {
            return Ok(());
        }
        // Boxed, or each write would copy this large future several times.
        match Box::pin(self.command(Command::RaiseLevel(level), LEADER_WAIT_LIMIT)).await {
            Ok(_) => Ok(()),
            Err(CommandError::Refused(reason)) => Err(RequestError::UpgradeNeeded(reason)),
            Err(CommandError::NotYet(reason)) => Err(RequestError::Stalled(reason)),
            Err(CommandError::Request(error)) => Err(error),
            Err(_) => Err(RequestError::NoLeader),
        }
    }

    pub(super) async fn raise_level(&self, level: u32) -> Result<CommandOutcome, CommandRefusal> {
        let (peers, local) = (&self.context.peers, self.context.peers.local());
        let behind = || -> Result<_, CommandRefusal> {
            let stored = leader_metrics(&self.context.raft)?.membership_config;
            Ok(if level > compatibility::feature_level() {
                vec![local.id()]
            } else {
                waits_for(local, stored.membership(), level)
            })
        };
        // A new leader may not have met every member yet.
        let unknown = behind()?
            .into_iter()
            .filter(|id| *id != local.id() && !local.known.knows_process(*id));
        let _ = timeout(
            CONNECT_TIME,
            join_all(unknown.map(|id| peers.exchange_identities(id, ""))),
        )
        .await;
        let _members_stay = self.membership_change.lock().await;
        if !self.has_level(level) {
            if let members @ [_, ..] = &behind()?[..] {
                return Err(upgrade_needed(members));
            }
            if !self.propose_as_leader(Request::Level { level }).await {
                return Err(match self.write_refusal() {
                    Some(DiskFull(reason) | Locked(reason) | Stalled(reason) | Corrupt(reason)) => {
                        CommandRefusal::NotYet(reason)
                    }
                    _ => CommandRefusal::NotLeader,
                });
            }
            local.cluster.set_feature_level(level);
        }
        Ok(CommandOutcome::LevelRaised)
    }
}
