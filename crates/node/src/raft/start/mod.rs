//! Takes a node from its files to a running member of a cluster.
//!
//! A start opens the Raft log, and checks that the log, the state machine and the configuration belong
//! together. It then replays the log, starts openraft, and settles which cluster the node is in. A node
//! with data resumes its recorded cluster. An empty node either forms a cluster with the other initial
//! members, or waits to be added to an existing cluster.
//!
//! - `consensus`: runs these steps, and configures openraft.
//! - `checks`: refuses data of another node, and a log that does not match the state machine.
//! - `cluster_formation`: forms a cluster of the initial members.
//! - `index_jump`: lets a recovered cluster continue with higher log indexes than the old cluster.
//! - `only_voter`: elects the only voter of a cluster before it serves.
//!
//! Invariants:
//!
//! - An empty initial member starts the first election only after all other initial members have
//!   answered that they are empty, too.
//! - A former leader never resumes its leadership; it needs a new election.
//! - A full disk fails the start. The node does not wait for space, because it serves no client yet.

pub(crate) mod checks;
pub(crate) mod cluster_formation;
pub(crate) mod consensus;
mod index_jump;
mod only_voter;
