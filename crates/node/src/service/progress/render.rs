//! The progress as HTTP, the peers and systemd show it.

use std::time::Instant;

use super::{StartProgress, StartStage};
use crate::http::{self, AppState, NodePhase};
use crate::raft::MigrationProgress;
use crate::service::start_watchdog::StartWatchdog;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::protocol::api::responses::LiveMigration;
use aspen_migration::migration::progress::{Phase, Unit};

/// Where the progress of a start is reported: systemd, the watchdog and the API.
pub(in crate::service) struct ProgressSinks {
    pub(crate) notify: Notify,
    pub(crate) watchdog: StartWatchdog,
    pub(crate) app_state: AppState,
}

impl ProgressSinks {
    /// Call it for completed work, never from a timer: it keeps the watchdog from ending the start.
    pub(crate) fn report(&self, progress: &StartProgress) {
        if progress.stage() != StartStage::Replay {
            self.app_state
                .set(NodePhase::Migrating(progress.for_http()));
        }
        self.notify.status(&progress.for_systemd());
        self.watchdog.progress(progress.stage().name());
    }
}

/// Peers are told what was last reported to HTTP, so that they never wait for the migration's lock.
pub(in crate::service) fn progress_for_peers(app_state: &AppState) -> Option<MigrationProgress> {
    let NodePhase::Migrating(progress) = app_state.phase() else {
        return None;
    };
    Some(MigrationProgress {
        percent: progress.percent,
        seconds_left: progress.seconds_left,
    })
}

impl StartProgress {
    /// What HTTP, the journal and systemd say while the node serves.
    pub(crate) fn for_serving_node(&self) -> LiveMigration {
        LiveMigration {
            phase: self.shown().0.name().into(),
            percent: self.percent(),
            seconds_left: self.seconds_left,
            error: None,
        }
    }

    pub(super) fn for_http(&self) -> http::Progress {
        let (stage, work) = self.shown();
        let steps = Phase::ALL.into_iter().filter_map(|phase| self.step(phase));
        http::Progress {
            phase: stage.name(),
            percent: self.percent(),
            seconds_left: self.seconds_left,
            done: work.map_or(0, |work| work.done),
            total: work.map_or(0, |work| work.total),
            steps: work.map_or_else(Vec::new, |_| steps.collect()),
            files: self.files.clone(),
        }
    }

    /// `None` if the file of `phase` is not being migrated.
    fn step(&self, phase: Phase) -> Option<http::Step> {
        let bytes = if phase.is_log_phase() {
            self.log_bytes
        } else {
            self.redb_bytes
        };
        let work = self.phases.get(&phase);
        let took = work.map(|work| work.ended.unwrap_or_else(Instant::now) - work.since);
        (bytes > 0).then(|| http::Step {
            name: phase.name(),
            state: match work {
                None => "to_come",
                Some(work) if work.ended.is_some() => "done",
                Some(_) => "under_way",
            },
            done: work.map_or(0, |work| work.done),
            total: work.map_or(0, |work| work.total),
            seconds: took.unwrap_or_default().as_secs_f64(),
        })
    }

    pub(super) fn for_systemd(&self) -> String {
        if let Some(index) = self.replayed {
            return format!("Applying the Raft log: at entry {index}");
        }
        let verb = if self.stays_in_redb {
            "Converting"
        } else {
            "Migrating"
        };
        let (StartStage::Convert(phase), Some(work)) = self.shown() else {
            return format!("{verb}: inspecting the data");
        };
        let (unit, size) = match phase.unit() {
            Unit::Keys => ("keys", 1),
            Unit::Entries => ("entries", 1),
            Unit::Bytes => ("MiB", 1_u64 << 20),
        };
        let seconds = work.since.elapsed().as_secs_f64().max(0.001);
        let rate = work.done as f64 / seconds / size as f64;
        let amount = format!("{} of {} {unit}", work.done / size, work.total / size);
        let percent = self.percent();
        format!(
            "{verb} {percent} %: {}, {amount}, {rate:.0} {unit}/s",
            phase.name()
        )
    }
}
