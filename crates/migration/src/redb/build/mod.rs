//! Builds new redb files, and verifies them by reading them back.
//!
//! The caller supplies an empty file. The builder fills it in key order, in transactions that are not
//! synced, and makes them all durable with one last commit. The verification then reopens the file,
//! runs redb's integrity check, and compares the content with what was read from the source.
//!
//! - [`v3`]: a state machine in the current file format.
//! - [`raft_log`]: a Raft log in the current file format.
//! - [`v2`]: a state machine or an empty Raft log for the legacy release.
//! - [`legacy_snapshot`]: the snapshot that a state machine for the legacy release must contain.
//! - [`common`]: the code that `v2` and `v3` share.
//!
//! Invariant: a file is accessed only through the caller's descriptor; its path serves for messages.
//! Creating, renaming and removing the file is up to the caller.

pub(crate) mod common;
pub(crate) mod legacy_snapshot;
pub(crate) mod raft_log;
pub(crate) mod v2;
pub mod v3;
