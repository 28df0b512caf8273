//! Runs the migration of a start on a thread of its own. Other nodes can query its progress.
//!
//! - `live`: the rest of a live migration, while the node serves.
//! - `advice`: what the operator can do after a failure.
//! - `reporter`, `messages`: what is reported.

pub(super) mod advice;
mod live;
mod messages;
mod reporter;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use self::reporter::Reporter;
use super::error::NodeError;
use super::progress::{StartStage, progress_for_peers};
use super::signals::{Signal, Signals};
use super::{Lifecycle, migration_options, node_options, start_checks};
use crate::http::EmptyStart;
use crate::raft;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::os::threads;
use aspen_base::telemetry::events;
use aspen_migration::migration::detect::plan::{InitialState, StartPlan};
use aspen_migration::migration::detect::request::PlanCaller;
use aspen_migration::migration::executor::Executor;
use aspen_migration::migration::live::StorageToOpen;
use aspen_migration::migration::progress::Control;
use aspen_migration::migration::{MigrationError, detect};

/// The work of the migration thread. Its methods block.
pub(super) struct MigrationTask<'a> {
    locked: &'a LockedDir,
    loaded: &'a LoadedConfig,
    control: Control<'a>,
}

/// Data files that storage may open, and what the plan has decided about the node.
pub(super) struct ReadyToOpen {
    pub(super) to_open: StorageToOpen,
    pub(super) waits_for_leader: bool,
    /// Set if the node starts empty although data was found elsewhere.
    empty_start: Option<EmptyStart>,
}

impl MigrationTask<'_> {
    /// Detects what the data directory holds, such as a legacy redb file, and plans the start. Fails
    /// if the checks find a problem.
    pub(super) fn detect_and_plan(&self) -> Result<StartPlan, NodeError> {
        let stop = Arc::clone(&self.control.stop);
        let (plan, errors) = start_checks::run(self.loaded, PlanCaller::Start, stop);
        if let Some(error) = NodeError::combine(errors) {
            if self.control.stopped() {
                return Err(MigrationError::Stopped.into());
            }
            return Err(error);
        }
        for warning in &plan.warnings {
            messages::warn(warning, self.locked.dir());
        }
        Ok(plan)
    }

    /// Executes `plan` up to the point where storage can be opened. That may clean up, create an empty
    /// state machine, or run the whole migration, unless it is a live one.
    pub(super) fn execute_plan(&self, plan: &StartPlan) -> Result<ReadyToOpen, NodeError> {
        // Not earlier: a start that is refused changes nothing.
        super::private_files::close_secrets(self.loaded);
        let dir = self.locked.dir();
        let settings = &self.loaded.settings;
        let options = migration_options(self.loaded);
        // One of the steps removes this file.
        let may_start_empty = durable::exists(&dir.start_empty());

        // First, because the steps remove what has allowed the change.
        if let Some(record) = plan.record.clone() {
            super::record_cluster::write(record, self.loaded, false);
        }

        let mut executor = Executor::new(dir, &options, &self.control);
        executor.log_keep = settings.raft.log_keep;
        executor.execute(plan.before_serving())?;
        let to_open = executor.into_storage_to_open();

        log_initial_state(&plan.initial_state, dir.path(), may_start_empty);
        let migrates = match &to_open {
            StorageToOpen::Prepared(prepared) => prepared.migrated_now,
            StorageToOpen::Live(_) => true,
        };
        if migrates
            && options.config_file.is_none()
            && let Some(file) = self.loaded.regular_file()
        {
            let file = file.display();
            tracing::info!(target: "aspen::migration", "{file} names other data, and stays as it is");
        }
        let empty_start = match &plan.initial_state {
            InitialState::Empty(prior_data) if !prior_data.is_empty() && !may_start_empty => {
                Some(EmptyStart {
                    prior_data: detect::messages::listed(prior_data),
                    joins: settings.cluster.join,
                })
            }
            _ => None,
        };
        Ok(ReadyToOpen {
            to_open,
            waits_for_leader: plan.waits_for_leader,
            empty_start,
        })
    }
}

impl Lifecycle {
    /// Runs `work` on a new thread. Meanwhile the event loop handles signals, and reports the progress
    /// to other nodes. Returns `None` if a stop was requested.
    pub(super) async fn on_migration_thread(
        &mut self,
        locked: &Arc<LockedDir>,
        signals: &mut Signals,
        work: fn(&MigrationTask<'_>) -> Result<ReadyToOpen, NodeError>,
    ) -> Result<Option<ReadyToOpen>, NodeError> {
        self.watchdog.step(StartStage::Inspect.name());
        let reporter = Arc::new(Reporter::new(Some(self.progress_sinks()), locked.dir()));
        let configuration = Arc::clone(&self.configuration);
        let locked = Arc::clone(locked);
        let stop = Arc::clone(&self.stop);
        let observer = Arc::clone(&reporter);
        let (done, mut finished) = oneshot::channel();
        threads::start("migration", move || {
            let task = MigrationTask {
                locked: &locked,
                loaded: &configuration.loaded,
                control: Control {
                    observer: observer.as_ref(),
                    stop,
                },
            };
            // The receiver outlives this thread, unless the process ends.
            let _ = done.send(work(&task));
        })?;

        let app_state = self.app_state.clone();
        // Answers other nodes on the peer address with the progress. It is dropped when this
        // function returns, which frees the address for the node's own listener.
        let mut announcing = std::pin::pin!(raft::respond_while_migrating(
            node_options(&self.configuration.loaded),
            move || progress_for_peers(&app_state)
        ));
        let result = loop {
            tokio::select! {
                result = &mut finished => break result,
                never = &mut announcing => match never {},
                signal = signals.next() => match signal {
                    Signal::Stop(cause) => self.begin_stop(cause),
                    Signal::Reload => self.reload(),
                },
            }
        };

        // The channel fails only if the migration's thread panicked. The panic is logged already.
        match result.map_err(|_| NodeError::Bug)? {
            Ok(mut files) => {
                if let Some(start) = files.empty_start.take() {
                    self.app_state.set_empty_start(start);
                }
                if let StorageToOpen::Prepared(prepared) = &files.to_open {
                    reporter.completed(prepared);
                }
                // A stop that came too late to stop the migration still stops the node.
                if self.stop.load(Ordering::Relaxed) {
                    return Ok(None);
                }
                Ok(Some(files))
            }
            Err(NodeError::Migration(error)) if error.is_stop() => {
                reporter.interrupted();
                Ok(None)
            }
            Err(error) => {
                self.failed_in = Some(reporter.stage());
                Err(error)
            }
        }
    }
}

/// A missing state machine is no cause for a warning if it `is_intended`.
fn log_initial_state(initial_state: &InitialState, dir: &Path, is_intended: bool) {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let dir = dir.display();
    match initial_state {
        InitialState::Existing => {}
        InitialState::ReplayLog(missing) if is_intended => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::STATE_MACHINE_MISSING,
            ASPEN_PATH = %missing.display(),
            "Rebuilding {} from the Raft log",
            missing.display()
        ),
        InitialState::ReplayLog(missing) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::STATE_MACHINE_MISSING,
            ASPEN_PATH = %missing.display(),
            "{} is missing, and is made again from the Raft log",
            missing.display()
        ),
        InitialState::Empty(prior_data) if prior_data.is_empty() || is_intended => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}"
        ),
        InitialState::Empty(prior_data) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}, although data was found in {}",
            detect::messages::listed(prior_data)
        ),
    }
}
