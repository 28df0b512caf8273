//! The members of a cluster, in the responses of nodes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// Id of the leader that supplied this list. Null if no leader supplied it; the list is then
    /// this node's own.
    #[schema(required)]
    pub leader: Option<u64>,
    /// In the order of their ids.
    pub members: Vec<Member>,
}

impl Members {
    /// The ids of the voters.
    pub fn voters(&self) -> BTreeSet<u64> {
        let voters = self.members.iter().filter(|member| member.voter);
        voters.map(|member| member.id).collect()
    }
}

/// What a member reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Condition {
    pub version: String,
    /// The backend: `sqlite`, `redb` or `memory`.
    pub backend: String,
    /// Index of the last applied entry.
    #[schema(required)]
    pub last_applied: Option<u64>,
    /// Free space on its disk; null if the file system does not report it.
    #[schema(required)]
    pub disk_free_bytes: Option<u64>,
    /// Time of this member's latest verified and stored backup, in seconds since 1970; null if
    /// there is none.
    #[schema(required)]
    pub last_backup: Option<u64>,
}

/// A member of the cluster. Only the leader knows `lag`, `last_heard_ms` and `reachable`: `/status`
/// of other nodes has null there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// Its `node.id`.
    pub id: u64,
    /// Address for other nodes.
    pub address: String,
    /// Address for clients: from `cluster.initial_members` of this node, else as the member has
    /// told it. Null if it is not known, or only the member's own machine can reach it.
    #[schema(required)]
    pub http: Option<String>,
    /// Whether it votes; a learner does not.
    pub voter: bool,
    /// Replication lag: number of entries in the leader's Raft log that this member does not have
    /// yet.
    #[schema(required)]
    pub lag: Option<u64>,
    /// Milliseconds since the member last answered the leader; null if it never did.
    #[schema(required)]
    pub last_heard_ms: Option<u64>,
    /// Whether the member has answered the leader within the last election timeout.
    #[schema(required)]
    pub reachable: Option<bool>,
    /// The version of the peer protocol that this node and the member speak. Only in `/status`, and
    /// only while this node has a connection to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<u32>,
    /// How the member differs from the others in TLS, tokens or clients, or who cannot reach it.
    /// Each message continues "node ID". Only in `/status` and in the answer to `POST
    /// /admin/members`, and only if there is a difference.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<String>,
    /// Only in `/admin/members`, and only if the member answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// Only in `/admin/members`, and only while the member migrates its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migrating: Option<Migrating>,
}

/// The progress of a member's migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Migrating {
    pub percent: u8,
    /// Estimated seconds until the end; null while there is no estimate.
    #[schema(required)]
    pub seconds_left: Option<u64>,
}

impl Member {
    /// `voter` or `learner`, as in `membership` of the member's own `/status`.
    pub fn membership(&self) -> &'static str {
        if self.voter { "voter" } else { "learner" }
    }
}
