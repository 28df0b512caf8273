//! The state of this node's disk, and which writes may enter the log because of it.
//!
//! A disk can be full, slow or hung, and another process can lock the database. None of these stops the
//! node. Each is recorded in one `DiskHealth` value, and the write gate refuses new writes before they
//! enter the log, so that a client knows that a refused write had no effect.
//!
//! - `health`: holds the `DiskHealth`, and logs when a fault begins and ends.
//! - `write_gate`: says whether the disk can take a write, on the leader and on followers.
//! - `unapplied_writes`: the space that a follower needs for writes that it has not applied yet.
//! - `usage`: the sizes of the files and the free space, for `/status` and `/health`.
//! - `work_counter`: counts the operations that were requested and completed.
//! - `waits`: turns those counts into the time for which work has waited.
//! - `vote_durability`: tracks the votes that are not durable yet.

pub(crate) mod health;
mod unapplied_writes;
pub(crate) mod usage;
pub(crate) mod vote_durability;
pub(crate) mod waits;
pub(crate) mod work_counter;
pub(crate) mod write_gate;
