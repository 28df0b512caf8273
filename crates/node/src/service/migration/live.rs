//! The worker of a live migration: a thread that runs while the node serves. It makes all transitions of
//! its state:
//!
//! | from | on | to |
//! |---|---|---|
//! | running | progress | running: it inspects, converts, and then catches up |
//! | running | the switch | no state, and the thread ends |
//! | running | an error | failed |
//! | failed | [`LiveCommand::Retry`] | running. A published copy is not made again |
//! | either | a stop | the thread ends; the next start goes on from the files |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use tokio::sync::watch;

use super::advice;
use super::reporter::Reporter;
use crate::http::AppState;
use crate::raft::Node;
use crate::service::error::NodeError;
use crate::service::progress::StartProgress;
use crate::service::reload::Configuration;
use crate::service::{Lifecycle, OpenStorage, migration_options};
use crate::store::{CatchUp, StateMachine};
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::os::{panics, threads};
use aspen_base::protocol::api::responses::LiveMigration;
use aspen_base::telemetry::events;
use aspen_migration::migration::live_state::{LiveCommand, LiveHandle};
use aspen_migration::migration::progress::{Control, MigrationEvent, Observer, Phase};
use aspen_migration::migration::{MigrationError, Prepared, live};
use aspen_migration::redb::check::CommitChoice;

/// A migration that is done within this time logs no progress.
const QUIET_TIME: Duration = Duration::from_secs(1);

impl Lifecycle {
    /// Call it once the log is replayed, and before clients are served. Without a live backend, the
    /// replay has finished what an earlier start may have begun.
    pub(in crate::service) async fn start_live_migration(
        &self,
        locked: &Arc<LockedDir>,
        node: &Node,
        storage: &OpenStorage,
    ) -> Result<(), NodeError> {
        let is_live = storage.state_machine.is_migrating();
        if is_live || !storage.state_machine.relies_on_log() {
            let dir = locked.dir().clone();
            let marked = blocking(move || live::mark_unfinished(&dir, is_live)).await;
            marked
                .map_err(|_| NodeError::Bug)?
                .map_err(MigrationError::from)?;
        }
        let Some(source_commit) = storage.state_machine.source_commit() else {
            return Ok(());
        };
        let worker = LiveWorker {
            state: watch::Sender::new(Some(StartProgress::default().for_serving_node())),
            reporter: Reporter::new(None, locked.dir()),
            configuration: Arc::clone(&self.configuration),
            locked: Arc::clone(locked),
            node: node.clone(),
            state_machine: Arc::clone(&storage.state_machine),
            source_commit,
            app_state: self.app_state.clone(),
            stop: Arc::clone(&self.stop),
        };
        let state = worker.state.subscribe();
        let (commands, inbox) = channel();
        let _ = self
            .app_state
            .live_handle()
            .set(LiveHandle { state, commands });
        threads::start("migration", move || worker.run(&inbox))?;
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

struct LiveWorker {
    /// Of the current attempt.
    reporter: Reporter,
    configuration: Arc<Configuration>,
    locked: Arc<LockedDir>,
    node: Node,
    state_machine: Arc<StateMachine>,
    /// The commit of the source that is served, and so must be copied.
    source_commit: CommitChoice,
    app_state: AppState,
    stop: Arc<AtomicBool>,
    /// Dropped last, since that tells a stop that the other handles are released.
    state: watch::Sender<Option<LiveMigration>>,
}

impl LiveWorker {
    fn run(mut self, inbox: &Receiver<LiveCommand>) {
        self.configuration.throttle.clone().adopt();
        let mut published = None;
        let mut is_retry = false;
        loop {
            match panics::contained(|| self.attempt(is_retry, &mut published)) {
                Ok(Ok(())) => return drop(self.state.send_replace(None)),
                _ if self.stop.load(Ordering::Relaxed) => return self.reporter.interrupted(),
                Ok(Err(error)) => self.fail(advice::for_failed_attempt(&error)),
                Err(panic) => self.fail(format!("a bug: {panic}")),
            }
            let Ok(LiveCommand::Retry) = inbox.recv() else {
                return;
            };
            self.reporter = Reporter::new(None, self.locked.dir());
            self.report_progress();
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
        let commit = self.source_commit;
        let copy = match published {
            Some(copy) => copy,
            None if is_retry => {
                // The advice may have been to change this setting.
                options.backup = self.configuration.current_migration().backup;
                published.insert(live::convert_again(
                    &self.locked,
                    &options,
                    commit,
                    &control,
                )?)
            }
            None => published.insert(live::convert_at(&self.locked, &options, commit, &control)?),
        };
        let advance = |part| {
            self.reporter.progress.lock().caught_up = Some(part);
            self.report_progress();
        };
        advance(0.0);
        let how = CatchUp {
            log: &|range, bytes| self.node.read_log(range, bytes),
            stop: &self.stop,
            progress: &|part| {
                advance(part);
                durable::test_pause_point("catch up", &self.locked.dir().sqlite());
            },
        };
        self.state_machine.switch_to(copy, how)?;
        live::mark_unfinished(self.locked.dir(), false).map_err(MigrationError::from)?;
        if let Some(record) = &copy.record {
            self.app_state.set_migration(record.clone());
        }
        self.reporter.completed(copy);
        events::storage_initialized(self.state_machine.backend());
        Ok(())
    }

    /// Stores the progress in the state. Logs each tenth of the whole.
    fn report_progress(&self) {
        let elapsed = self.reporter.began.elapsed();
        let share = self.configuration.throttle.percent();
        let client_work = self.state_machine.work_served();
        let mut progress = self.reporter.progress.lock();
        progress.estimate(elapsed, share, client_work);
        let now = progress.for_serving_node();
        let before = self.state.send_replace(Some(now.clone()));
        if before.is_some_and(|old| now.percent / 10 > old.percent / 10) && elapsed > QUIET_TIME {
            tracing::info!(target: "aspen::migration", "Serving, and {now}");
        }
    }

    fn fail(&self, cause: String) {
        let failed = LiveMigration {
            seconds_left: None,
            error: Some(cause),
            ..self.state.borrow().clone().unwrap_or_default()
        };
        tracing::error!(
            target: "aspen::migration",
            MESSAGE_ID = events::LIVE_MIGRATION_FAILED,
            ASPEN_SOURCE = %self.locked.dir().redb().display(),
            ASPEN_PHASE = &*failed.phase,
            "In the phase {}, {failed}",
            failed.phase
        );
        self.state.send_replace(Some(failed));
    }
}

impl Observer for LiveWorker {
    fn event(&self, event: &MigrationEvent<'_>) {
        self.reporter.event(event);
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        self.reporter.work(phase, done, total);
        self.report_progress();
    }
}
