//! Runs a live migration behind a node that serves: the copy, the catch-up and the switch. After a
//! failure it waits until an operator asks for another attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use super::error::NodeError;
use super::status_reporter::Reporter;
use super::{Lifecycle, migration_options};
use crate::format::wire::api::answers::LiveMigration;
use crate::fs::durable;
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::http::AppState;
use crate::migration::progress::Control;
use crate::migration::{MigrationError, MigrationOptions, Prepared, live};
use crate::os::blocking_pool::blocking;
use crate::os::exit::Exit;
use crate::os::{panics, threads};
use crate::raft::Node;
use crate::storage::{CatchUp, LiveEngine, StateMachine, StorageError};
use crate::telemetry::{Chain, events};

/// How often a failed migration looks for a request to try again, or to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Lifecycle {
    /// Call it once the log is replayed, and before clients are served. Without an `engine`, the
    /// replay has finished what an earlier start may have begun.
    pub(super) async fn start_live_migration(
        &mut self,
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
        let background = Background {
            locked: Arc::clone(locked),
            node: node.clone(),
            engine,
            app_state: self.app_state.clone(),
            stop: Arc::clone(&self.stop),
        };
        self.app_state.set_live_migration(Some(LiveMigration {
            phase: "inspect".into(),
            ..LiveMigration::default()
        }));
        let configuration = Arc::clone(&self.configuration);
        let (running, ended) = oneshot::channel();
        threads::start("migration", move || {
            configuration.throttle.clone().adopt();
            background.run(&migration_options(&configuration.loaded));
            drop((background, running));
        })?;
        self.live_migration_ended = Some(ended);
        Ok(())
    }

    /// Stops a live migration, and gives it a moment to remove its partial files. If it needs longer,
    /// the next start removes them.
    pub(super) async fn end_live_migration(&mut self) {
        if let Some(ended) = self.live_migration_ended.take() {
            self.stop.store(true, Ordering::Relaxed);
            let _ = tokio::time::timeout(threads::stop_within(), ended).await;
        }
    }
}

struct Background {
    locked: Arc<LockedDir>,
    node: Node,
    engine: Arc<LiveEngine>,
    app_state: AppState,
    stop: Arc<AtomicBool>,
}

impl Background {
    fn run(&self, options: &MigrationOptions) {
        let is_stopped = || self.stop.load(Ordering::Relaxed);
        let has_failed = || {
            self.app_state
                .live_migration()
                .is_some_and(|it| it.error.is_some())
        };
        let mut published = None;
        while !is_stopped() {
            let reporter = Reporter::live(self.app_state.clone(), self.locked.dir());
            match panics::contained(|| self.attempt(options, &reporter, &mut published)) {
                Ok(Ok(())) => return self.app_state.set_live_migration(None),
                _ if is_stopped() => return reporter.interrupted(),
                Ok(Err(error)) => self.report_failure(with_warning(&error)),
                Err(panic) => self.report_failure(format!("a bug: {panic}")),
            }
            while has_failed() && !is_stopped() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// `published` is the copy, once an attempt has come that far.
    fn attempt(
        &self,
        options: &MigrationOptions,
        reporter: &Reporter,
        published: &mut Option<Prepared>,
    ) -> Result<(), NodeError> {
        let control = Control {
            observer: reporter,
            stop: Arc::clone(&self.stop),
        };
        let copy = match published {
            Some(copy) => copy,
            None => published.insert(live::convert(&self.locked, options, &control)?),
        };
        reporter.catching_up(0.0);
        let how = CatchUp {
            log: &|range, bytes| self.node.read_log(range, bytes),
            stop: &self.stop,
            progress: &|part| {
                reporter.catching_up(part);
                durable::hold_point("catch up", &self.locked.dir().sqlite());
            },
        };
        self.engine.switch_to(copy, how)?;
        live::mark_unfinished(self.locked.dir(), false).map_err(MigrationError::from)?;
        if let Some(record) = &copy.record {
            self.app_state.set_migration(record.clone());
        }
        reporter.completed(copy);
        events::storage_initialized(self.engine.backend());
        Ok(())
    }

    fn report_failure(&self, error: String) {
        let failed = LiveMigration {
            error: Some(error),
            seconds_left: None,
            ..self.app_state.live_migration().unwrap_or_default()
        };
        tracing::error!(
            target: "aspen::migration",
            MESSAGE_ID = events::LIVE_MIGRATION_FAILED,
            ASPEN_SOURCE = %self.locked.dir().redb().display(),
            ASPEN_PHASE = &*failed.phase,
            "In the phase {}, {failed}",
            failed.phase
        );
        self.app_state.set_live_migration(Some(failed));
    }
}

/// The usual advice for a damaged file would lose the writes since the migration began.
fn with_warning(error: &NodeError) -> String {
    let warning = match error {
        NodeError::Storage(StorageError::Behind(_)) => {
            "do not stop the node before `aspenctl export` has saved its data; "
        }
        _ if error.message_id() == events::SOURCE_DAMAGED => {
            "read \"If the source is damaged\" in live-migration.md before you act; "
        }
        _ => "",
    };
    format!("{warning}{}", Chain(error))
}

/// The message of an error that ends the node. After an unfinished live migration, the usual cure
/// for a damaged file would lose the writes since.
pub(super) fn with_cure(error: &NodeError, dir: &DataDir) -> String {
    let text = Chain(error).to_string();
    let is_source = error.exit() == Exit::Data && text.contains(&*dir.redb().to_string_lossy());
    match is_source && durable::exists(&dir.live_migration_unfinished()) {
        true => text.replace(
            "restore it from a backup",
            "only the Raft log has the writes since the live migration began, so keep that, and \
             follow \"If the source is damaged\" in live-migration.md",
        ),
        false => text,
    }
}
