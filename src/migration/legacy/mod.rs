//! What is done for the legacy release's files, and for going back to that release.
//! It uses `convert` and `backup`.

pub(crate) mod file_names;
pub(crate) mod limits;
mod read_raft_log;
pub mod rollback_to_legacy;
pub(crate) mod stored_log;
pub mod take_over_raft_log;
