//! The leader's separate connection for the heartbeats to one member.
//!
//! On the shared connection, a heartbeat would wait behind entries. On a slow link, the member would then
//! take the leader for dead.

use futures_util::FutureExt as _;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::peer_connections::OpenConnection;
use super::{Link, Peers};
use crate::raft::timing::CONNECT_TIME;

#[derive(Default)]
pub(super) enum HeartbeatLink {
    #[default]
    Closed,
    Connecting(JoinHandle<Option<OpenConnection>>),
    Open(OpenConnection),
}

impl HeartbeatLink {
    /// The connection for heartbeats, if it is open; otherwise starts to connect in the background.
    /// Never waits: until this connection is open, heartbeats use the shared connection. So a failure
    /// to connect need not be reported, either.
    pub(super) fn get(&mut self, peers: &Peers, id: u64, fallback_address: &str) -> Option<Link> {
        if let Self::Connecting(attempt) = self {
            let opened = attempt.now_or_never()?.ok().flatten();
            *self = opened.map_or(Self::Closed, Self::Open);
        }
        let address = peers.address(id, fallback_address);
        if let Self::Open(open) = self
            && let Some(link) = open.link_to(&address)
        {
            return Some(link);
        }
        *self = Self::Connecting(tokio::spawn(connect(peers.clone(), id, address)));
        None
    }
}

async fn connect(peers: Peers, id: u64, address: String) -> Option<OpenConnection> {
    if let Ok(open) = peers.dial(id, &address).await {
        return Some(open);
    }
    // Delay the next attempt. Reads can cause thousands of heartbeats a second, and each would try to
    // connect again.
    sleep(CONNECT_TIME).await;
    None
}
