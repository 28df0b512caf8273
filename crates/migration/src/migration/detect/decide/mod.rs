//! Decides which state machine holds the node's data, and whether it must be migrated.
//!
//! - `inspect` lists the state machines, the Raft log and the leftovers on disk.
//! - `table` maps that list and the configured backend to a decision.
//!
//! No file is changed, except that SQLite may have to roll back an unfinished transaction: see `inspect`.

pub mod inspect;
pub mod table;
