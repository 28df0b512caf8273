//! The owner of a live migration: a thread behind a node that serves. It makes all transitions of
//! the [`LiveState`]:
//!
//! | from | on | to |
//! |---|---|---|
//! | `Running` | progress | `Running`: it inspects, converts, and then catches up |
//! | `Running` | the switch | `Switched`, and the thread ends |
//! | `Running` | an error | `Failed` |
//! | `Failed` | [`LiveCommand::Retry`] | `Running`. A published copy is not made again |
//! | either | a stop | the thread ends; the next start goes on from the files |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::advice;
use super::reporter::Reporter;
use super::time_left::TimeLeft;
use crate::fs::durable;
use crate::fs::lock::LockedDir;
use crate::http::AppState;
use crate::migration::live_state::{LiveCommand, LiveHandle, LiveStage, LiveState};
use crate::migration::progress::{Control, MigrationEvent, Observer, Phase};
use crate::migration::{MigrationError, Prepared, live};
use crate::os::blocking_pool::blocking;
use crate::os::{panics, threads};
use crate::raft::Node;
use crate::service::error::NodeError;
use crate::service::reload::Configuration;
use crate::service::{Lifecycle, migration_options};
use crate::storage::{CatchUp, LiveEngine, StateMachine};
use crate::telemetry::events;

/// The share of the catch-up in the progress. The true one depends on the load.
const CATCH_UP_PERCENT: f64 = 10.0;
/// A migration that is done within this time logs no progress.
const QUIET_TIME: Duration = Duration::from_secs(1);
const BEGUN: LiveState = LiveState::Running {
    stage: LiveStage::Inspect,
    percent: 0,
    seconds_left: None,
};

impl Lifecycle {
    /// Call it once the log is replayed, and before clients are served. Without an `engine`, the
    /// replay has finished what an earlier start may have begun.
    pub(in crate::service) async fn start_live_migration(
        &self,
        locked: &Arc<LockedDir>,
        (node, state_machine): (&Node, &Arc<dyn StateMachine>),
        engine: Option<Arc<LiveEngine>>,
    ) -> Result<(), NodeError> {
        let (dir, is_live) = (locked.dir().clone(), engine.is_some());
        if is_live || !state_machine.relies_on_log() {
            let marked = blocking(move || live::mark_unfinished(&dir, is_live)).await;
            marked
                .map_err(|_| NodeError::Bug)?
                .map_err(MigrationError::from)?;
        }
        let Some(engine) = engine else {
            return Ok(());
        };
        let owner = LiveOwner {
            state: watch::Sender::new(BEGUN),
            reporter: Reporter::live(locked.dir()),
            time_left: Mutex::default(),
            configuration: Arc::clone(&self.configuration),
            locked: Arc::clone(locked),
            node: node.clone(),
            engine,
            app_state: self.app_state.clone(),
            stop: Arc::clone(&self.stop),
        };
        let (state, (commands, inbox)) = (owner.state.subscribe(), channel());
        let _ = self
            .app_state
            .live_handle()
            .set(LiveHandle { state, commands });
        threads::start("migration", move || owner.run(&inbox))?;
        Ok(())
    }

    /// Stops a live migration, and gives it a moment to remove its partial files. If it needs longer,
    /// the next start removes them.
    pub(in crate::service) async fn end_live_migration(&self) {
        if let Some(mut live) = self.app_state.live_handle().get().cloned() {
            self.stop.store(true, Ordering::Relaxed);
            let _ = live.commands.send(LiveCommand::Stop);
            let _ =
                tokio::time::timeout(threads::stop_within(), live.state.wait_for(|_| false)).await;
        }
    }
}

struct LiveOwner {
    /// Of the current attempt.
    reporter: Reporter,
    time_left: Mutex<TimeLeft>,
    configuration: Arc<Configuration>,
    locked: Arc<LockedDir>,
    node: Node,
    engine: Arc<LiveEngine>,
    app_state: AppState,
    stop: Arc<AtomicBool>,
    /// Dropped last, since that tells a stop that the other handles are released.
    state: watch::Sender<LiveState>,
}

impl LiveOwner {
    fn run(mut self, inbox: &Receiver<LiveCommand>) {
        self.configuration.throttle.clone().adopt();
        let (mut published, mut is_retry) = (None, false);
        loop {
            match panics::contained(|| self.attempt(is_retry, &mut published)) {
                Ok(Ok(())) => return drop(self.state.send_replace(LiveState::Switched)),
                _ if self.stop.load(Ordering::Relaxed) => return self.reporter.interrupted(),
                Ok(Err(error)) => self.fail(advice::for_failed_attempt(&error)),
                Err(panic) => self.fail(format!("a bug: {panic}")),
            }
            match inbox.recv() {
                Ok(LiveCommand::Retry) => self.state.send_replace(BEGUN),
                Ok(LiveCommand::Stop) | Err(_) => return,
            };
            (self.reporter, self.time_left) = (Reporter::live(self.locked.dir()), Mutex::default());
            is_retry = true;
        }
    }

    /// `published` is the copy, once an attempt has come that far.
    fn attempt(&self, is_retry: bool, published: &mut Option<Prepared>) -> Result<(), NodeError> {
        let control = Control {
            observer: self,
            stop: Arc::clone(&self.stop),
        };
        let mut options = migration_options(&self.configuration.loaded);
        let copy = match published {
            Some(copy) => copy,
            None if is_retry => {
                // The advice may have been to change these.
                let now = self.configuration.current_migration();
                (options.backup, options.verify) = (now.backup, now.verify);
                published.insert(live::convert_again(&self.locked, &options, &control)?)
            }
            None => published.insert(live::convert(&self.locked, &options, &control)?),
        };
        self.reporter.catches_up();
        let advance = |part| {
            self.advance(
                LiveStage::CatchUp,
                part,
                100.0 - CATCH_UP_PERCENT * (1.0 - part),
            )
        };
        advance(0.0);
        let how = CatchUp {
            log: &|range, bytes| self.node.read_log(range, bytes),
            stop: &self.stop,
            progress: &|part| {
                advance(part);
                durable::hold_point("catch up", &self.locked.dir().sqlite());
            },
        };
        self.engine.switch_to(copy, how)?;
        live::mark_unfinished(self.locked.dir(), false).map_err(MigrationError::from)?;
        if let Some(record) = &copy.record {
            self.app_state.set_migration(record.clone());
        }
        self.reporter.completed(copy);
        events::storage_initialized(self.engine.backend());
        Ok(())
    }

    /// This `part` of `stage` is done. Logs each tenth of the whole.
    fn advance(&self, stage: LiveStage, part: f64, percent: f64) {
        let (elapsed, share) = (
            self.reporter.elapsed(),
            self.configuration.throttle.percent(),
        );
        let seconds_left = (self.time_left.lock()).estimate(
            (stage, share),
            elapsed,
            part,
            self.engine.work_served(),
        );
        #[allow(clippy::cast_possible_truncation)] // 0 to 99 after the clamp
        let percent = percent.clamp(0.0, 99.0) as u8;
        let now = LiveState::Running {
            stage,
            percent,
            seconds_left,
        };
        if let (Some(now), Some(before)) = (now.report(), self.state.send_replace(now).report())
            && now.percent / 10 > before.percent / 10
            && elapsed > QUIET_TIME
        {
            tracing::info!(target: "aspen::migration", "Serving, and {now}");
        }
    }

    fn fail(&self, cause: String) {
        let LiveState::Running { stage, percent, .. } = *self.state.borrow() else {
            return;
        };
        let state = LiveState::Failed {
            stage,
            percent,
            cause,
        };
        let failed = state.report().unwrap_or_default();
        tracing::error!(
            target: "aspen::migration",
            MESSAGE_ID = events::LIVE_MIGRATION_FAILED,
            ASPEN_SOURCE = %self.locked.dir().redb().display(),
            ASPEN_PHASE = &*failed.phase,
            "In the phase {}, {failed}",
            failed.phase
        );
        self.state.send_replace(state);
    }
}

impl Observer for LiveOwner {
    fn event(&self, event: &MigrationEvent<'_>) {
        self.reporter.event(event);
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        self.reporter.work(phase, done, total);
        if let Some((phase, part, percent)) = self.reporter.progress() {
            let percent = percent * (1.0 - CATCH_UP_PERCENT / 100.0);
            self.advance(LiveStage::Convert(phase), part, percent);
        }
    }
}
