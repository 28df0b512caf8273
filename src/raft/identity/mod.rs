//! Who this node and its peers are, which cluster they belong to, and the records of that in the
//! Raft log. It sends nothing, and uses no other module.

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
pub(crate) mod recovery_record;
