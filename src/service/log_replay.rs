//! After a crash, entries of the log are applied again. This module reports that to the service
//! manager, only when there is progress and never merely because time has passed.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::start_watchdog::StartWatchdog;
use crate::notify::Notify;
use crate::storage::StateMachine;

/// How often progress is checked.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether entries of the log are being applied.
pub(super) struct Replay {
    notify: Notify,
    watchdog: StartWatchdog,
    state_machine: Arc<dyn StateMachine>,
    seen: Cell<Option<u64>>,
}

impl Replay {
    pub(super) fn new(
        notify: Notify,
        watchdog: StartWatchdog,
        state_machine: Arc<dyn StateMachine>,
    ) -> Self {
        watchdog.step("replay");
        let seen = Cell::new(applied(state_machine.as_ref()));
        Self {
            notify,
            watchdog,
            state_machine,
            seen,
        }
    }

    /// Called every [`INTERVAL`].
    pub(super) fn report_progress(&self) {
        let now = applied(self.state_machine.as_ref());
        if let Some(index) = now
            && self.seen.replace(now) != now
        {
            self.notify
                .status(&format!("Applying the Raft log: at entry {index}"));
            self.watchdog.progress("replay");
        }
    }
}

fn applied(state_machine: &dyn StateMachine) -> Option<u64> {
    let applied = state_machine.applied().ok()?;
    applied.last_applied.map(|id| id.index)
}
