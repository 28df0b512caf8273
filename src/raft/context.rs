//! The handles that a running node shares with its background tasks.

use std::sync::Arc;
use std::time::Duration;

use super::disk::write_gate::WriteGate;
use super::network::Peers;
use super::store::expiry_timers::ExpiryTimers;
use super::store::purge_floor::PurgeFloor;
use super::store::state_machine::Raft;
use super::store::watch_history::WatchHistory;

/// The handles that most parts of a running node need; cheap to clone.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) gate: Arc<WriteGate>,
    pub(super) floor: PurgeFloor,
    pub(super) history: Arc<WatchHistory>,
    pub(super) timers: Arc<ExpiryTimers>,
    pub(super) election_timeout: Duration,
}
