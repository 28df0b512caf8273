//! Keeps the cluster making progress when a node is alive but cannot do its work.
//!
//! Raft replaces a leader only when its heartbeats stop. A leader whose disk hangs or is full, or whose
//! large packets are lost, still sends heartbeats, and would block all writes. So each node measures how
//! long its work waits, and the leader collects these measurements as reports. If another voter could
//! commit much faster, the leader transfers leadership to it. The same facts decide whether the cluster is
//! ready, whether a member may restart, and whether TTLs run.
//!
//! - `disk_stall`: measures the waits and detects a disk that hangs; also starts the next two.
//! - `replication_stall`: detects a leader whose heartbeats arrive while its entries do not.
//! - `give_way`: lets a better node lead, and decides when this node may stand for election.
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
pub(crate) mod replication_stall;
pub(crate) mod vote_lease;
