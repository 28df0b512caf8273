//! What a node reports about itself.

use std::collections::BTreeMap;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics, ServerState};

use super::Node;
use crate::raft::Member;
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::liveness::{leadership_transfer, observe};
use crate::raft::membership::change;
use crate::raft::router::feature_level;
use crate::raft::types::{Types, addresses, to_log_id};
use crate::store::Sizes;
use crate::store::disk_reserve::Free;
use aspen_base::fs::names::DataDir;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::api::corruption::Integrity;
use aspen_base::telemetry::milliseconds;

/// The state of consensus and storage, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's id.
    pub node_id: u64,
    /// The cluster's id; empty until this node knows the id on which the cluster has agreed.
    pub cluster_id: String,
    /// The cluster's feature level, as far as this node has applied its log.
    pub feature_level: u32,
    /// The members that are not known to support the next feature level, and so prevent its use.
    /// Empty if this release supports no higher level.
    pub(crate) feature_level_waits_for: Vec<u64>,
    /// This node's membership: `voter`, `learner`, `joining` (not yet a member), `removed`, or `barred`
    /// (the API's word for fenced).
    pub membership: &'static str,
    /// Why this node takes no part, if it is fenced.
    pub(crate) barred: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`. A leader that has lost its
    /// majority is a candidate.
    pub(crate) role: &'static str,
    /// The current term.
    pub term: u64,
    /// The leader's id. `None` if none is known, if the leader has been silent for two election
    /// timeouts, or if this node leads and has not heard from a majority for as long.
    pub leader: Option<u64>,
    /// The members, ordered by id.
    pub members: Vec<Member>,
    /// The last entry in the log.
    pub last_log_index: Option<u64>,
    /// The term of the last entry, and the id of the leader that wrote it. Both are needed, because
    /// openraft allows two successive leaders in one term. Of two logs, the one with the greater
    /// pair is more up-to-date. If the pairs are equal, the longer log is more up-to-date.
    pub(crate) last_log_term_and_leader: Option<(u64, u64)>,
    /// The last entry that this node knows to be committed.
    pub(crate) committed: Option<u64>,
    /// The last applied entry.
    pub last_applied: Option<LogId>,
    /// The last purged entry.
    pub(crate) last_purged: Option<u64>,
    /// The last entry in a snapshot.
    pub snapshot: Option<u64>,
    /// Milliseconds since a majority last answered this leader. `None` if this node does not lead,
    /// or if no majority has answered yet.
    pub quorum_age_ms: Option<u64>,
    /// The backend.
    pub backend: &'static str,
    /// The sizes of the state machine.
    pub(crate) sizes: Sizes,
    /// The bytes that a compaction gives back; `None` if that is not known.
    pub(crate) reclaimable_bytes: Option<u64>,
    /// The bytes that a running compaction has copied.
    pub(crate) compaction_bytes: Option<u64>,
    /// The size of the Raft log, in bytes.
    pub(crate) log_bytes: u64,
    /// Free space in the data directory; `None` if it cannot be determined.
    pub disk: Option<Free>,
    /// Why writes are refused for lack of disk space, if they are.
    pub full: Option<String>,
    /// Which lock of another process keeps entries from being applied, if so, and for how long.
    pub locked: Option<String>,
    /// Describes a current or recent disk stall, or else a disk that is too slow for reads.
    pub stalled: Option<String>,
    /// Which members hold different data, as far as they have been compared.
    pub difference: Option<String>,
    /// How far this node is behind its cluster, if entries wait for seconds to be applied.
    pub(crate) behind: Option<String>,
    pub(crate) integrity: Integrity,
    /// Which initial members a new cluster still waits for, and one error for each member to which the last
    /// connection attempt failed.
    pub(crate) peer_errors: Vec<String>,
    /// How this node's cluster was bootstrapped, if it began with the data of another cluster.
    pub(crate) recovery: Option<RecoveryRecord>,
    /// The fatal error that has stopped consensus, if there is one. The node then exits soon.
    pub failed: Option<String>,
}

impl Node {
    /// Where clients reach `member`, as that member has told this node.
    pub(crate) fn http_address(&self, member: &Member) -> Option<String> {
        let peer = self.peer_address(member);
        self.0.context.peers.local().http.of(member.id, &peer)
    }

    /// Where this node reaches `member`. A configured address overrides the stored one.
    pub(crate) fn peer_address(&self, member: &Member) -> String {
        self.0.context.peers.address(member.id, &member.address)
    }

    /// The data directory, with an absolute path.
    pub(crate) fn data_dir(&self) -> DataDir {
        DataDir::new(self.0.context.space.dir()).absolute()
    }

    /// The peer addresses in `cluster.initial_members`.
    pub(crate) fn configured_peers(&self) -> BTreeMap<u64, String> {
        self.0.context.peers.configured_addresses().clone()
    }

    /// Resolves once the cluster has other members than these, or other addresses for them.
    pub(crate) async fn until_members_differ_from(&self, members: &[Member]) {
        let known = BTreeMap::from_iter(
            members
                .iter()
                .map(|member| (member.id, member.address.clone())),
        );
        let mut changes = self.0.context.raft.server_metrics();
        while addresses(&changes.borrow_watched().membership_config) == known {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The other nodes that this one has met while they were members.
    pub(crate) fn known_members(&self) -> Vec<u64> {
        let known = &self.0.context.peers.local().known;
        known.identities.read().to_record().into_keys().collect()
    }

    /// The configuration keys of the API tokens that are set, such as `http.admin_token`. The tokens of
    /// individual clients are left out.
    pub(crate) fn token_settings(&self) -> Option<Vec<String>> {
        let roles = self.0.service.settings.own_settings()?.api.roles;
        let mut keys = Vec::new();
        for name in ["token", "admin_token"] {
            if let Some(role) = roles.get(&format!("http.{name}")) {
                keys.push(format!("http.{name}"));
                if role.has_second_token {
                    keys.push(format!("http.second_{name}"));
                }
            }
        }
        Some(keys)
    }

    /// The ID of the cluster for which this node answers: none while it is fenced.
    pub(crate) fn served_cluster(&self) -> Option<String> {
        let cluster = &self.0.context.peers.local().cluster;
        cluster.agreed_id().filter(|_| cluster.fenced().is_none())
    }

    /// Whether the cluster may have come much further than this node.
    pub(crate) fn may_be_behind(&self) -> bool {
        let node = &self.0;
        let metrics = node.context.raft.metrics();
        let metrics = metrics.borrow_watched();
        let local = node.context.peers.local();
        let timeout = node.options.election_timeout;
        leadership_transfer::known_leader(&metrics, local, timeout).is_none()
            || node.lag.behind().is_some()
    }

    /// The last entry that member `id` is known to have. Only the leader knows it.
    pub(crate) fn last_replicated(&self, id: u64) -> Option<LogId> {
        let metrics = self.0.context.raft.metrics();
        let matched = observe::matched(&metrics.borrow_watched(), id);
        matched.as_ref().map(to_log_id)
    }

    /// The index to report for `index` where an operator compares it with the index before a restart. It
    /// leaves out the empty entries that the starts of an only voter append: see `start::only_voter`.
    pub(crate) fn without_resume_entries(&self, index: u64) -> u64 {
        self.0.context.shared.run.without_resume_entries(index)
    }

    /// The last entry in the latest snapshot.
    pub(crate) fn last_in_snapshot(&self) -> Option<LogId> {
        let metrics = self.0.context.raft.metrics();
        metrics.borrow_watched().snapshot.as_ref().map(to_log_id)
    }

    /// The members, as this node knows them.
    fn own_members(&self, metrics: &RaftMetrics<Types>) -> Vec<Member> {
        let node = &self.0;
        let leads = metrics.state == ServerState::Leader;
        let known = change::member_states(metrics);
        let mut members = change::with_reachable(known, leads, node.options.election_timeout);
        for member in &mut members {
            let link = node.context.peers.existing_link(member.id);
            member.protocol = link.map(|link| link.protocol());
            member.differences = node.service.settings.differences_of(member.id);
        }
        members
    }

    /// Why this node's entries cannot reach a quorum, if it detected a replication stall while it led.
    pub(crate) fn replication_stall(&self) -> Option<String> {
        self.0.context.peers.replication_stall()
    }

    /// For which initial members this node waits before it forms a cluster, if it does.
    pub(crate) fn formation_wait(&self) -> Option<String> {
        self.0.context.shared.run.formation_wait.lock().clone()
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
        let local = node.context.peers.local();
        let lost_majority =
            leadership_transfer::time_without_majority(&metrics, local, election_timeout).is_some();
        let (gate, health) = (&node.context.gate, node.context.gate.refresh_health());
        let is_member = |id: u64| membership.get_node(&id).is_some();
        let own_membership = match metrics.membership_config.log_id() {
            _ if local.cluster.fenced().is_some() => "barred",
            None => "joining",
            Some(_) if !is_member(node.options.id) || local.cluster.is_removed() => "removed",
            Some(_) if voters.contains(&node.options.id) => "voter",
            Some(_) => "learner",
        };
        // A node with `cluster.join` dials nobody, so no member fences it. Its cluster record tells.
        let was_member =
            own_membership == "barred" || !node.options.predecessors.clusters.is_empty();
        let level = self.0.context.state_machine.applied().feature_level;
        let failures = node.context.peers.failures();
        RaftStatus {
            node_id: node.options.id,
            cluster_id: local.cluster.agreed_id().unwrap_or_default(),
            feature_level: level,
            feature_level_waits_for: feature_level::waits_for(local, membership, level + 1),
            membership: own_membership,
            barred: local.cluster.fenced(),
            role: if lost_majority {
                // openraft still calls this node the leader, but it has no majority.
                role(ServerState::Candidate)
            } else if was_member && metrics.membership_config.log_id().is_none() {
                // openraft calls every node without data a learner, also a voter that has lost its disk.
                role(ServerState::Follower)
            } else {
                role(metrics.state)
            },
            term: metrics.current_term,
            leader: leadership_transfer::known_leader(&metrics, local, election_timeout),
            members: self.own_members(&metrics),
            last_log_index: metrics.last_log_index,
            last_log_term_and_leader: {
                let last = node.context.log.bounds().last;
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
            backend: node.context.state_machine.backend().name(),
            sizes: disk_usage.state_machine,
            reclaimable_bytes: disk_usage.reclaimable,
            compaction_bytes: node
                .snapshot_files
                .is_compacting()
                .then_some(disk_usage.copy),
            log_bytes: disk_usage.log,
            disk: disk_usage.free,
            full: health.full().map(|reason| gate.with_node_id(reason)),
            locked: health.lock.as_ref().map(|lock| gate.with_node_id(lock)),
            stalled: health
                .unresponsive()
                .map(|reason| gate.with_node_id(reason)),
            peer_errors: Vec::from_iter(self.formation_wait().into_iter().chain(failures)),
            difference: node.service.comparison.difference(is_member),
            integrity: self.integrity(),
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
