//! Step 4 of a start: the migration, on a thread of its own. Other nodes can query its progress.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::error::NodeError;
use super::signals::{Signal, Signals};
use super::status_reporter::Reporter;
use super::{Lifecycle, PROGRAM};
use crate::fs::lock::LockedDir;
use crate::http::NodePhase;
use crate::migration::progress::Control;
use crate::migration::{self, MigrationOptions, Prepared};
use crate::raft::{self, MigrationProgress};
use crate::threads;

impl Lifecycle {
    /// Prepares the data directory, and migrates it if necessary. Returns `None` if a stop was
    /// requested.
    pub(super) async fn migrate(
        &mut self,
        locked: &Arc<LockedDir>,
        signals: &mut Signals,
    ) -> Result<Option<Prepared>, NodeError> {
        let settings = self.settings();
        let options = MigrationOptions {
            backend: settings.cluster.storage_backend,
            backup: settings.migration.backup,
            keep_backups: settings.migration.keep_backups,
            verify: settings.migration.verify,
            config_file: self.configuration.loaded.file.clone(),
            program: PROGRAM.to_owned(),
        };
        let reporter = Arc::new(Reporter::new(
            self.notify.clone(),
            self.watchdog.clone(),
            self.app_state.clone(),
            locked.dir(),
        ));
        let (locked, stop) = (Arc::clone(locked), Arc::clone(&self.stop));
        let observer = Arc::clone(&reporter);
        let (done, mut finished) = oneshot::channel();
        threads::start("migration", move || {
            let control = Control {
                observer: observer.as_ref(),
                stop,
            };
            // The receiver outlives this thread, unless the process ends.
            let _ = done.send(migration::prepare(&locked, &options, &control));
        })?;
        let app_state = self.app_state.clone();
        let progress = move || match app_state.phase() {
            NodePhase::Migrating(progress) => Some(MigrationProgress {
                percent: progress.percent,
                seconds_left: progress.seconds_left,
            }),
            _ => None,
        };
        // Answers other nodes on the peer address with the progress. It is dropped when this
        // function returns, which frees the address for the node's own listener.
        let mut announcing =
            std::pin::pin!(raft::announce_migration(self.node_options(), progress));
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
            Ok(prepared) => {
                reporter.completed(&prepared);
                // A stop that came too late to stop the migration still stops the node.
                Ok(Some(prepared).filter(|_| !self.stop.load(Ordering::Relaxed)))
            }
            Err(error) if error.is_stop() => {
                reporter.interrupted();
                Ok(None)
            }
            Err(error) => {
                self.failed_in = Some(reporter.phase());
                Err(error.into())
            }
        }
    }
}
