//! How many members a cluster may have.

/// The maximum number of voters: with more, a write waits for more disks than it is worth.
pub const MAX_VOTERS: usize = 5;

/// The maximum number of members: each voter's replacement can join before the voter leaves.
pub(super) const MAX_MEMBERS: usize = 2 * MAX_VOTERS;
