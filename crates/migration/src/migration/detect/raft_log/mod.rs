//! Reads a Raft log from its file before the node opens it, and checks that it belongs to the state
//! machine. The two must agree on the last applied entry, on the values that the last entries wrote, and
//! on the cluster. Nothing here changes a file.
//!
//! - `stored_log` reads the log, legacy or not.
//! - `log_consistency` decides whether the log and the state machine belong together.
//! - `last_writes` checks that the state machine holds what the last applied entries wrote.
//! - `stale_ttls` finds the TTLs that a run of the legacy release has made invalid.

pub mod last_writes;
pub mod log_consistency;
pub(super) mod stale_ttls;
pub mod stored_log;
