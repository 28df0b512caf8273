//! How many members a cluster may have.

/// Most voters: with more, a write waits for more disks than it is worth.
pub const MAX_VOTERS: usize = 5;

/// Most members: each voter's replacement can be there before the voter goes.
pub(super) const MAX_MEMBERS: usize = 2 * MAX_VOTERS;
