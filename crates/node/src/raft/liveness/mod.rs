//! Keeps the cluster making progress when a node is alive but cannot do its work.
//!
//! Raft replaces a leader only when its heartbeats stop. A leader whose disk hangs or is full, or whose
//! link is bad, still sends heartbeats, and would block all writes. Two rules replace such a leader:
//!
//! - The followers judge their leader by its service. If a quorum gets none, it elects another leader. This
//!   rule needs no cause, and takes about ten seconds.
//! - The leader collects reports of how long each member's work waits. If writes wait, and another voter
//!   could commit much faster, the leader transfers leadership to it. This rule takes about a second, and
//!   also covers a leader that serves, but slowly.
//!
//! The same reports decide whether the cluster is ready, whether a member may restart, and whether TTLs run.
//!
//! - `replace_leader`: the followers' rule.
//! - `disk_stall`: measures the waits and detects a disk that hangs; also starts the other tasks.
//! - `replication_stall`: detects a leader whose heartbeats arrive while its entries do not.
//! - `give_way`: the leader's rule; also decides when this node may stand for election.
//! - `observe`: collects the facts about this node and its peers.
//! - `progress`: the decisions that follow from those facts, as pure functions.
//! - `leadership_transfer`: transfers leadership at an operator's request or before a stop.
//! - `leader_contact`: when this process last heard a leader, and whether the cluster has admitted it.
//! - `own_lag`: notices that this node stays behind the cluster.
//! - `vote_lease`: keeps a restarted node from voting while a lease that it granted may still hold.

pub(crate) mod disk_stall;
pub(crate) mod give_way;
pub(crate) mod leader_contact;
pub(crate) mod leadership_transfer;
pub(crate) mod observe;
pub(crate) mod own_lag;
pub(crate) mod progress;
mod replace_leader;
pub(crate) mod replication_stall;
pub(crate) mod vote_lease;
