//! The Raft node: it replicates the log and applies its entries. Only this module names openraft.
//!
//! - `types`: openraft's types, and their conversion to and from those of `format`.
//! - `log_storage`, `state_machine`, `network_factory`: openraft's views of the log, the state
//!   machine and the peers.
//! - `client`: sends requests to the leader, which may be this node. `reads`: groups reads.
//! - `network`: requests to peers, over a `tcp_transport`. `server`: requests from peers.
//!   `outgoing_snapshots`: copies of the state machine, for peers and for backups.
//! - `disk_health`: what is wrong with the disk. `write_gate`: which writes may enter the log.
//!   `apply_blocked`: conditions that block applying. `disk_stall`: detects a hung disk and
//!   gives up leadership. `disk_usage`: sizes and free space.
//! - `digest_at_index`: computes digests of all data at a given log entry. `periodic_comparison`:
//!   checks whether all members hold the same data. `own_lag`: whether this node is behind.
//! - `start_checks`: the checks before consensus starts. `start_consensus`: starts consensus, and
//!   forms (`cluster_formation`) or finds the cluster. `force_new_cluster`: founds a cluster on the
//!   data of another one. `cluster_id`, `raise_feature_level`: the members agree on these two
//!   values without an operator. `accidental_cluster`: bars a member that has lost its data and
//!   founded a cluster of its own.
//! - `election_timing`: how long nodes wait before they elect another leader. `vote_lease`: keeps a
//!   leader's lease valid while a voter restarts. `vote_durability`: votes that are being saved.
//!   `leadership_transfer`: how leadership is handed over.
//! - `members`: membership changes. `member_count_limits`: how many members there may be.
//!   `membership_watcher`: what each node does after a change. `report_cluster_changes`: logs
//!   changes of members and leader.
//! - `node`: the node's handle, with `options` and `error`. `shared_handles`: the handles that its
//!   tasks share. `log_compaction`: when the log is shortened.
//!
//! Invariants:
//!
//! - A write is answered when it is durable on a majority and applied on the leader. One that is
//!   refused ([`RequestError::NoLeader`], [`RequestError::DiskFull`], [`RequestError::Locked`],
//!   [`RequestError::Stalled`]) never entered the log; [`RequestError::Unconfirmed`] may have.
//! - A node applies an entry only when the entry is durable in its own log, even if a majority of
//!   other nodes has it.
//! - After a restart, a former leader needs a new election, in a new term. Only a node that is
//!   alone in its cluster continues to lead in its old term.
//! - The log is purged only up to what the state machine has made durable.
//! - A disk error stops the node, because the node's answers could not be trusted afterwards. A
//!   full disk is the exception: the node waits for space.

mod accidental_cluster;
mod apply_blocked;
mod client;
mod cluster_formation;
mod cluster_id;
mod digest_at_index;
mod disk_health;
mod disk_stall;
mod disk_usage;
mod election_timing;
mod error;
mod force_new_cluster;
mod http_addresses;
mod leadership_transfer;
mod log_compaction;
mod log_storage;
mod member_count_limits;
mod members;
mod membership_watcher;
mod network;
mod network_factory;
mod node;
mod options;
mod outgoing_snapshots;
mod own_lag;
mod periodic_comparison;
mod raise_feature_level;
mod reads;
mod report_cluster_changes;
mod server;
mod shared_handles;
mod start_checks;
mod start_consensus;
mod state_machine;
mod tcp_transport;
#[cfg(test)]
mod tests;
mod types;
mod vote_durability;
mod vote_lease;
mod write_gate;

use std::fs::File;
use std::time::Duration;

use self::write_gate::WriteGate;
use crate::blocking_pool::DropInBackground;
use crate::format::entry::Outcome;
use crate::format::raft_metadata::LogId;
use crate::storage::Sizes;
use crate::storage::disk_reserve::Free;

pub use self::disk_health::LockReport;
pub use self::error::{CommandError, RequestError};
pub use self::force_new_cluster::{
    NewCluster, NewClusterError, Owner, RecoveryRecord, found_cluster, owner,
};
pub use self::member_count_limits::MAX_VOTERS;
pub use self::network::tls::check_protection;
pub use self::node::Node;
pub use self::options::NodeOptions;
pub(crate) use self::options::Presence;
pub use self::server::announce_migration;
pub(crate) use self::start_checks::missing_state;
pub use self::start_checks::{StartError, new_cluster_id};
pub use self::tcp_transport::{Connection, Listener, Tcp, Transport};
pub use crate::format::api::answers::{Member, Members};
pub use crate::format::peer::{MemberCondition, MigrationProgress};

/// openraft's handle, with this node's types.
type Raft = openraft::Raft<types::Types, state_machine::RaftAdapter>;

/// How long a request may wait for its result. This is enough for several elections at the default
/// timeouts, and it ends before a typical client gives up.
const REQUEST_TIME: Duration = Duration::from_secs(10);

/// How long a request waits for a leader: two elections at the default timeouts.
const LEADER_WAIT_LIMIT: Duration = Duration::from_secs(5);

/// How fresh a read is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that any node answered before the read began. To ensure this, a
    /// majority confirms that the leader still leads.
    Linearizable,
    /// Like `Linearizable`, but confirmed by answers that a majority has sent the leader in the
    /// last third of an election timeout. The module comment of `client` says how far this relies
    /// on clocks.
    Lease,
    /// The read sees every write that was committed at least this long before the read began.
    Bounded(Duration),
    /// The read sees what this node has applied.
    Stale,
}

/// A write that is durable on a majority and applied on the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// Its index in the log.
    pub index: u64,
    /// What it did: [`Outcome::Done`], [`Outcome::Conflict`] or [`Outcome::LargeConflict`].
    pub outcome: Outcome,
    /// Whether this repeats an idempotent write: index and outcome are those of the first
    /// execution.
    pub replayed: bool,
}

impl AppliedWrite {
    /// The result of the entry at `index`, from its outcome. Fails if the write reused the
    /// idempotency key of a different request.
    fn of(index: u64, outcome: Outcome) -> Result<Self, RequestError> {
        let (index, outcome, replayed) = match outcome {
            Outcome::ReplayedDone { index, deleted } => (index, Outcome::Done { deleted }, true),
            Outcome::ReplayedConflict { index, current } => {
                (index, Outcome::Conflict { current }, true)
            }
            Outcome::ReplayedLargeConflict { index } => (index, Outcome::LargeConflict, true),
            Outcome::KeyReused => return Err(RequestError::KeyReused),
            outcome => (index, outcome, false),
        };
        Ok(Self {
            index,
            outcome,
            replayed,
        })
    }
}

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's node id.
    pub leader: u64,
    /// The term in which it leads.
    pub term: u64,
}

/// What a Raft snapshot covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDone {
    /// The last entry that the snapshot covers. The log may be purged up to this entry.
    pub last_log_id: Option<LogId>,
    /// The last entry that was purged.
    pub last_purged: Option<LogId>,
}

/// A consistent copy of the state machine, as a file without a name.
#[derive(Debug)]
pub struct BackupFile {
    /// The SQLite database, positioned at its first byte.
    pub file: DropInBackground<File>,
    /// The length of the file in bytes.
    pub length: u64,
    /// The last entry that was applied to the copy.
    pub last_applied: Option<LogId>,
}

/// The state that a member reports on request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberReport {
    /// The member runs, in this condition.
    Runs(MemberCondition),
    /// The member migrates its data, and takes no part in consensus until that is done.
    Migrates(MigrationProgress),
}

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
    pub feature_level_waits_for: Vec<u64>,
    /// This node's membership: `voter`, `learner`, `joining` (not yet a
    /// member), `removed`, or `barred`.
    pub membership: &'static str,
    /// Why this node takes no part, if it is barred.
    pub barred: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`. A leader that has lost its
    /// majority is a candidate.
    pub role: &'static str,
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
    pub last_log_term_and_leader: Option<(u64, u64)>,
    /// The last entry that this node knows to be committed.
    pub committed: Option<u64>,
    /// The last applied entry.
    pub last_applied: Option<LogId>,
    /// The last purged entry.
    pub last_purged: Option<u64>,
    /// The last entry in a snapshot.
    pub snapshot: Option<u64>,
    /// Milliseconds since a majority last answered this leader. `None` if this node does not lead,
    /// or if no majority has answered yet.
    pub quorum_age_ms: Option<u64>,
    /// The engine.
    pub backend: &'static str,
    /// The sizes of the state machine.
    pub sizes: Sizes,
    /// The bytes that a compaction gives back; `None` if that is not known.
    pub reclaimable_bytes: Option<u64>,
    /// The bytes that a running compaction has copied.
    pub compaction_bytes: Option<u64>,
    /// The size of the Raft log, in bytes.
    pub log_bytes: u64,
    /// Free space in the data directory; `None` if it cannot be determined.
    pub disk: Option<Free>,
    /// Why writes are refused for lack of disk space, if they are.
    pub full: Option<String>,
    /// Which lock of another process keeps entries from being applied, if so, and for how long.
    pub locked: Option<String>,
    /// Describes a current or recent disk stall, or else a disk that is too slow for votes or
    /// reads.
    pub stalled: Option<String>,
    /// Which members hold different data, as far as they have been compared.
    pub difference: Option<String>,
    /// How far this node is behind its cluster, if entries wait for seconds to be applied.
    pub(crate) behind: Option<String>,
    /// One error for each member to which the last connection attempt failed.
    pub peer_errors: Vec<String>,
    /// How this node's cluster was founded, if it was founded on the data of another cluster.
    pub recovery: Option<RecoveryRecord>,
    /// The fatal error that has stopped consensus, if there is one. The node then exits soon.
    pub failed: Option<String>,
}
