//! Step 4 of a start: the migration, on a thread of its own. Other nodes can query its progress.
//!
//! - `live`: the rest of a live migration, beside step 7. `advice`: its ways out of a failure.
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
use super::preflight;
use super::progress::{StartStage, for_peers};
use super::signals::{Signal, Signals};
use super::{Lifecycle, migration_options, node_options};
use crate::config::LoadedConfig;
use crate::fs::durable;
use crate::fs::lock::LockedDir;
use crate::http::EmptyStart;
use crate::migration::MigrationError;
use crate::migration::executor::Executor;
use crate::migration::live::Begun;
use crate::migration::planner::plan::Beginning;
use crate::migration::planner::request::PlanCaller;
use crate::migration::planner::wording;
use crate::migration::progress::Control;
use crate::os::threads;
use crate::raft;
use crate::telemetry::events;

impl Lifecycle {
    /// Prepares the data directory, and migrates it if necessary. Returns `None` if a stop was
    /// requested.
    pub(super) async fn migrate(
        &mut self,
        locked: &Arc<LockedDir>,
        signals: &mut Signals,
    ) -> Result<Option<Begun>, NodeError> {
        let configuration = Arc::clone(&self.configuration);
        self.watchdog.step(StartStage::Inspect.name());
        let reporter = Arc::new(Reporter::new(Some(self.audience()), locked.dir()));
        let (locked, stop) = (Arc::clone(locked), Arc::clone(&self.stop));
        let observer = Arc::clone(&reporter);
        let (done, mut finished) = oneshot::channel();
        threads::start("migration", move || {
            let control = Control {
                observer: observer.as_ref(),
                stop,
            };
            // The receiver outlives this thread, unless the process ends.
            let _ = done.send(prepare(&locked, &configuration.loaded, &control));
        })?;
        let app_state = self.app_state.clone();
        // Answers other nodes on the peer address with the progress. It is dropped when this
        // function returns, which frees the address for the node's own listener.
        let mut announcing = std::pin::pin!(raft::answer_while_migrating(
            node_options(&self.configuration.loaded),
            move || for_peers(&app_state)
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
            Ok(ReadyToOpen {
                begun,
                waits_for_leader,
                empty_start,
            }) => {
                if let Some(start) = empty_start {
                    self.app_state.set_empty_start(start);
                }
                self.waits_for_leader = waits_for_leader;
                if let Begun::Prepared(prepared) = &begun {
                    reporter.completed(prepared);
                }
                // A stop that came too late to stop the migration still stops the node.
                Ok(Some(begun).filter(|_| !self.stop.load(Ordering::Relaxed)))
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

/// The result of the steps before the node serves.
struct ReadyToOpen {
    begun: Begun,
    waits_for_leader: bool,
    empty_start: Option<EmptyStart>,
}

/// Plans the start, and does its steps up to the one that opens storage.
fn prepare(
    locked: &LockedDir,
    loaded: &LoadedConfig,
    control: &Control<'_>,
) -> Result<ReadyToOpen, NodeError> {
    let dir = locked.dir();
    let (plan, obstacles) = preflight::run(loaded, PlanCaller::Start, Arc::clone(&control.stop));
    if let Some(refusal) = NodeError::of_all(obstacles) {
        return Err(if control.stopped() {
            MigrationError::Stopped.into()
        } else {
            refusal
        });
    }
    for warning in &plan.warnings {
        messages::warn(warning, dir);
    }
    let options = migration_options(loaded);
    let mut executor = Executor::new(dir, &options, control);
    executor.log_keep = loaded.settings.raft.log_keep;
    // One of the steps removes the file.
    let is_intended = durable::exists(&dir.start_empty());
    let begun = executor.begin(plan.before_serving())?;
    log_beginning(&plan.beginning, dir.path(), is_intended);
    let migrates = !matches!(&begun, Begun::Prepared(prepared) if !prepared.migrated_now);
    if let Some(file) = loaded
        .regular_file()
        .filter(|_| migrates && options.config_file.is_none())
    {
        let file = file.display();
        tracing::info!(target: "aspen::migration", "{file} names other data, and stays as it is");
    }
    let empty_start = match &plan.beginning {
        Beginning::Empty(signs) if !signs.is_empty() && !is_intended => Some(EmptyStart {
            signs: wording::listed(signs),
            joins: loaded.settings.cluster.join,
        }),
        _ => None,
    };
    Ok(ReadyToOpen {
        begun,
        waits_for_leader: plan.waits_for_leader,
        empty_start,
    })
}

/// A missing state machine is no cause for a warning if it `is_intended`.
fn log_beginning(beginning: &Beginning, dir: &Path, is_intended: bool) {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let dir = dir.display();
    match beginning {
        Beginning::Usual => {}
        Beginning::FromLog(missing) if is_intended => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::STATE_MACHINE_MISSING,
            ASPEN_PATH = %missing.display(),
            "Rebuilding {} from the Raft log",
            missing.display()
        ),
        Beginning::FromLog(missing) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::STATE_MACHINE_MISSING,
            ASPEN_PATH = %missing.display(),
            "{} is missing, and is made again from the Raft log",
            missing.display()
        ),
        Beginning::Empty(signs) if signs.is_empty() || is_intended => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}"
        ),
        Beginning::Empty(signs) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}, although data was found in {}",
            wording::listed(signs)
        ),
    }
}
