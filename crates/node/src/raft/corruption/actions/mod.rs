//! What a running node does to end corruption. Corruption ends when the node has rows that it can trust
//! again, which come from one of these sources:
//!
//! | the rows come from | module | who starts it |
//! |---|---|---|
//! | the file itself, if a scrub passes | `scrub` | the node |
//! | an intact member, through `snapshot::fetch` | `repair` | the node |
//! | a backup, or an empty state machine | `recovery::rebuild` | `aspenctl repair` |
//! | the intact pages of the file | `recovery::salvage` | `aspenctl repair --salvage` |
//! | the file as it is | `accept` | `aspenctl scrub --accept` |
//!
//! In each case, the node's own Raft log supplies the entries that those rows lack. Until then,
//! `forwarded_read` has another member answer the reads. `members` lists the members that can be asked.

pub(crate) mod accept;
pub(crate) mod forwarded_read;
mod members;
pub(crate) mod repair;
pub(crate) mod scrub;
