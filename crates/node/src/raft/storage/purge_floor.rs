//! The last entry that may be purged from the Raft log, because the state machine holds it durably.
//!
//! openraft assumes that every snapshot is durable. That is wrong while the state machine [relies on the
//! log](crate::store::StateMachine::relies_on_log). So the floor rises only to an entry that the state
//! machine itself has reported as durable, and `log_storage` refuses a purge above the floor.

use std::sync::Arc;

use parking_lot::Mutex;

use aspen_base::model::raft_metadata::LogId;

/// A handle; its clones share the floor. At first, nothing may be purged.
#[derive(Clone, Debug, Default)]
pub(crate) struct PurgeFloor(Arc<Mutex<Option<u64>>>);

impl PurgeFloor {
    /// Records that a crash cannot take the state machine back behind `durable`.
    pub(crate) fn raise(&self, durable: Option<LogId>) {
        let mut floor = self.0.lock();
        *floor = (*floor).max(durable.map(|id| id.index));
    }

    /// Whether the entries up to `index` may be purged.
    pub(crate) fn allows(&self, index: u64) -> bool {
        *self.0.lock() >= Some(index)
    }
}
