//! How many members a cluster may have.

/// The maximum number of voters. Five voters tolerate two failures. With more voters, every write
/// would have to wait for more disks.
pub const MAX_VOTERS: usize = 5;

/// The maximum number of members. It leaves room for one replacement per voter, so that the
/// replacement can join before the voter leaves.
pub(super) const MAX_MEMBERS: usize = 2 * MAX_VOTERS;
