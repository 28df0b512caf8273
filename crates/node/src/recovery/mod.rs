//! Rewrites the data directory of a stopped node after corruption, data loss or loss of quorum.
//! `aspenctl` plans these operations and asks the operator; this module changes the files.
//!
//! There are two ways to recover. If the node's Raft log is intact and goes back far enough, the state
//! machine is rebuilt from a backup and the log, and no write is lost. Otherwise the node bootstraps a
//! new cluster on the data that is left: a backup, its own state machine, or the readable rows of a
//! corrupt file. The new cluster has a new ID, so that members of the old cluster cannot mix their
//! history with it.
//!
//! - [`repair_log`]: reads the Raft log without a lock, and decides which state machines it can
//!   continue.
//! - [`rebuild`]: replaces a corrupt state machine (`aspenctl repair`).
//! - [`salvage`]: makes a substitute for a backup from the readable rows (`aspenctl repair --salvage`).
//! - [`restore`]: guards the data directory while a backup is restored.
//! - [`new_cluster`]: appends the entries that start a new cluster of one node.
//!
//! Invariants: a corrupt state machine is moved aside, never deleted. An interrupted repair or restore
//! can be run again. Files are changed only while the node is stopped.

pub mod new_cluster;
pub mod rebuild;
pub mod repair_log;
pub mod restore;
pub mod salvage;
