//! Decides whether a redb file whose last commit is torn may be read at the commit before. Nothing here
//! touches a file.
//!
//! A commit that a stop has interrupted looks the same as a commit that was complete and was corrupted
//! later. Only the node's other file (the log for a state machine, and the reverse) can tell whether
//! anything has relied on that commit. `docs/internals/migration.md` has the argument for each file and
//! backend.

use crate::migration::detect::facts::contents::FileContents;

/// Whether the node still has every acknowledged write if it goes on with `contents`, in which the state
/// machine, the log or both were read at the commit before the last.
pub(crate) fn lose_nothing(has_state: bool, contents: &FileContents) -> bool {
    let Some(log) = contents.log.as_ref().filter(|_| has_state) else {
        return false;
    };
    // A log that was never used cannot vouch for a state machine with data: that data came from
    // elsewhere.
    let is_witness = log.has_history || log.with_state.is_state_empty;
    is_witness && log.with_state.position_mismatch().is_none()
}
