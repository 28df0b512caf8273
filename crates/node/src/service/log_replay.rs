//! After a crash, entries of the log are applied again. This module reports that to the service
//! manager, only when there is progress and never merely because time has passed. It also reports
//! when the replay waits for a lock that another process holds.

use std::sync::Arc;
use std::time::Duration;

use super::Lifecycle;
use super::progress::{StartProgress, StartStage};
use crate::http::NodePhase;
use crate::raft::{LockReport, Options};
use crate::store::StateMachine;

/// How often progress is checked.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// Checks whether entries of the log are being applied.
pub(super) struct ReplayWatcher<'a> {
    service: &'a Lifecycle,
    state_machine: Arc<StateMachine>,
    lock: LockReport,
    was_locked: bool,
    /// As of the previous check.
    progress: StartProgress,
}

impl<'a> ReplayWatcher<'a> {
    /// Tells the start's watchdog that the replay begins, for a node that starts with `options`.
    pub(super) fn new(
        service: &'a Lifecycle,
        state_machine: Arc<StateMachine>,
        options: &Options,
    ) -> Self {
        service.watchdog.step(StartStage::Replay.name());
        let mut progress = StartProgress::default();
        progress.replayed = applied_index(state_machine.as_ref());
        Self {
            service,
            progress,
            state_machine,
            lock: options.lock_report.clone(),
            was_locked: false,
        }
    }

    /// Reports newly applied entries, or a wait for a lock. Call it every [`INTERVAL`].
    pub(super) fn report_progress(&mut self) {
        let service = self.service;
        if let Some(lock) = self.lock.current() {
            if !std::mem::replace(&mut self.was_locked, true) {
                service.watchdog.step("wait for another process's lock");
            }
            service.notify.status(&format!("Waiting: {lock}"));
            service.app_state.set(NodePhase::Locked(lock));
            return;
        }
        if std::mem::take(&mut self.was_locked) {
            service.watchdog.step(StartStage::Replay.name());
            service.app_state.set(NodePhase::Starting);
        }
        let current = applied_index(self.state_machine.as_ref());
        if current.is_some() && current != self.progress.replayed {
            self.progress.replayed = current;
            service.progress_sinks().report(&self.progress);
        }
    }
}

fn applied_index(state_machine: &StateMachine) -> Option<u64> {
    state_machine.applied().last_applied.map(|id| id.index)
}
