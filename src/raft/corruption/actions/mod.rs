//! What finds and ends corruption.
//!
//! | the rows come from | module | who starts it |
//! |---|---|---|
//! | the file itself, if a scrub passes | `scrub` | the node |
//! | an intact member, through `repair_snapshot` | `repair` | the node |
//! | nothing, or a backup | `raft::rebuild` | `aspenctl repair` |
//! | the intact pages of the file | `raft::rebuild` | `aspenctl repair --salvage` |
//! | the file as it is | `accept` | `aspenctl scrub --accept` |
//!
//! Each time, the node's own Raft log supplies the entries that those rows lack. Until then,
//! `forwarded_read` has another member answer the reads.

pub(crate) mod accept;
pub(crate) mod forwarded_read;
mod members;
pub(crate) mod repair;
pub(crate) mod scrub;
