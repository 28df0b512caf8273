//! The members of a cluster, in the responses of nodes.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Members {
    /// Id of the leader that supplied this list. Null if no leader supplied it; the list is then
    /// this node's own.
    #[schema(required)]
    pub leader: Option<u64>,
    /// In the order of their ids.
    #[serde(deserialize_with = "of_any_release")]
    pub members: Vec<Member>,
}

impl Members {
    /// The ids of the voters.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        let voters = self.members.iter().filter(|member| member.voter);
        voters.map(|member| member.id).collect()
    }
}

/// What a member reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Condition {
    pub(crate) version: String,
    /// The backend: `sqlite`, `redb` or `memory`.
    pub(crate) backend: String,
    /// Index of the last applied entry.
    #[schema(required)]
    pub(crate) last_applied: Option<u64>,
    /// Free space on its disk; null if the file system does not report it.
    #[schema(required)]
    pub(crate) disk_free_bytes: Option<u64>,
    /// Time of this member's latest verified and stored backup, in seconds since 1970; null if
    /// there is none.
    #[schema(required)]
    pub(crate) last_backup: Option<u64>,
}

/// A member of the cluster. Only the leader knows `lag`, `last_heard_ms` and `reachable`: `/status`
/// of other nodes has null there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// Its `node.id`.
    pub id: u64,
    /// Address for other nodes.
    #[serde(default)]
    #[schema(required)]
    pub address: String,
    /// Address for clients: from `cluster.initial_members` of this node, else as the member has
    /// told it. Null if it is not known, or only the member's own machine can reach it.
    #[schema(required)]
    pub(crate) http: Option<String>,
    /// Whether it votes; a learner does not.
    #[serde(default)]
    #[schema(required)]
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
    pub(crate) differences: Vec<String>,
    /// Only in `/admin/members`, and only if the member answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) condition: Option<Condition>,
    /// Only in `/admin/members`, and only while the member migrates its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) migrating: Option<Migrating>,
    /// Only in `/admin/members`. Use `address`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(deprecated, nullable = false)]
    pub(crate) peer: Option<String>,
    /// Only in `/admin/members`: `voter` or `learner`. Use `voter`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(deprecated, nullable = false)]
    pub(crate) role: Option<String>,
    /// Only in `/admin/members`. Use `last_heard_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(deprecated, value_type = Option<u64>)]
    pub(crate) silent_ms: Option<Option<u64>>,
}

/// The progress of a member's migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Migrating {
    pub(crate) percent: u8,
    /// Estimated seconds until the end; null while there is no estimate.
    #[schema(required)]
    pub(crate) seconds_left: Option<u64>,
}

impl Member {
    /// `voter` or `learner`, as in `membership` of the member's own `/status`.
    pub(crate) fn membership(&self) -> &'static str {
        if self.voter { "voter" } else { "learner" }
    }

    /// Repeats three fields under the names that release 0.1.0 gave them.
    pub(crate) fn add_deprecated_fields(&mut self) {
        self.peer = Some(self.address.clone());
        self.role = Some(self.membership().to_owned());
        self.silent_ms = Some(self.last_heard_ms);
    }
}

/// Reads members, and moves the deprecated fields to their successors: release 0.1.0 sends only
/// the former.
fn of_any_release<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Member>, D::Error> {
    let mut members = Vec::<Member>::deserialize(from)?;
    for member in &mut members {
        if let Some(peer) = member.peer.take() {
            member.address = peer;
            member.voter = member.role.take().is_some_and(|role| role == "voter");
            member.last_heard_ms = member.silent_ms.take().flatten();
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_member_in_the_format_of_release_0_1_0_is_parsed() {
        let old = r#"{"members":[{"id":3,"peer":"h:1","role":"voter","lag":1,"silent_ms":7}]}"#;
        let member = &serde_json::from_str::<Members>(old).unwrap().members[0];
        assert_eq!((&*member.address, member.last_heard_ms), ("h:1", Some(7)));
        assert_eq!(member.membership(), "voter");
    }
}
