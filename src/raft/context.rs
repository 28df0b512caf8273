//! The handles that a running node shares with its background tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::disk::apply_blocked::ApplyCondition;
use super::disk::write_gate::WriteGate;
use super::network::Peers;
use super::store::expiry_timers::ExpiryTimers;
use super::store::purge_floor::PurgeFloor;
use super::store::state_machine::Raft;
use super::store::watch_history::WatchHistory;
use crate::storage::StateMachine;
use crate::storage::disk_reserve::Space;
use crate::storage::log::Log;

/// The handles that most parts of a running node need; cheap to clone.
#[derive(Clone)]
pub(super) struct Context {
    /// This node.
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) state_machine: Arc<dyn StateMachine>,
    pub(super) condition: Arc<ApplyCondition>,
    pub(super) space: Arc<Space>,
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) peer_listen: SocketAddr,
    pub(super) gate: Arc<WriteGate>,
    pub(super) floor: PurgeFloor,
    pub(super) history: Arc<WatchHistory>,
    pub(super) timers: Arc<ExpiryTimers>,
    pub(super) election_timeout: Duration,
}
