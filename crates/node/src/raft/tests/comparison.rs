//! The periodic comparison of the members' data.

use super::*;
use crate::raft::corruption::periodic_comparison::ComparisonTask;

/// Regression test: a leader that was deposed during a comparison ran all remaining attempts. Each
/// made all members read their data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_no_longer_leads_asks_no_member_for_digests() {
    let cluster = Cluster::slow_to_elect(&[Backend::Memory; 3]).await;
    let (context, comparison) = cluster.node(cluster.follower().await).comparison();
    let task = ComparisonTask::new(context, comparison, Duration::ZERO);
    assert_eq!(task.compare().await, None);
    for node in cluster.nodes() {
        let (_, comparison) = node.comparison();
        assert_eq!(comparison.last_compared(), None);
    }
}
