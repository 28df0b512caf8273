//! What only a leader decides: whether its cluster makes progress, handing leadership over, and changing
//! the members. Also the lease that voters grant it. It uses `network` and the modules before that.

pub(crate) mod core_state;
pub(crate) mod leadership_transfer;
pub(crate) mod members;
pub(super) mod own_address;
pub(crate) mod progress;
pub(crate) mod survey;
pub(crate) mod vote_lease;
