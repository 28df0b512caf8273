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
use super::preflight::{Occasion, Preflight};
use super::progress::{Stage, for_peers};
use super::signals::{Signal, Signals};
use super::{Lifecycle, migration_options, node_options};
use crate::config::LoadedConfig;
use crate::config::settings::MigrationMode;
use crate::fs::lock::LockedDir;
use crate::fs::{durable, names};
use crate::migration::live::Begun;
use crate::migration::progress::Control;
use crate::migration::{self, MigrationError};
use crate::os::threads;
use crate::raft::missing_state::{self, Beginning};
use crate::raft::{self, Options};
use crate::telemetry::events;

impl Lifecycle {
    /// Prepares the data directory, and migrates it if necessary. Returns `None` if a stop was
    /// requested.
    pub(super) async fn migrate(
        &mut self,
        locked: &Arc<LockedDir>,
        signals: &mut Signals,
    ) -> Result<Option<Begun>, NodeError> {
        let (configuration, node) = (
            Arc::clone(&self.configuration),
            node_options(&self.configuration.loaded),
        );
        self.watchdog.step(Stage::Inspect.name());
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
            let _ = done.send(prepare(&locked, &configuration.loaded, &node, &control));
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
            Ok(begun) => {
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

/// Runs the preflight, and then [`migration::prepare`].
fn prepare(
    locked: &LockedDir,
    loaded: &LoadedConfig,
    node: &Options,
    control: &Control<'_>,
) -> Result<Begun, NodeError> {
    let (dir, options) = (locked.dir(), migration_options(loaded));
    let found = Preflight::run(loaded, Occasion::Start, Arc::clone(&control.stop));
    if let Some(refusal) = NodeError::of_all(found.obstacles) {
        return Err(if control.stopped() {
            MigrationError::Stopped.into()
        } else {
            refusal
        });
    }
    if let Some(warning) = found.never_formed {
        tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::LEGACY_NEVER_FORMED,
            ASPEN_DATA_DIR = %dir.path().display(),
            "{warning}"
        );
    }
    let begun = match loaded.settings.migration.mode {
        MigrationMode::Live => migration::live::begin(locked, &options, node.log_keep, control)?,
        MigrationMode::Offline => {
            let prepared = migration::prepare_keeping(locked, &options, node.log_keep, control)?;
            Begun::Prepared(prepared.into())
        }
    };
    log_beginning(&found.beginning, dir.path());
    // The permission holds for one start. It must not cover a later loss.
    let marker = dir.path().join(names::START_EMPTY);
    if durable::exists(&marker) {
        let removed = durable::remove(&marker).and_then(|_| durable::fsync_parent(&marker));
        removed.map_err(MigrationError::from)?;
    }
    let migrates = !matches!(&begun, Begun::Prepared(prepared) if !prepared.migrated_now);
    if let Some(file) = loaded
        .regular_file()
        .filter(|_| migrates && options.config_file.is_none())
    {
        let file = file.display();
        tracing::info!(target: "aspen::migration", "{file} names other data, and stays as it is");
    }
    Ok(begun)
}

fn log_beginning(beginning: &Beginning, dir: &Path) {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let dir = dir.display();
    match beginning {
        Beginning::Usual | Beginning::Refused(_) => {}
        Beginning::FromLog(missing) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::STATE_MACHINE_MISSING,
            ASPEN_PATH = %missing.display(),
            "{} is missing, and is made again from the Raft log",
            missing.display()
        ),
        Beginning::Empty(signs) if signs.is_empty() => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}"
        ),
        Beginning::Empty(signs) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::EMPTY_START,
            ASPEN_DATA_DIR = %dir,
            "Starting with an empty store in {dir}, although there are signs of data: {}",
            missing_state::listed(signs)
        ),
    }
}
