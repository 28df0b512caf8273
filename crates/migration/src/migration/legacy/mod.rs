//! Handles what is special about the legacy release: a start adopts the files that a legacy node has
//! left, and a rollback writes files that a legacy node can open.
//!
//! - `take_over_raft_log` replaces a legacy Raft log by a copy in the current format.
//! - `read_raft_log` reads and checks the entries for that copy.
//! - `file_names` gives a legacy node's files the names that Aspen uses.
//! - `clear_ttls` removes the TTLs of keys that the legacy program has overwritten.
//! - `rollback_to_legacy` writes a state machine and a Raft log for the legacy release.
//! - `limits` finds the limits of the legacy release that the data may exceed after a rollback.

pub(super) mod clear_ttls;
pub(super) mod file_names;
pub mod limits;
mod read_raft_log;
pub mod rollback_to_legacy;
pub(crate) mod take_over_raft_log;
