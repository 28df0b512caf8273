//! What only a leader decides: whether its cluster makes progress, handing leadership over, and changing
//! the members. Also the lease that voters grant it. It uses `network` and the modules before that.

pub(crate) mod disk_stall;
pub(crate) mod give_way;
pub(crate) mod leader_contact;
pub(crate) mod leadership_transfer;
pub(crate) mod observe;
pub(crate) mod own_lag;
pub(crate) mod progress;
pub(crate) mod replication_stall;
pub(crate) mod vote_lease;
