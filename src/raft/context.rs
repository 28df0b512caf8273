//! The handles that a running node shares with its background tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::disk::write_gate::WriteGate;
use super::network::Peers;
use super::storage::purge_floor::PurgeFloor;
use super::storage::state_machine::Raft;
use super::ttl::timers::ExpiryTimers;
use super::watch::history::WatchHistory;
use crate::protocol::report::Report;
use crate::raft::shared_state::SharedState;
use crate::raft_log::Log;
use crate::store::StateMachine;
use crate::store::disk_reserve::SpaceAccount;

/// The handles that most parts of a running node need; cheap to clone.
#[derive(Clone)]
pub(crate) struct Context {
    /// This node.
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) state_machine: Arc<StateMachine>,
    pub(super) shared: Arc<SharedState>,
    pub(super) space: Arc<SpaceAccount>,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) peer_listen: SocketAddr,
    pub(super) gate: Arc<WriteGate>,
    pub(super) floor: PurgeFloor,
    pub(super) history: Arc<WatchHistory>,
    pub(super) timers: Arc<ExpiryTimers>,
    /// The last report of each member that was asked for one; `None` if it did not answer.
    pub(super) reports: Arc<Mutex<BTreeMap<u64, Option<Report>>>>,
    pub(super) election_timeout: Duration,
}
