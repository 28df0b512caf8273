//! Nodes as processes that form a cluster, and the commands for it.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod aspenctl;
mod channel;
#[path = "../common/mod.rs"]
mod common;
mod earlier_releases;
mod interruptions;
mod legacy_clusters;
mod life;
mod members_differ;
mod problem_reports;
mod renewed_certificates;
mod restore;
mod secret_rotation;
mod stalled_disks;
mod strangers;
mod two_releases;
mod without_its_log;
