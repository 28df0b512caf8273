//! Keeps the node's [`ClusterRecord`] current.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::reload::Configuration;
use crate::raft::{Node, Options, Predecessors, RaftStatus};
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::telemetry::{Chain, events};

/// Nothing signals that the cluster's ID has become known.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// A record that could not be written, or that a cleaner has removed, is written after this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The recorded index follows in steps of this size, so that the file is seldom written.
const INDEX_STEP: u64 = 1 << 20;

/// Gives consensus the file for its position, and the clusters that have been in the node's place, even if its
/// data directory was lost since.
pub(super) async fn add_to(options: &mut Options, configuration: &Arc<Configuration>) {
    let configuration = Arc::clone(configuration);
    let opened = blocking(move || {
        let loaded = &configuration.loaded;
        (
            ClusterRecord::read(loaded),
            ClusterRecord::open_position(loaded),
        )
    });
    let (record, position) = opened.await.unwrap_or_default();
    let record = record.unwrap_or_default();
    options.position = position.map(Arc::new);
    options.predecessors = Predecessors {
        clusters: record.former.into_iter().chain(record.cluster_id).collect(),
        index: record.index,
        backup_of: None,
    };
}

/// Records the cluster of a node that is about to serve, so before a single node's first write.
pub(super) async fn before_serving(configuration: &Arc<Configuration>, node: &Node) {
    update(configuration, &node.status(), true).await;
}

/// Records the cluster of a member once it has an ID, and when the members change.
pub(super) async fn run(configuration: &Arc<Configuration>, node: &Node) -> ! {
    loop {
        let status = node.status();
        if is_member(&status) && !status.cluster_id.is_empty() {
            update(configuration, &status, false).await;
            let _ = timeout(
                REFRESH_INTERVAL,
                node.until_members_differ_from(&status.members),
            )
            .await;
        }
        sleep(WAIT_INTERVAL).await;
    }
}

/// A fenced or waiting node may run on an empty mount point, and must not record that as its disk.
fn is_member(status: &RaftStatus) -> bool {
    matches!(status.membership, "voter" | "learner")
}

async fn update(configuration: &Arc<Configuration>, status: &RaftStatus, reports_failure: bool) {
    let cluster_id = Some(status.cluster_id.clone()).filter(|id| !id.is_empty());
    // The members of a legacy cluster have data before they agree on an ID.
    if !is_member(status) || cluster_id.is_none() && status.last_applied.is_none() {
        return;
    }
    let configuration = Arc::clone(configuration);
    let has_other_members = status.members.len() > 1;
    let index = status.last_applied.map_or(0, |last| last.index);
    // An error here is a panic, which is logged already.
    let _ = blocking(move || {
        let loaded = &configuration.loaded;
        let mut record = ClusterRecord::read(loaded)
            .unwrap_or_default()
            .in_cluster(cluster_id);
        record.has_other_members = has_other_members;
        if index.saturating_sub(record.index) >= INDEX_STEP {
            record.index = index;
        }
        write(record, loaded, reports_failure);
    })
    .await;
}

/// A node without a record still serves: it may have nowhere to write but its data directory.
pub(super) fn write(record: ClusterRecord, loaded: &LoadedConfig, reports_failure: bool) {
    if let Err(error) = record.write(loaded)
        && reports_failure
    {
        tracing::warn!(
            target: "aspen::service::serve",
            MESSAGE_ID = events::CONFIG_DOUBTFUL,
            ASPEN_SETTING = "node.data_dir",
            "The cluster's ID is not recorded outside the data directory, so the node may start empty if \
             its disk is missing: {}. Give its unit a LogsDirectory=, or set XDG_STATE_HOME to a writable \
             directory on another disk",
            Chain(&error)
        );
    }
}
