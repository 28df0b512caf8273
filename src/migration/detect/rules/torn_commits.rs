//! When the commit before a torn one may be taken. Nothing here touches a file.
//!
//! A commit that a stop has interrupted looks like one that was complete and is corrupt now. Only the
//! node's other file can tell whether anything has relied on it. `docs/internals/migration.md` has the
//! argument for each file and backend.

use crate::migration::detect::facts::contents::FileContents;

/// Whether the node has every confirmed write if it goes on with `contents`, of which one file or both
/// were read at the commit before the last.
pub(crate) fn lose_nothing(has_state: bool, contents: &FileContents) -> bool {
    let Some(log) = contents.log.as_ref().filter(|_| has_state) else {
        return false;
    };
    // A log that was never used says nothing about rows that came from elsewhere.
    let is_witness = log.has_history || log.with_state.is_state_empty;
    is_witness && log.with_state.position_mismatch().is_none()
}
