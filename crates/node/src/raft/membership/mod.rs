//! The members of the cluster: changing them, and reacting to changes.
//!
//! The membership is an entry in the Raft log that lists the voters and the learners with their
//! addresses. The leader changes it when an operator asks. Every node watches the membership, so that
//! its connections and its records follow each change.
//!
//! On the leader:
//!
//! - `change`: adds, promotes, moves and removes members, and says whether a member may restart.
//! - `own_address`: makes sure that a new member can reach the leader.
//! - `limits`: how many members and voters a cluster may have.
//!
//! On every node, in the background:
//!
//! - `watcher`: passes each membership on to the connections, and notices this node's removal.
//! - `report_changes`: logs each change of the leader or the members.
//! - `compare_settings`: warns of members whose API is protected differently, or that another member
//!   cannot reach.
//!
//! Invariants:
//!
//! - Only one change runs at a time, and it adds or removes at most one voter.
//! - A new member is a learner first, and becomes a voter only when it has caught up.
//! - A voter is added or removed only if a majority of the resulting voters is available.

pub(crate) mod change;
pub(crate) mod compare_settings;
pub(crate) mod limits;
pub(crate) mod own_address;
pub(crate) mod report_changes;
pub(crate) mod watcher;
