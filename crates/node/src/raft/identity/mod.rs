//! Who this node and its peers are, and which cluster they belong to.
//!
//! Raft is safe only if a node never forgets a vote or an acknowledged entry, and a node ID cannot show
//! that: the data directory behind the ID may have been emptied, copied or restored. So each data
//! directory has a random *incarnation*, each process a random *session*, and each cluster an ID. Nodes
//! exchange these in the handshake, and record them in the metadata of the Raft log. A node that turns
//! out to run on the wrong data is *fenced*: it takes no further part in the cluster. The API and the
//! peer protocol call that `barred`.
//!
//! This node's cluster:
//!
//! - `cluster_view`: the cluster's ID, members and feature level, and whether this node is fenced.
//! - `cluster_id`: how a new cluster agrees on its ID.
//! - `announce_feature_level`: passes the applied feature level on to `cluster_view`.
//! - `accidental_cluster`: fences an emptied member that has bootstrapped a cluster of its own.
//! - `predecessors`: the clusters that a recovery on this node has replaced.
//! - `recovery_record`: who ran that recovery, when, and from which data.
//!
//! Its peers:
//!
//! - `peer_identities`: classifies a peer's process by its incarnation and session.
//! - `known_peers`: accepts a peer's process, and records its identity.
//! - `http_addresses`: where the API of each node listens.
//!
//! Storage:
//!
//! - `records`: reads and writes the records in the log's metadata table.
//! - `recorder`: writes those records from async code, one change at a time.
//!
//! Invariants:
//!
//! - No handshake changes a cluster ID that is final.
//! - A member's incarnation stays recorded after the member is removed, so its node ID cannot come back
//!   with other data.
//! - A fenced process stays fenced until it exits, unless a node that was no longer a member has fenced it.

pub(crate) mod accidental_cluster;
pub(crate) mod announce_feature_level;
pub(crate) mod cluster_id;
pub(crate) mod cluster_view;
pub(crate) mod http_addresses;
pub(crate) mod known_peers;
pub(crate) mod peer_identities;
pub(crate) mod predecessors;
pub(crate) mod recorder;
pub(crate) mod records;
pub mod recovery_record;
