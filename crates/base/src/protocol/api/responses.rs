//! The response bodies of nodes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::raft_metadata::LogId;

pub use super::live_migration::LiveMigration;
pub use super::members::{Condition, Migrating};
pub use super::members::{Member, Members};

/// The [`Reason::detail`] of `not_yet` if the node that is to be added does not answer.
pub const NEWCOMER_DETAIL: &str = "newcomer_unreachable";

/// Part of the message in that case. The previous release sends no detail, and looks for these words.
pub const NEWCOMER_UNREACHABLE: &str = "must run and wait to be added";

/// A `problem` of node `id` without its "on node ID, ", for a place that names the node already.
pub fn without_node_id(problem: &str, id: u64) -> &str {
    problem
        .strip_prefix(&format!("on node {id}, "))
        .unwrap_or(problem)
}

/// An answer that is an error.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct Failure {
    pub error: Reason,
}

/// Code and message of an error.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct Reason {
    /// For programs; it never changes its meaning.
    #[schema(example = "key_not_found")]
    pub code: Cow<'static, str>,
    /// For people; its wording may change.
    #[schema(example = "there is no such key")]
    pub message: Cow<'static, str>,
    /// Tells cases of one code apart. `not_yet` has `newcomer_unreachable` if the node that is to be
    /// added does not answer: waiting seldom helps then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<Cow<'static, str>>,
}

/// A key and its value.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct KeyValue<'a> {
    #[schema(example = "greeting")]
    pub key: Cow<'a, str>,
    #[schema(example = "hello")]
    pub value: Cow<'a, str>,
    /// The ttl in seconds with which the key was written; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u32>,
}

/// Pairs in the byte order of their keys.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Page<'a> {
    pub pairs: Vec<KeyValue<'a>>,
    /// The `after` parameter for the next page; null on the last page.
    #[schema(required)]
    pub next: Option<Cow<'a, str>>,
    /// The last entry of the Raft log that the read saw: the `after` of a watch.
    #[serde(default)]
    #[schema(required)]
    pub index: u64,
}

/// Keys in their byte order.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct KeyPage {
    pub keys: Vec<String>,
    /// The `after` parameter for the next page; null on the last page.
    #[schema(required)]
    pub next: Option<String>,
    /// The last entry of the Raft log that the read saw: the `after` of a watch.
    #[serde(default)]
    #[schema(required)]
    pub index: u64,
}

/// The number of keys with a prefix.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct KeyCount {
    pub count: u64,
}

/// A key that was written.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Written {
    #[schema(example = "greeting")]
    pub(crate) key: String,
    #[schema(example = "hello")]
    pub(crate) value: String,
    /// Index of the entry in the Raft log that made this change.
    pub index: u64,
}

/// A key that was deleted.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Removed {
    pub key: String,
    /// Always true: a key that does not exist is answered with 404.
    pub deleted: bool,
    /// Index of the entry in the Raft log that made this change.
    pub index: u64,
}

/// The result of a batch.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct BatchDone {
    /// Index of the entry in the Raft log that made this change.
    pub index: u64,
    /// Number of keys that were set.
    pub set: usize,
    /// Number of keys that were deleted; those that did not exist are not counted.
    pub deleted: u64,
}

/// A message of the text log or the journal that has a `MESSAGE_ID`.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// RFC 3339, UTC.
    pub at: String,
    /// `error`, `warn` or `info`
    pub level: String,
    pub message: String,
}

/// The state of a node, and what it knows of its cluster.
#[derive(Serialize, Deserialize, ToSchema)]
#[cfg_attr(any(test, feature = "testing"), derive(Default))]
pub struct Status {
    pub version: String,
    pub uptime_seconds: f64,
    pub node_id: u64,
    /// Null until this node knows the id on which its cluster has agreed.
    #[schema(required)]
    pub cluster_id: Option<String>,
    /// Which formats the cluster may write: see docs/reference/compatibility.md.
    #[serde(default)]
    #[schema(required)]
    pub feature_level: u32,
    /// Members that keep the cluster from rising to the next feature level. Each runs an older
    /// release, or has not answered since this node started. Empty if this node supports no higher
    /// level.
    #[serde(default)]
    #[schema(required)]
    pub feature_level_waits_for: Vec<u64>,
    /// `voter`, `learner`, `joining` (not added to a cluster yet), `removed`, or `barred` (the
    /// cluster refuses the node: its data is lost or is an older copy, or the node runs twice).
    pub membership: String,
    /// Null if this node is not barred; else a message with the reason.
    #[schema(required)]
    pub barred: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`. A leader that has lost its
    /// majority is reported as a candidate.
    pub role: String,
    pub term: u64,
    /// Id of the leader; null if none is known.
    #[schema(required)]
    pub leader: Option<u64>,
    pub members: Vec<Member>,
    /// Index of the last entry in the Raft log.
    #[schema(required)]
    pub last_log_index: Option<u64>,
    /// Term of the last entry in the Raft log.
    #[serde(default)]
    #[schema(required)]
    pub last_log_term: Option<u64>,
    /// Id of the leader that wrote the last entry in the Raft log.
    #[serde(default)]
    #[schema(required)]
    pub last_log_leader: Option<u64>,
    /// Index of the last entry known to be on a majority.
    #[schema(required)]
    pub committed: Option<u64>,
    /// Index of the last applied entry.
    #[schema(required)]
    pub last_applied: Option<u64>,
    /// Number of entries that are committed and not yet applied on this node. This is not the
    /// replication lag; for that, see `members[].lag`.
    pub lag: u64,
    /// Index of the last entry that was purged from the Raft log.
    #[schema(required)]
    pub last_purged: Option<u64>,
    /// Index of the last entry in the latest snapshot.
    #[schema(required)]
    pub snapshot: Option<u64>,
    /// On the leader: milliseconds since a majority last acknowledged this node as the leader.
    #[schema(required)]
    pub quorum_age_ms: Option<u64>,
    pub storage: Storage,
    /// Null if the disk has space for writes, and for a snapshot that the node needs; else a message with the reason.
    #[schema(required)]
    pub disk_full: Option<String>,
    /// Null if no other process has locked the database; else a message that names the process
    /// and the duration.
    #[schema(required)]
    pub storage_locked: Option<String>,
    /// Null if the disk answers in time; else a message that says which operation is waiting, and
    /// for how long.
    #[schema(required)]
    pub disk_stalled: Option<String>,
    /// Null if this node keeps up with its cluster; else a message that says how far it is behind.
    #[serde(default)]
    #[schema(required)]
    pub behind: Option<String>,
    /// Null if no difference between members was found; else a message that names the members.
    #[schema(required)]
    pub members_differ: Option<String>,
    #[serde(default)]
    #[schema(required)]
    pub integrity: super::corruption::Integrity,
    /// Null if this node takes another watcher; else a message that says what to do.
    #[schema(required)]
    pub watchers_exhausted: Option<String>,
    /// The ids of the removed members that this node has known. A new member needs another id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_members: Vec<u64>,
    /// The peer addresses in `cluster.initial_members` of nodes that are no members, by id. This node
    /// would look for a new member with such an id only there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configured_peers: BTreeMap<u64, String>,
    /// Which of `http.token`, `http.admin_token` and their `second_` variants are set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_settings: Option<Vec<String>>,
    /// The systemd service that has started this node, without `.service`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// Only while this node has no data, if it has started empty beside signs of some: their paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signs_of_data: Option<String>,
    /// Only if the last reload was refused, wholly or in part: a message with the reason. The next start
    /// would probably fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload_refused: Option<String>,
    /// The settings or sections that a reload has found changed, and that only a restart applies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restart_needed: Vec<String>,
    /// Only if other machines can use the keys without a token: a message that says how to change that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_api: Option<String>,
    /// Null if this node works; else a message that says why it is about to exit.
    #[schema(required)]
    pub failed: Option<String>,
    /// The migration that made the state machine; null if none did.
    #[schema(required)]
    pub migration: Option<Migration>,
    /// Only until a live migration has switched to SQLite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live_migration: Option<LiveMigration>,
    /// Set on the node on which `aspenctl restore` or `aspenctl new-cluster` created this cluster;
    /// else null.
    #[schema(required)]
    pub recovery: Option<Recovery>,
    /// The latest messages with a `MESSAGE_ID` in the text log or the journal, the newest first.
    #[serde(default)]
    #[schema(required)]
    pub events: Vec<Event>,
    #[serde(default)]
    #[schema(required)]
    pub requests: RecentRequests,
}

/// Reads and writes of keys that this node has answered recently.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct RecentRequests {
    /// Length of the period in which the requests are counted.
    pub seconds: u64,
    pub total: u64,
    /// Number of requests that got a status of 500 or higher.
    pub failed: u64,
}

/// How a cluster was created from a backup, or from a surviving node of a lost cluster.
#[derive(Serialize, Deserialize, ToSchema)]
#[cfg_attr(any(test, feature = "testing"), derive(Default))]
pub struct Recovery {
    /// `restore` or `new-cluster`.
    pub command: String,
    /// Program and version that did it.
    pub program: String,
    /// Id of the user who ran the program.
    pub uid: u32,
    /// The host on which the program ran.
    pub host: String,
    /// RFC 3339, UTC.
    pub at: String,
    /// The backup, or the cluster that was lost.
    pub from: String,
    /// A message that says which data may be missing.
    pub missing: String,
}

impl Status {
    pub fn is_member(&self) -> bool {
        matches!(self.membership.as_str(), "voter" | "learner")
    }

    /// The cluster that this node serves. A fenced node serves none, whatever id its data has.
    pub fn serving_cluster(&self) -> Option<&String> {
        self.cluster_id.as_ref().filter(|_| self.barred.is_none())
    }

    /// A sort key for Raft logs: a more up-to-date log has a greater key. openraft allows several
    /// leaders in one term and orders them by node id, so that id comes before the index.
    pub fn last_log(&self) -> impl Ord + use<> {
        (
            self.last_log_term,
            self.last_log_leader,
            self.last_log_index,
        )
    }
}

/// Sizes of the files of a node.
#[derive(Serialize, Deserialize, ToSchema)]
#[cfg_attr(any(test, feature = "testing"), derive(Default))]
pub struct Storage {
    /// The backend: `sqlite`, `redb` or `memory`.
    pub backend: String,
    /// The data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<String>,
    /// The number of keys on this node. Only with the parameter `keys`, and if they can be counted within
    /// a few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// Size of the state machine; 0 with the `memory` backend.
    pub database_bytes: u64,
    /// Size of the state machine's write-ahead log; null on a backend without one.
    #[schema(required)]
    pub wal_bytes: Option<u64>,
    /// Size of the Raft log.
    pub log_bytes: u64,
    /// Space in the state machine that holds nothing, and that a compaction gives back; null if it
    /// is not known.
    #[serde(default)]
    pub reclaimable_bytes: Option<u64>,
    /// How much of the live data a running compaction has copied; null if none runs.
    #[serde(default)]
    pub compaction_bytes: Option<u64>,
}

/// The result of a compaction.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Compacted {
    /// False with the `memory` backend, which has no file.
    pub compacted: bool,
    pub database_bytes_before: u64,
    pub database_bytes_after: u64,
}

/// A migration that was done.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Migration {
    pub id: String,
    /// Program and version that did it.
    pub program: String,
    /// RFC 3339, UTC.
    pub started_at: String,
    /// RFC 3339, UTC.
    pub completed_at: String,
    /// The backend before the migration.
    pub from: String,
    /// The backend after the migration.
    pub to: String,
    /// Path of the file that was read.
    pub source: String,
    /// Path of the file that was written.
    pub target: String,
    /// Path of the backup of the source; null if there is none.
    #[schema(required)]
    pub backup: Option<String>,
    /// Number of keys that were copied.
    pub keys: u64,
    /// The digest (xxh3-128) of all keys and values.
    pub checksum: String,
    /// Index of the last entry that the copy holds; null if nothing was ever applied.
    #[schema(required)]
    pub last_applied: Option<u64>,
    /// How long it took.
    pub seconds: f64,
}

/// The leader and its term.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Leader {
    pub leader: u64,
    pub term: u64,
}

/// Whether to send requests here.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Ready {
    /// `ready` or `not_ready`
    pub status: Cow<'static, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checks: Option<Checks>,
}

/// Results of the checks.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct Checks {
    pub storage: Check,
    /// Whether linearizable requests are served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raft: Option<Check>,
    /// Only if the node is barred or was removed from its cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub membership: Option<Check>,
    /// Whether the cluster stays available while this node restarts, and its last reload has succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<Check>,
    /// The size of SQLite's write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal: Option<Check>,
    /// Whether entries can be applied. They cannot while another process locks the database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock: Option<Check>,
    /// Whether the disk has space for writes, and answers in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<Check>,
    /// Whether all members hold the same data, as far as they were compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Check>,
    /// Whether this node applies committed entries within seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Check>,
}

/// Result of one check.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub struct Check {
    /// `healthy`, `degraded` or `unhealthy`. While the storage is not open, the `storage` check
    /// says instead what the node is doing: `starting`, `migrating` or `stopping`.
    pub status: Cow<'static, str>,
    /// A message that says what is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Only in the `data` check: true if this node's data is corrupt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corrupt: Option<bool>,
    /// Size of SQLite's write-ahead log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The current step of a migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<Cow<'static, str>>,
    /// Work done in this step: bytes, keys or entries, as the step counts them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub done: Option<u64>,
    /// All work of this step, in the same unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
}

/// Whether this node's data can be migrated to SQLite.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct MigrationCheck {
    /// The backend: `sqlite`, `redb` or `memory`. Only `redb` is migrated.
    pub backend: String,
    /// Number of keys that were read.
    pub keys: u64,
    /// Messages that say why a migration would fail; empty if it would succeed.
    pub problems: Vec<String>,
    /// What would go wrong after a successful migration.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The header in which a node that answers with a [`Digest`] gives its id.
pub const NODE_ID_HEADER: &str = "aspen-node-id";

/// Digests of all data of this node; the fields call them `checksum`. Nodes that have applied the
/// same entries have the same digests, whatever their backend.
#[derive(PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Digest {
    /// Number of keys.
    pub keys: u64,
    /// xxh3-128 of all keys and values in the byte order of the keys, as migrations record it.
    pub checksum: String,
    /// Number of remembered idempotent writes.
    pub idempotency_keys: u64,
    /// xxh3-128 of the remembered idempotent writes, in the order of the Raft log.
    pub idempotency_checksum: String,
    /// xxh3-128 of the ttls; absent if no key has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry_checksum: Option<String>,
    /// The last entry that was applied to this data; null before the first.
    #[schema(required)]
    pub last_applied: Option<Position>,
}

/// The position of an entry in the Raft log.
#[derive(PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Position {
    pub term: u64,
    /// Id of the leader in that term.
    pub(crate) node_id: u64,
    pub index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Self {
        Self {
            term: id.term,
            node_id: id.node_id,
            index: id.index,
        }
    }
}
