//! openraft's view of the Raft log and of the state machine, and digests and copies of the latter.
//! It uses `disk` and `identity`.

pub(crate) mod digest_at_index;
pub(crate) mod log_compaction;
pub(crate) mod log_storage;
pub(crate) mod purge_floor;
mod read_ahead;
pub(crate) mod state_machine;
