//! Starts consensus on a log and a state machine, and forms or finds the cluster.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::{Config, SnapshotPolicy};

use super::checks;
use super::cluster_formation::{
    Formation, form, provisional_id, warn_of_missing_members, warn_of_other_cluster,
};
use super::index_jump::{Founding, replay_and_jump};
use super::only_voter::lead_if_only_voter;
use crate::raft::disk::write_gate::WriteGate;
use crate::raft::identity::cluster_id;
use crate::raft::identity::records::{self, NodeIdentity};
use crate::raft::identity::recovery_record::{self, RecoveryRecord};
use crate::raft::network::factory::Network;
use crate::raft::network::{self, LocalNode, Peers};
use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use crate::raft::storage::log_compaction;
use crate::raft::storage::log_storage::LogStore;
use crate::raft::storage::state_machine::{Raft, RaftAdapter};
use crate::raft::timing::{SHORTEST_HEARTBEAT, SHORTEST_WAIT, VOTERS_LEASE};
use crate::raft::types::to_membership;
use crate::store::{Applied, Range, StateMachine, StorageError};
use aspen_base::fs::durable;
use aspen_base::model::entry::{Entry, Payload};
use aspen_base::model::log_records::{ACCEPTED, stored_index};
use aspen_base::model::raft_metadata::{LogId, Membership};
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::advice::NEEDS_NEW_ID;
use aspen_base::telemetry::{events, milliseconds};
use aspen_migration::migration::detect::raft_log::last_writes;
use aspen_migration::migration::detect::raft_log::log_consistency::LogAndState;
use aspen_migration::raft_log::Log;

/// Bytes of entries that are read at once.
const READ_BYTES: u64 = 1 << 20;

/// The Raft log, checked to belong to the state machine and to this node, and what the checks found.
pub(crate) struct OpenedLog {
    pub(crate) log: Log,
    /// The identity that an earlier start recorded in the log.
    pub(crate) recorded: Option<NodeIdentity>,
    /// Whether the applied membership and all later ones name no other node, and the last vote is
    /// not for another node. Then this node sends its entries to no other node.
    pub(crate) alone: bool,
    /// Whether neither a key nor the cluster's ID was ever written.
    pub(super) is_unwritten: bool,
    /// Whether the state machine holds a key.
    pub(crate) has_keys: bool,
    /// The cluster's ID, if the state machine has one.
    pub(crate) cluster: Option<String>,
    /// Set if a recovery, such as `restore` or `new-cluster`, bootstrapped this cluster on the data of
    /// another cluster.
    pub(crate) recovery: Option<RecoveryRecord>,
    /// Set if a recovery on this node bootstrapped the cluster. `index_jump` needs it.
    pub(crate) founding: Option<Founding>,
    /// The cause, if the checks found the state machine corrupt.
    pub(crate) corruption: Option<String>,
}

/// Opens the log and checks it against configuration and state machine.
pub(crate) fn open_log(
    path: &Path,
    machine: &StateMachine,
    options: &Options,
) -> Result<OpenedLog, StartError> {
    let (id, applied) = (options.id, machine.applied());
    let files = checks::files(path, machine.backend());
    let mut orphan_reason = None;
    let log_exists = options.disk.is_some() || durable::exists(path);
    if let Some(position) = applied.last_applied.filter(|_| !log_exists) {
        orphan_reason = checks::orphan_reason(&applied.membership.membership, &files, options);
        // Refuse to start only if the data has a cluster ID. Legacy data has no ID, and may be the
        // operator's only copy. On such data the node starts, but is fenced.
        if let Some(reason) = orphan_reason.take_if(|_| applied.cluster.is_some()) {
            return Err(StartError::NoLog(reason));
        }
        warn_of_missing_log(path, position);
    }
    let log = match options.disk.clone() {
        Some(disk) => Log::open_on(disk, path, applied.last_applied)?,
        None => Log::open(path, applied.last_applied)?,
    };
    let recorded = records::recorded(&log, path)?;
    let is_unused = recorded.is_none() && log.vote().is_none() && log.committed().is_none();
    let ends_at_applied = log.bounds().last == applied.last_applied;
    if log_exists && is_unused && ends_at_applied && applied.last_applied.is_some() {
        // An earlier start found no log and created this one. That start may have been killed
        // before it recorded that the original log is missing, so repeat the check.
        orphan_reason = checks::orphan_reason(&applied.membership.membership, &files, options);
    }
    if let Some(reason) = orphan_reason {
        records::record_orphaned(&log, &reason)?;
    }
    checks::check_owner(
        recorded.as_ref(),
        &applied.membership.membership,
        options,
        path,
    )?;
    let has_keys = has_keys(machine);
    let corruption = OnceCell::new();
    let entry = |index| Ok::<_, StartError>(log.read(index..index + 1, u64::MAX)?.pop());
    let at_applied = applied.last_applied.map(|id| entry(id.index)).transpose()?;
    let mut compared = LogAndState {
        applied: applied.last_applied,
        is_state_empty: !has_keys && applied.last_applied.is_none(),
        cluster: applied.cluster.clone(),
        purged: log.bounds().last_purged,
        // Left out, because opening the log has already checked its first entry.
        first: None,
        last: log.bounds().last,
        at_applied: at_applied.flatten().map(|entry| entry.log_id),
        installing: records::installing(&log)?,
        identity: recorded.clone(),
        differing_entry: None,
    };
    let accepted = stored_index(log.meta(ACCEPTED)?.as_deref());
    let accepted = accepted.max(machine.accepted_at().ok().flatten());
    compared.differing_entry =
        last_writes::first_differing(&compared, accepted, &entry, &|key, value| {
            Ok(differs(machine, key, value, &corruption)?)
        })?;
    checks::check_together(&compared, &files, options)?;
    // A node that voted for another node is not alone, even if no entry names that node.
    let voted_for_other = log.vote().is_some_and(|vote| vote.node_id != id);
    let alone = !voted_for_other && is_alone(&log, &applied, id)?;
    let recovery = recovery_record::read(&log)?;
    Ok(OpenedLog {
        founding: Founding::read(
            &log,
            recorded.as_ref(),
            recovery.as_ref(),
            &options.predecessors,
        )?,
        recovery,
        is_unwritten: !has_keys && is_unwritten(&log, &applied)?,
        has_keys,
        log,
        recorded,
        alone,
        cluster: applied.cluster,
        corruption: corruption.get().cloned(),
    })
}

/// Whether `key` has another value than `expected` although the state machine is intact.
///
/// A different value may also be due to corruption, and a corrupt node must start so that it can be
/// repaired. So after a difference, all rows are read, except during a live migration. If a read finds
/// corruption, the first cause is stored in `corruption`, and the result is `false`.
fn differs(
    machine: &StateMachine,
    key: &str,
    expected: Option<&str>,
    corruption: &OnceCell<String>,
) -> Result<bool, StorageError> {
    if corruption.get().is_some() {
        return Ok(false);
    }
    let compared = machine.get(&[key.to_owned()]).and_then(|mut values| {
        let differs = values.pop().flatten().as_deref() != expected;
        if differs && !machine.is_migrating() {
            machine.digest(&AtomicBool::new(false), &mut || {})?;
        }
        Ok(differs)
    });
    compared.or_else(|error| {
        let cause = error.corruption().ok_or(error)?;
        corruption.get_or_init(|| cause);
        Ok(false)
    })
}

fn warn_of_missing_log(path: &Path, position: LogId) {
    tracing::warn!(
        target: "aspen::raft::start",
        MESSAGE_ID = events::RAFT_LOG_MISSING,
        ASPEN_PATH = %path.display(),
        ASPEN_LAST_APPLIED = position.index,
        "There is no Raft log {}: a new one begins after {position}. Votes that this node \
         gave before are forgotten, and unless it was stopped cleanly, its last writes may be missing",
        path.display()
    );
}

/// Whether neither the applied membership nor a later one in the log names another node.
fn is_alone(log: &Log, applied: &Applied, id: u64) -> Result<bool, StartError> {
    let has_others = |members: &Membership| network::has_others(members.nodes.keys(), id);
    if has_others(&applied.membership.membership) {
        return Ok(false);
    }
    let mut next = applied.last_applied.map_or(0, |last| last.index + 1);
    loop {
        let entries = log.read(next..u64::MAX, READ_BYTES)?;
        let Some(last) = entries.last() else {
            return Ok(true);
        };
        next = last.log_id.index + 1;
        let names_others = |entry: &Entry| match &entry.payload {
            Payload::Membership(members) => has_others(members),
            Payload::Blank | Payload::Normal(_) => false,
        };
        if entries.iter().any(names_others) {
            return Ok(false);
        }
    }
}

/// Whether the state machine holds a key. Also `true` if the state machine cannot be read.
fn has_keys(machine: &StateMachine) -> bool {
    let first_pair = Range {
        limit: 1,
        ..Range::default()
    };
    !machine
        .scan(&first_pair)
        .is_ok_and(|page| page.pairs.is_empty())
}

/// Whether the cluster has no ID, and the log shows no write.
fn is_unwritten(log: &Log, applied: &Applied) -> Result<bool, StartError> {
    let was_purged = log.bounds().last_purged.is_some();
    if applied.cluster.is_some() || was_purged {
        return Ok(false);
    }
    // A log without writes is short, so one read returns all of it. A longer log counts as written.
    let entries = log.read(0..u64::MAX, READ_BYTES)?;
    let is_complete = entries.last().map(|last| last.log_id) == log.bounds().last;
    let is_write = |entry: &Entry| matches!(entry.payload, Payload::Normal(_));
    Ok(is_complete && !entries.iter().any(is_write))
}

fn config(options: &Options) -> Result<Config, StartError> {
    let election_timeout = options.election_timeout;
    let shortest_heartbeat = SHORTEST_HEARTBEAT.of(election_timeout);
    Config {
        cluster_name: "aspen".into(),
        heartbeat_interval: milliseconds(options.heartbeat.max(shortest_heartbeat)),
        election_timeout_min: milliseconds(SHORTEST_WAIT.of(election_timeout)),
        election_timeout_max: milliseconds(VOTERS_LEASE.of(election_timeout)),
        // `log_compaction` triggers snapshots by the log's size in bytes. openraft can only count
        // entries.
        snapshot_policy: SnapshotPolicy::Never,
        // This channel queues openraft's commands for the state machine. A lock may block a
        // follower's state machine for minutes, so the channel is large. If it were full, openraft
        // would stop acknowledging entries.
        state_machine_channel_size: Some(1 << 17),
        // A slow peer gets few appends, because `network::append` paces them. So each append must be
        // able to carry many entries, or a backlog would never clear. `log_storage` limits an append's
        // bytes.
        max_payload_entries: 4096,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // The monitor in `liveness::disk_stall` enables elections later.
        enable_elect: false,
        // A former leader does not stand for election at its start, because no peer can reach it yet.
        // The only voter needs no peer, and `lead_if_only_voter` elects it.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
    .validate()
    .map_err(StartError::raft)
}

/// Sets up the connections to other nodes: TLS, and the identity of this node.
pub(crate) async fn peers(
    options: &Options,
    opened: &OpenedLog,
    path: PathBuf,
) -> Result<Peers, StartError> {
    let (options, log) = (options.clone(), opened.log.clone());
    let recorded = opened.recorded.clone();
    // This reads certificates from files.
    let peers = blocking(move || {
        let mut local = LocalNode::new(options.id);
        local.connector.set_transport(options.transport);
        if let Some(protection) = &options.protection {
            network::log_certificate_warnings(protection, &local.configure_tls(protection)?);
        }
        local.load_and_record_in(&log, path)?;
        if let Some(identity) = recorded {
            local
                .cluster
                .set_id(&identity.cluster_id, identity.provisional);
        }
        match (records::orphaned(&log)?, records::superseded(&log)?) {
            (Some(reason), Some(by)) => local.cluster.supersede(&reason, stored_index(Some(&by))),
            (Some(reason), None) => local.cluster.fence(&reason),
            (None, _) => {}
        }
        Ok::<_, StartError>(Peers::new(Arc::new(local), options.members))
    });
    peers.await.map_err(StartError::raft)?
}

/// The inputs for starting consensus.
pub(crate) struct Startup {
    pub(crate) network: Network,
    pub(crate) store: LogStore,
    pub(crate) adapter: RaftAdapter,
    pub(crate) opened: OpenedLog,
    pub(crate) path: PathBuf,
    pub(crate) options: Options,
}

impl Startup {
    /// Starts consensus, and forms or finds the cluster. Fails if the disk is full.
    pub(crate) async fn run_unless_disk_full(self, gate: &WriteGate) -> Result<Raft, StartError> {
        let (log, shared) = (self.opened.log.clone(), Arc::clone(&self.adapter.shared));
        // Start in a separate task: the replay of entries can block its task, and this task must
        // still notice a full disk.
        let mut starting = tokio::spawn(self.run());
        tokio::select! {
            started = &mut starting => {
                // openraft turns an error of the log into text, so ask the log whether it is corrupt.
                let or_corruption = |error| log.corruption().map_or(error, StartError::from);
                started.map_err(StartError::raft)?.map_err(or_corruption)
            }
            // No client is served yet, so the node has no reason to wait for space.
            reason = gate.until_exhausted() => {
                shared.stop();
                starting.abort();
                Err(StartError::Full(reason))
            }
        }
    }

    async fn run(self) -> Result<Raft, StartError> {
        let (opened, options) = (self.opened, self.options);
        let config = Arc::new(config(&options)?);
        let peers = self.network.peers.clone();
        let is_new = has_no_history(&opened.log) && opened.recorded.is_none();
        let formed = if is_new && !options.join && !options.waits_for_leader {
            Some(form(&self.store, &options).await?)
        } else {
            None
        };
        let mut adapter = self.adapter;
        let bootstrapped = opened.recorded.as_ref().and_then(|it| it.since);
        replay_and_jump(&mut adapter, opened.founding)
            .await
            .map_err(StartError::storage)?;
        let (floor, applied) = (adapter.floor.clone(), adapter.state_machine.applied());
        if applied.last_applied > opened.log.bounds().last {
            // The state machine is ahead of the log after an index jump, or if a crash came between the
            // installation of a snapshot and the purge. openraft then purges the log, so allow that.
            floor.raise(applied.last_applied);
        }
        let shared = Arc::clone(&adapter.shared);
        let is_durable = !adapter.state_machine.relies_on_log();
        let raft = Raft::new(options.id, config, self.network, self.store, adapter)
            .await
            .map_err(StartError::of_call)?;
        shared.run.started.store(true, Ordering::Relaxed);
        let forming = Formation {
            raft: raft.clone(),
            peers,
            shared,
        };
        let knows_members = establish_identity(&opened, &self.path, formed, &options, &forming);
        let alone_with = opened.alone.then_some(&opened.log);
        let is_only_voter = knows_members.await?
            && lead_if_only_voter(&raft, options.id, alone_with, &forming.shared).await?;
        // Every start checks this, not only the first one. The first start may have been killed, or
        // may have found the disk full, before it wrote the cluster's ID.
        if is_only_voter && opened.is_unwritten {
            cluster_id::write(&raft, forming.peers.local()).await?;
        }
        if let Some(bootstrapped) = bootstrapped.filter(|_| is_durable) {
            log_compaction::purge_old_cluster_entries(&raft, &opened.log, &floor, bootstrapped)
                .await?;
        }
        Ok(raft)
    }
}

/// Whether the log has no vote, no entry, and no purged entry.
fn has_no_history(log: &Log) -> bool {
    log.bounds().last.is_none() && log.vote().is_none()
}

/// Records the node and the cluster that own this data, and makes a new cluster elect its leader.
/// Returns `false` if the node does not know the members yet, and must get them from a leader.
///
/// No peer may reach this node before this function returns: the node does not know its cluster
/// yet. A node that is to join a cluster forms none: it gets the cluster's ID from the member that
/// adds it.
async fn establish_identity(
    opened: &OpenedLog,
    path: &Path,
    formed: Option<BTreeMap<u64, String>>,
    options: &Options,
    forming: &Formation,
) -> Result<bool, StartError> {
    let (raft, peers) = (&forming.raft, &forming.peers);
    let (log, local) = (&opened.log, peers.local());
    let calls_back = if options.join {
        // Do not call back once a cluster is recorded: this node's hello would then list the configured
        // nodes as members. They may not be members, and a single node that is listed by another
        // cluster fences itself.
        opened.recorded.is_none() && options.members.contains_key(&options.id)
    } else {
        options.names_peers()
    };
    if formed.is_none() && has_no_history(log) && calls_back {
        forming.spawn_call_back(options.members.clone());
    }
    if opened.recorded.is_some() {
        // After a power cut, the log may have a vote but no entry, and so no membership. The peers
        // send the entries only after a handshake. If the peers have agreed on the cluster's ID
        // meanwhile, that handshake compares the members' addresses. So this node takes the
        // addresses from its configuration.
        let has_entries = log.bounds().last.is_some();
        if !has_entries {
            local.cluster.set_members(Some(0), options.members.clone());
        } else if opened.alone {
            let own = options.id;
            let since = opened.recorded.as_ref().and_then(|it| it.since);
            match peers.member_of_other_cluster(&options.members).await {
                // An operator has bootstrapped a new cluster on this node, without the other nodes.
                Some(other) if since.is_some() => warn_of_other_cluster(own, other),
                Some(other) => return Err(StartError::TwoClusters { own, other }),
                None => warn_of_missing_members(&options.members, own, path),
            }
        } else if log.bounds().last.is_some_and(|last| last.index == 0) {
            // No leader has reached this node yet, even if a peer has told it the cluster's ID.
            forming.spawn_first_election(addresses(membership(raft).await?));
        }
        return Ok(has_entries);
    }
    let is_formed = formed.is_some();
    let members = match formed {
        Some(members) => members,
        None if has_no_history(log) => {
            tracing::info!(
                target: "aspen::raft::start",
                "Waiting to be added to a cluster: run `aspenctl members add {} HOST:PORT` on a \
                 member. HOST:PORT is this node's cluster.peer_listen, as the members reach it. \
                 {NEEDS_NEW_ID}",
                options.id
            );
            local.cluster.set_joining();
            return Ok(false);
        }
        None => {
            let membership = membership(raft).await?;
            checks::check_owner(None, &membership, options, path)?;
            addresses(membership)
        }
    };
    let identity = NodeIdentity {
        node_id: options.id,
        cluster_id: match &opened.cluster {
            Some(cluster) => cluster.clone(),
            None => provisional_id(&members),
        },
        // If there are several members, they agree on the final ID later (`cluster_id::agree`).
        provisional: opened.cluster.is_none() && members.len() > 1,
        since: None,
    };
    local
        .cluster
        .set_id(&identity.cluster_id, identity.provisional);
    let (log, path) = (log.clone(), path.to_owned());
    blocking(move || records::record(&log, &identity, &path))
        .await
        .map_err(StartError::raft)??;
    if is_formed && members.len() > 1 {
        forming.spawn_first_election(members);
    }
    Ok(true)
}

/// The last membership in the log. It is read from openraft's state, because the metrics lag
/// behind.
async fn membership(raft: &Raft) -> Result<Membership, StartError> {
    let stored = raft
        .with_raft_state(|state| to_membership(state.membership_state.effective().membership()));
    stored.await.map_err(StartError::fatal)
}

fn addresses(membership: Membership) -> BTreeMap<u64, String> {
    let nodes = membership.nodes.into_iter();
    nodes.map(|(id, node)| (id, node.addr)).collect()
}
