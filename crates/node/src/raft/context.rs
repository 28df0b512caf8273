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
use crate::raft::shared_state::SharedState;
use crate::store::StateMachine;
use crate::store::disk_reserve::SpaceAccount;
use aspen_base::protocol::report::Report;
use aspen_migration::raft_log::Log;

/// The handles that most parts of a running node need; cheap to clone.
#[derive(Clone)]
pub(crate) struct Context {
    /// This node's ID.
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) state_machine: Arc<StateMachine>,
    pub(super) shared: Arc<SharedState>,
    /// The free space in the data directory, and the claims of writes on that space.
    pub(super) space: Arc<SpaceAccount>,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) peer_listen: SocketAddr,
    /// Decides whether a write may enter the log.
    pub(super) gate: Arc<WriteGate>,
    /// The last entry that may be purged from the log.
    pub(super) floor: PurgeFloor,
    /// The recent changes of keys, for watchers.
    pub(super) history: Arc<WatchHistory>,
    pub(super) timers: Arc<ExpiryTimers>,
    /// The latest report of each member that this node has asked; `None` if the member did not answer.
    pub(super) reports: Arc<Mutex<BTreeMap<u64, Option<Report>>>>,
    pub(super) election_timeout: Duration,
}
