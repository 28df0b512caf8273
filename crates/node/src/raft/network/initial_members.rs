//! Handshakes with the initial members, the nodes with which this node forms a cluster.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::handshake::HandshakeError;
use super::peer_connections::Peers;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::protocol::peer::Purpose;

impl Peers {
    /// The ID of a node in `members` that answers and belongs to another cluster, if there is one.
    pub(crate) async fn member_of_other_cluster(
        &self,
        members: &BTreeMap<u64, String>,
    ) -> Option<u64> {
        let others = members.keys().filter(|id| **id != self.local().id());
        let asked = others.map(|id| async move {
            let reply = timeout(CONNECT_TIME, self.handshake_only(*id, Purpose::Identify)).await;
            matches!(reply, Ok(Err(HandshakeError::OtherCluster(_)))).then_some(*id)
        });
        join_all(asked).await.into_iter().flatten().next()
    }

    /// Does a handshake with each initial member that answers. Returns why this node must not form
    /// the cluster, if one of them belongs to another cluster.
    pub(crate) async fn handshake_with_initial_members(
        &self,
        members: &BTreeMap<u64, String>,
    ) -> Option<String> {
        let others = members.keys().filter(|id| **id != self.local().id());
        let handshakes = others.map(|id| async move {
            let reply = timeout(CONNECT_TIME, self.handshake_only(*id, Purpose::Requests)).await;
            // The peer's reason is left out. Its advice is for a node that has a cluster already,
            // and contradicts the advice below.
            let Ok(Err(HandshakeError::OtherCluster(_))) = reply else {
                return None;
            };
            let own = self.local().id();
            Some(format!(
                "node {id}, an initial member, already belongs to another cluster, or has \
                 different cluster.initial_members. Delete no data directory: it may hold the \
                 only copy of your data. To add node {own} to the cluster of node {id}: (1) stop \
                 node {own} and move its data directory's files away, (2) start it with \
                 cluster.join = true, (3) run aspenctl members add {own} {}. To form a new \
                 cluster instead, if none of these nodes serves clients yet: (1) stop all nodes \
                 and move their data directories' files away, (2) give all the same \
                 cluster.initial_members, (3) start them again",
                self.address(own, "HOST:PORT")
            ))
        });
        join_all(handshakes).await.into_iter().flatten().next()
    }
}
