//! `aspen-node`: the node's lifecycle. Begin with `start_order`, where one function calls all steps.
//!
//! - `setup`: loads the configuration and sets up logging, before the first step.
//! - `start_steps`, `http_server`, `migration`, `serve`, `stop`: the steps.
//! - `http_socket`: keeps the API's socket open across a restart.
//! - `log_replay`: watches the replay of the Raft log.
//! - `page_checksums`: waits while a database gets them.
//! - `start_checks`: all checks before the first change, and the dry run that prints their result.
//! - `progress`: how far a migration or a replay is, for all who ask.
//! - `arguments`, `environment`, `reload`: the command line, the variables and the configuration.
//! - `api_protection`: what other members learn of the configuration.
//! - `private_files`: closes the files with data or secrets to other users.
//! - `record_cluster`, `record_members`: keep the cluster's ID and its members outside the data directory.
//! - `signals`: requests to stop or to reload. `start_watchdog`: detects a start that hangs.
//! - `error`: why a node ends with an error. `failure`: reports that error.
//!
//! This file holds the state that the steps share.

mod api_protection;
mod arguments;
mod environment;
mod error;
mod failure;
mod http_server;
mod http_socket;
mod log_replay;
mod migration;
mod own_credentials;
mod page_checksums;
mod private_files;
mod progress;
mod record_cluster;
mod record_members;
mod reload;
mod serve;
mod setup;
mod signals;
mod start_checks;
mod start_order;
mod start_steps;
mod start_watchdog;
mod stop;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

pub use self::arguments::NodeArguments;
use self::progress::{ProgressSinks, StartStage};
use self::reload::Configuration;
pub use self::signals::hold_signals;
use self::start_checks::check_manual_start;
pub use self::start_checks::dry_run_result::{DryRunResult, refusal_in_legacy_unit};
pub use self::start_order::run;
use self::start_watchdog::StartWatchdog;
use crate::http::AppState;
use crate::raft;
use crate::store::StateMachine;
use aspen_base::config::LoadedConfig;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Backend;
use aspen_base::fs::names::DataDir;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::telemetry::events;
use aspen_migration::migration::MigrationOptions;

/// Name and version, for the record of a migration.
const PROGRAM: &str = concat!("aspen-node ", env!("CARGO_PKG_VERSION"));

/// The state that the steps share, from the end of the setup to the exit.
struct Lifecycle {
    configuration: Arc<Configuration>,
    notify: Notify,
    watchdog: StartWatchdog,
    app_state: AppState,
    /// Set when a stop is requested. The migration polls it.
    stop: Arc<AtomicBool>,
    began: Instant,
    /// The stage in which a migration failed.
    failed_in: Option<StartStage>,
}

/// The open state machine, and what the later steps need to know about it.
struct OpenStorage {
    state_machine: Arc<StateMachine>,
    /// The backend when it was opened. A live migration changes that of `state_machine`.
    backend: Backend,
    /// See [`raft::Options::waits_for_leader`]. The plan of the start decides it.
    waits_for_leader: bool,
}

impl Lifecycle {
    fn new(configuration: Configuration, notify: Notify, watchdog: StartWatchdog) -> Self {
        Self {
            configuration: Arc::new(configuration),
            notify,
            watchdog,
            app_state: AppState::default(),
            stop: Arc::default(),
            began: Instant::now(),
            failed_in: None,
        }
    }

    fn settings(&self) -> &Settings {
        &self.configuration.loaded.settings
    }

    fn data_dir(&self) -> DataDir {
        DataDir::new(&self.settings().node.data_dir)
    }

    fn progress_sinks(&self) -> ProgressSinks {
        ProgressSinks {
            notify: self.notify.clone(),
            watchdog: self.watchdog.clone(),
            app_state: self.app_state.clone(),
        }
    }

    /// Sets the stop flag, and tells the journal and the service manager that the node stops.
    fn begin_stop(&self, cause: &'static str) {
        self.stop.store(true, Ordering::Relaxed);
        tracing::info!(
            target: "aspen::service",
            MESSAGE_ID = events::NODE_STOPPING,
            ASPEN_CAUSE = cause,
            "Stopping on {cause}"
        );
        self.notify.stopping("Stopping");
    }

    /// Reloads the configuration in the background, while the node is still starting.
    fn reload(&self) {
        let configuration = Arc::clone(&self.configuration);
        let app_state = self.app_state.clone();
        tokio::spawn(blocking(move || configuration.reload(None, &app_state)));
    }
}

fn node_options(loaded: &LoadedConfig) -> raft::Options {
    let settings = &loaded.settings;
    let members = settings.cluster.initial_members.iter();
    raft::Options {
        id: settings.node.id,
        members: members
            .map(|(id, member)| (*id, member.peer.clone()))
            .collect(),
        join: settings.cluster.join,
        peer_listen: settings.cluster.peer_listen,
        protection: settings.cluster.protection(),
        election_timeout: settings.raft.election_timeout,
        heartbeat: settings.raft.heartbeat,
        compare: settings.raft.compare,
        scrub: settings.raft.scrub(),
        log_keep: settings.raft.log_keep,
        readers: usize::try_from(settings.cluster.sqlite.pool_size).unwrap_or(1),
        transport: match settings.cluster.protection() {
            Some(_) => Arc::new(raft::Tcp),
            None => Arc::new(raft::OwnUserTcp),
        },
        lock_report: raft::LockReport::default(),
        disk: None,
        http: None,
        api_protection: None,
        predecessors: raft::Predecessors::default(),
        position: None,
        expects_peers: loaded.has_peer_settings(),
        waits_for_leader: false,
    }
}

fn migration_options(loaded: &LoadedConfig) -> MigrationOptions {
    let settings = &loaded.settings;
    MigrationOptions {
        backend: settings.cluster.storage_backend,
        backup: settings.migration.backup,
        keep_backups: settings.migration.keep_backups,
        verify: settings.migration.verify,
        config_file: check_manual_start::config_file_to_rewrite(loaded).map(Path::to_owned),
        program: PROGRAM.to_owned(),
    }
}
