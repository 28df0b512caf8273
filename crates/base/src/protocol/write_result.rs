//! The result of a write. A leader returns it to its own clients, and sends it to the node that
//! forwarded the write. The number of a variant is on the wire, so new variants go at the end.

use serde::{Deserialize, Serialize};

use crate::model::entry::Outcome;

/// The result of a write. The `String` of a variant describes the cause for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteResult {
    /// It is durable on a majority and applied on the leader.
    Written {
        /// Its index in the log.
        index: u64,
        /// Its outcome.
        outcome: Outcome,
    },
    /// Nothing was done: the node that got the write does not lead, and the write reached no
    /// leader.
    NotLeader,
    /// Nothing was done: the leader's disk is full.
    DiskFull(String),
    /// The write may or may not take effect.
    Unconfirmed,
    /// Nothing was done: another process has locked the leader's database, so the leader cannot
    /// apply entries.
    Locked(String),
    /// Nothing was done: the leader's disk does not answer.
    Stalled(String),
    /// Nothing was done: the cluster may have forgotten an earlier copy of the write.
    Forgotten,
    /// Nothing was done: the leader's data is corrupt, so it cannot decide this write.
    Corrupt(String),
}
