//! Handshakes with the initial members, the nodes with which this node forms a cluster.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::CONNECT_TIME;
use super::handshake::HandshakeError;
use super::peer_connections::Peers;
use crate::format::peer::Purpose;

impl Peers {
    /// The id of a node in `members` that answers and belongs to another cluster, if there is one.
    pub(in crate::raft) async fn member_of_other_cluster(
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
    pub(in crate::raft) async fn handshake_with_initial_members(
        &self,
        members: &BTreeMap<u64, String>,
    ) -> Option<String> {
        let others = members.keys().filter(|id| **id != self.local().id());
        let handshakes = others.map(|id| async move {
            let met = timeout(CONNECT_TIME, self.handshake_only(*id, Purpose::Requests)).await;
            let Ok(Err(HandshakeError::OtherCluster(why))) = met else {
                return None;
            };
            let own = self.local().id();
            Some(format!(
                "node {id}, an initial member, already belongs to a cluster, or has different \
                 cluster.initial_members ({why}). To add this node to the cluster of node {id}: move the \
                 files in the data directory of node {own} away, start it with cluster.join = true, then \
                 aspenctl members add {own} {}. If none of these nodes serves yet: make \
                 cluster.initial_members the same everywhere, move the files in the data directories \
                 away (one may hold the only copy of your data), and start all again",
                self.address(own, "HOST:PORT")
            ))
        });
        join_all(handshakes).await.into_iter().flatten().next()
    }
}
