//! The result of a write. A leader returns it to its own clients, and sends it to the node that
//! forwarded the write: new variants go at the end.

use serde::{Deserialize, Serialize};

use super::entry::Outcome;

/// The result of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteResult {
    /// It is durable on a majority and applied on the leader.
    Written {
        /// Its index in the log.
        index: u64,
        /// Its outcome.
        outcome: Outcome,
    },
    /// Nothing was done: this is not the leader.
    NotLeader,
    /// Nothing was done: the leader's disk is full.
    DiskFull(String),
    /// The write may or may not take effect.
    Unconfirmed,
    /// Nothing was done: another process keeps the leader from applying anything.
    Locked(String),
    /// Nothing was done: the leader's disk does not answer.
    Stalled(String),
}
