//! The Raft log and the state machine as openraft sees them.
//!
//! openraft drives storage through two traits, which this module implements on top of `raft_log` and
//! `store`. The state machine is persistent and so is its own snapshot: building a snapshot only makes the
//! applied entries durable, after which the log may be purged up to them.
//!
//! - `log_storage`: openraft's log trait.
//! - `state_machine`: openraft's state machine trait; applies entries, and builds and installs snapshots.
//! - `flusher`: decides when the state machine's write buffer is flushed.
//! - `read_entries`: reads entries without blocking the event loop.
//! - `read_ahead`: bounds the memory of committed entries that wait to be applied.
//! - `log_compaction`: decides when the log is purged, and how far.
//! - `purge_floor`: the last entry that may be purged.
//! - `digest_at_index`: digests and scrubs of the data, now or at a given entry.
//!
//! Invariants:
//!
//! - An entry is applied only when it is durable in this node's own log.
//! - An entry is purged only when the state machine holds it durably.

pub(crate) mod digest_at_index;
pub(crate) mod flusher;
pub(crate) mod log_compaction;
pub(crate) mod log_storage;
pub(crate) mod purge_floor;
mod read_ahead;
mod read_entries;
pub(crate) mod state_machine;
