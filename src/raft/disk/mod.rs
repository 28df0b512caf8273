//! The state of this node's disk, and what follows from it: which writes may enter the log, and
//! when applying waits.

pub(crate) mod health;
mod unapplied_writes;
pub(crate) mod usage;
pub(crate) mod vote_durability;
pub(crate) mod waits;
pub(crate) mod work_counter;
pub(crate) mod write_gate;
