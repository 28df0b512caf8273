//! The response to a watch.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub const PATH: &str = "/api/watch";

/// Changes in their order. Those of one write are never split over two answers.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Changes {
    /// The `after` parameter for the next request, to any node.
    pub index: u64,
    pub changes: Vec<ChangedKey>,
}

/// A key that was set, deleted, or has expired.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ChangedKey {
    pub key: String,
    /// Null if the key is removed.
    #[schema(required)]
    pub value: Option<String>,
    /// Only with `until`: the ttl in seconds with which the key was written; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u32>,
    /// Index of the entry in the Raft log that made this change.
    pub index: u64,
}
