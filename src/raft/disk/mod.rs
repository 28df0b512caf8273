//! The state of this node's disk, and what follows from it: which writes may enter the log, and
//! when applying waits. It uses no other room.

pub(crate) mod apply_blocked;
pub(super) mod damage;
pub(crate) mod health;
pub(crate) mod usage;
pub(crate) mod vote_durability;
pub(crate) mod work_counter;
pub(crate) mod write_gate;
