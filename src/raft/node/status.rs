//! What a node reports about itself.

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::Node;
use crate::raft::{Member, RaftStatus, leadership_transfer, members, raise_feature_level};
use crate::telemetry::milliseconds;

impl Node {
    /// Where clients reach `member`, as that member has told this node.
    pub(crate) fn http_address(&self, member: &Member) -> Option<String> {
        let peers = &self.0.context.peers;
        let peer = peers.address(member.id, &member.address);
        peers.local().http.of(member.id, &peer)
    }

    /// The state of this node. The disk figures come from the last [`Self::refresh_disk_usage`].
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let node = &self.0;
        let disk_usage = node.service.disk_usage.last();
        let metrics = node.context.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let leads = metrics.state == ServerState::Leader;
        let election_timeout = node.options.election_timeout;
        let lost_majority =
            leadership_transfer::time_without_majority(&metrics, election_timeout).is_some();
        let local = node.context.peers.local();
        let (gate, health) = (&node.context.gate, node.context.gate.health());
        let is_member = |id: u64| membership.get_node(&id).is_some();
        let own_membership = match metrics.membership_config.log_id() {
            _ if local.barred().is_some() => "barred",
            None => "joining",
            Some(_) if !is_member(node.options.id) || local.is_removed() => "removed",
            Some(_) if voters.contains(&node.options.id) => "voter",
            Some(_) => "learner",
        };
        RaftStatus {
            node_id: node.options.id,
            cluster_id: local.agreed_cluster().unwrap_or_default(),
            feature_level: local.feature_level(),
            feature_level_waits_for: raise_feature_level::waits_for(local, membership),
            membership: own_membership,
            barred: local.barred(),
            role: match lost_majority {
                // openraft still calls this node the leader, but it has no majority.
                true => role(ServerState::Candidate),
                false => role(metrics.state),
            },
            term: metrics.current_term,
            leader: leadership_transfer::known_leader(&metrics, local, election_timeout),
            members: {
                let known = members::member_states(&metrics);
                let mut members = members::with_reachable(known, leads, election_timeout);
                for member in &mut members {
                    let link = node.context.peers.existing_link(member.id);
                    member.protocol = link.map(|link| link.protocol());
                }
                members
            },
            last_log_index: metrics.last_log_index,
            last_log_term_and_leader: {
                let last = node.context.gate.log.bounds().last;
                last.map(|last| (last.term, last.node_id))
            },
            committed: metrics.local_committed.as_ref().map(|id| id.index()),
            last_applied: self.last_applied(),
            last_purged: metrics.purged.as_ref().map(|id| id.index()),
            snapshot: metrics.snapshot.as_ref().map(|id| id.index()),
            quorum_age_ms: match metrics.last_quorum_acked {
                // The only voter is a majority by itself.
                _ if leads && voters == [node.options.id] => Some(0),
                Some(at) if leads => Some(milliseconds(at.elapsed())),
                _ => None,
            },
            backend: node.state_machine.backend(),
            sizes: disk_usage.state_machine,
            reclaimable_bytes: disk_usage.reclaimable,
            compaction_bytes: node
                .snapshot_files
                .is_compacting()
                .then_some(disk_usage.copy),
            log_bytes: disk_usage.log,
            disk: disk_usage.free,
            full: health.full().map(|why| gate.with_node_id(why)),
            locked: health.lock.as_ref().map(|lock| gate.with_node_id(lock)),
            stalled: health.unresponsive().map(|why| gate.with_node_id(why)),
            peer_errors: node.context.peers.failures(),
            difference: node.service.comparison.difference(is_member),
            behind: node.lag.behind(),
            recovery: node.recovery.clone(),
            failed: metrics.running_state.err().map(|fatal| fatal.to_string()),
        }
    }
}

fn role(state: ServerState) -> &'static str {
    match state {
        ServerState::Leader => "leader",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Learner => "learner",
        ServerState::Shutdown => "stopped",
    }
}
