//! How much of the requested disk work is done.

/// Counts the requested and the completed operations since the start, to detect a stall.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// How many operations were requested.
    pub asked: u64,
    /// How many of them are completed.
    pub done: u64,
}
