//! openraft's view of the Raft log and of the state machine, and digests and copies of the latter.
//! It uses `disk` and `identity`.

pub(crate) mod changes;
pub(crate) mod digest_at_index;
mod effect_log;
mod expiry_clock;
pub(crate) mod expiry_timers;
pub(crate) mod log_storage;
pub(crate) mod outgoing_snapshots;
pub(crate) mod purge_floor;
mod read_ahead;
pub(crate) mod state_machine;
pub(crate) mod watch_history;
