//! What is done for the legacy release's files, and for going back to that release.
//! It uses `planner`, `convert` and `backup`.

pub(super) mod clear_ttls;
pub(super) mod file_names;
pub(crate) mod limits;
mod read_raft_log;
pub(crate) mod rollback_to_legacy;
pub(crate) mod take_over_raft_log;
