//! What a running node does in the background, one task in each file.
//! It uses `client` and the modules before that.

pub(crate) mod accidental_cluster;
pub(crate) mod announce_feature_level;
pub(crate) mod cluster_id;
pub(crate) mod compare_settings;
pub(crate) mod disk_stall;
pub(crate) mod expire_keys;
mod give_way;
pub(crate) mod log_compaction;
pub(crate) mod membership_watcher;
pub(crate) mod own_lag;
pub(crate) mod periodic_comparison;
mod replication_stall;
pub(crate) mod report_cluster_changes;
