//! Nodes as processes that form a cluster, and the commands for it.

mod aspenctl;
mod emptied_founder;
mod fake_peer;
mod lagging_members;
mod legacy_clusters;
mod man_in_the_middle;
mod members_differ;
mod missing_raft_log;
mod problem_reports;
mod renewed_certificates;
mod replication;
mod restore;
mod secret_rotation;
mod small_disks;
mod stalled_disks;
mod two_releases;
mod untrusted_peers;
