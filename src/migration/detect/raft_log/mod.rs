//! Reads a stored Raft log, and compares it with the state machine.
//!
//! - `stored_log` reads the log, legacy or not.
//! - `log_consistency` decides whether the two belong together, with the help of `last_writes`.
//! - `stale_ttls` finds the TTLs that a run of the legacy release has made invalid.

pub(crate) mod last_writes;
pub(crate) mod log_consistency;
pub(super) mod stale_ttls;
pub(crate) mod stored_log;
