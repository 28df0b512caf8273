//! Nodes as processes that form a cluster, and the commands for it.

mod aspenctl;
mod departing_clients;
mod emptied_founder;
mod formation;
mod lagging_members;
mod late_writes;
mod legacy_clusters;
mod live_migration;
mod lock_signals;
mod members_differ;
mod missing_raft_log;
mod problem_reports;
mod python_example;
mod replaced_clusters;
mod replication;
mod restore;
mod rust_client;
mod security;
mod slow_links;
mod small_disks;
mod stalled_disks;
mod two_releases;
mod watch_and_lock;
