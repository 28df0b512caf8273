//! The sizes of the node's files and the free space, for `/status` and `/health`. While the disk
//! hangs, both endpoints show the last known values.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use super::WriteGate;
use crate::blocking_pool::SIZES;
use crate::storage::disk_reserve::Free;
use crate::storage::{Sizes, StateMachine};

/// How long to wait for the disk. It normally answers in microseconds, and health checks time out
/// after one second.
const ANSWER_TIME: Duration = Duration::from_millis(100);

/// The sizes of the node's files, and the free space.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskUsage {
    pub(super) state_machine: Sizes,
    pub(super) log: u64,
    pub(super) free: Option<Free>,
}

/// Reads the disk usage, and keeps the last result.
pub(super) struct DiskUsageReader {
    state_machine: Arc<dyn StateMachine>,
    gate: Arc<WriteGate>,
    last: Arc<Mutex<DiskUsage>>,
}

impl DiskUsageReader {
    pub(super) fn of(state_machine: &Arc<dyn StateMachine>, gate: &Arc<WriteGate>) -> Self {
        Self {
            state_machine: Arc::clone(state_machine),
            gate: Arc::clone(gate),
            last: Arc::default(),
        }
    }

    /// The engine of the state machine.
    pub(super) fn backend(&self) -> &'static str {
        self.state_machine.backend()
    }

    /// The last known values.
    pub(super) fn last(&self) -> DiskUsage {
        *self.last.lock()
    }

    /// Asks the disk, and waits for [`ANSWER_TIME`] at most.
    pub(super) async fn refresh(&self) {
        let (machine, gate) = (Arc::clone(&self.state_machine), Arc::clone(&self.gate));
        let last = Arc::clone(&self.last);
        let asked = SIZES.run(move || {
            let usage = DiskUsage {
                state_machine: machine.sizes(),
                log: gate.log.file_bytes(),
                free: gate.space.free(),
            };
            *last.lock() = usage;
        });
        // A late answer is stored for the next caller.
        let _ = timeout(ANSWER_TIME, asked).await;
    }
}
