//! Passes the applied feature level on to the handshakes and to the journal.

use std::time::Duration;

use tokio::time::sleep;

use crate::raft::network::LocalNode;
use crate::store::StateMachine;
use aspen_base::model::compatibility;
use aspen_base::telemetry::events;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once the cluster uses the highest level that this release reads.
pub(crate) async fn run(local: &LocalNode, machine: &StateMachine) {
    let mut level = machine.applied().feature_level;
    local.cluster.set_feature_level(level);
    while level < compatibility::feature_level() {
        sleep(POLL_INTERVAL).await;
        let applied = machine.applied().feature_level;
        if applied > level {
            level = applied;
            local.cluster.set_feature_level(level);
            tracing::info!(
                target: "aspen::raft::identity",
                MESSAGE_ID = events::FEATURE_LEVEL_RAISED,
                ASPEN_FEATURE_LEVEL = level,
                "The cluster uses feature level {level}; releases that do not read it cannot open \
                 its data any more"
            );
        }
    }
}
