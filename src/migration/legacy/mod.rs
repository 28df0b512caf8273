//! What is done for the legacy release's Raft log, and for going back to that release.
//! It uses `convert` and `backup`.

mod read_raft_log;
pub mod rollback_to_legacy;
pub mod take_over_raft_log;
