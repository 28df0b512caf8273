//! How many members a cluster may have.

pub use aspen_base::model::limits::MAX_VOTERS;

/// The maximum number of members. It leaves room for one replacement per voter, so that the
/// replacement can join before the voter leaves.
pub(crate) const MAX_MEMBERS: usize = 2 * MAX_VOTERS;
