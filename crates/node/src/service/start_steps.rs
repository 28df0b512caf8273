//! The steps of a start that need no module of their own. `start_order` calls them.

use std::sync::Arc;

use tokio::runtime::Runtime;

use super::api_protection::open_api_notice;
use super::error::NodeError;
use super::http_server::HttpServer;
use super::log_replay::{self, ReplayWatcher};
use super::migration::ReadyToOpen;
use super::serve::{self, ReadyStatus};
use super::signals::{Signal, Signals};
use super::{Lifecycle, OpenStorage, node_options, private_files, record_cluster, start_checks};
use crate::http::NodePhase;
use crate::raft::{self, Node, StartError};
use crate::store::{self, StateMachine, StorageError, disk_reserve};
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_base::os::blocking_pool::{MAX_THREADS, blocking};
use aspen_base::os::system_resources::sigbus;
use aspen_base::os::threads;
use aspen_base::telemetry::{self, events};
use aspen_migration::migration::live::StorageToOpen;

/// The number of threads that a node needs in addition to those of the event loop. They receive
/// signals, write the text log and the Raft log, apply entries, run checkpoints, and wait for the
/// disk. A migration needs the same number.
const OTHER_THREADS: usize = 9;

/// Fails early if a limit would deny the node a thread later, in the middle of its work.
pub(super) fn check_thread_limit() -> Result<(), NodeError> {
    Ok(threads::require(workers() + OTHER_THREADS)?)
}

pub(super) fn listen_for_signals() -> Result<Signals, NodeError> {
    let signals = Signals::listen().map_err(system_error("listen for signals"))?;
    sigbus::end_waits_on_sigterm();
    Ok(signals)
}

pub(super) fn start_event_loop() -> Result<Runtime, NodeError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers())
        .max_blocking_threads(MAX_THREADS)
        .thread_name("event-loop")
        .enable_io()
        .enable_time()
        .build()
        .map_err(system_error("start the event loop"))
}

impl Lifecycle {
    /// Tells the journal and the service manager that the node starts, and logs the warnings about
    /// its configuration.
    pub(super) fn notify_starting(&self) {
        let settings = self.settings();
        tracing::info!(
            target: "aspen::service::start_order",
            MESSAGE_ID = events::NODE_STARTING,
            ASPEN_VERSION = env!("CARGO_PKG_VERSION"),
            ASPEN_NODE_ID = settings.node.id,
            ASPEN_DATA_DIR = %settings.node.data_dir.display(),
            "Aspen {} starts as node {} with its data in {}",
            env!("CARGO_PKG_VERSION"),
            settings.node.id,
            settings.node.data_dir.display(),
        );
        let loaded = &self.configuration.loaded;
        if let Some(notice) = loaded.legacy().notice() {
            tracing::info!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::LEGACY_SETTINGS_IGNORED,
                ASPEN_CONFIG = loaded.file.as_ref().map(|file| file.display().to_string()),
                "{notice}"
            );
        }
        for (key, warning) in loaded.warnings() {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = key,
                "Configuration: {warning}"
            );
        }
        for contradiction in loaded.contradictions() {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::CONFIG_CONTRADICTION,
                ASPEN_SETTING = contradiction.key,
                ASPEN_CONFIG = loaded.file.as_ref().map(|file| file.display().to_string()),
                "Configuration: {contradiction}"
            );
        }

        self.notify.status("Starting");
    }

    /// Creates the data directory if it is missing, and locks it against other processes.
    pub(super) fn lock_data_dir(&self) -> Result<Arc<LockedDir>, NodeError> {
        self.watchdog.step("lock");
        let dir = self.data_dir();
        let explain = |error| start_checks::explain_lock_failure(error, &self.configuration.loaded);
        durable::create_dir(dir.path()).map_err(|error| explain(NodeError::DataDir(error)))?;
        let locked = LockedDir::take(dir, "aspen-node").map_err(|error| explain(error.into()))?;
        Ok(Arc::new(locked))
    }

    pub(super) async fn open_storage(
        &self,
        locked: &LockedDir,
        files: ReadyToOpen,
    ) -> Result<OpenStorage, NodeError> {
        self.fill_app_state(&files.to_open);
        self.watchdog.step("open");
        let dir = locked.dir().clone();
        let pool_size = self.settings().cluster.sqlite.pool_size;
        let opening = blocking(move || open_state_machine(files, &dir, pool_size));
        let opened = fail_if_disk_full(locked.dir(), opening).await?;
        let storage = opened.map_err(|_| NodeError::Bug)??;

        events::storage_initialized(storage.backend);
        let last_applied = storage.state_machine.applied().last_applied;
        events::state_machine_loaded(last_applied.map(|id| id.index));
        if self.settings().cluster.storage_backend == Backend::Redb {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::BACKEND_DEPRECATED,
                ASPEN_SOURCE = %locked.dir().redb().display(),
                "The redb backend is deprecated; set {} and restart to migrate",
                self.configuration.loaded.setting_for_sqlite()
            );
        }
        Ok(storage)
    }

    /// Gives the API what it reports about the last migration and about the members.
    fn fill_app_state(&self, to_open: &StorageToOpen) {
        if let StorageToOpen::Prepared(prepared) = to_open
            && let Some(record) = &prepared.record
        {
            self.app_state.set_migration(record.clone());
        }
        self.app_state
            .set_backup_kind(self.settings().migration.backup);
        let members = self.settings().cluster.initial_members.iter();
        let addresses = members.map(|(id, member)| (*id, member.http.clone()));
        self.app_state.set_addresses(addresses.collect());
    }

    /// Starts consensus, which replays the entries that the state machine lost in a crash. Returns
    /// `None` after a signal to stop.
    pub(super) async fn start_consensus(
        &self,
        locked: &LockedDir,
        storage: &OpenStorage,
        server: &HttpServer,
        signals: &mut Signals,
    ) -> Result<Option<Node>, NodeError> {
        let mut options = node_options(&self.configuration.loaded);
        options.http = match self.settings().cluster.initial_members.get(&options.id) {
            Some(member) => Some(member.http.clone()),
            None => Some(server.address.to_string()),
        };
        options.api_protection = Some(self.configuration.api_protection.subscribe());
        record_cluster::add_to(&mut options, &self.configuration).await;
        options.waits_for_leader = storage.waits_for_leader;
        let state_machine = Arc::clone(&storage.state_machine);
        let starting = self.start_raft_node(locked.dir(), state_machine, options, signals);
        fail_if_disk_full(locked.dir(), starting).await?
    }

    /// Starts the Raft node, and reports the progress of its replay. Closes the state machine if the
    /// node does not start.
    async fn start_raft_node(
        &self,
        dir: &DataDir,
        state_machine: Arc<StateMachine>,
        options: raft::Options,
        signals: &mut Signals,
    ) -> Result<Option<Node>, NodeError> {
        let mut replay = ReplayWatcher::new(self, Arc::clone(&state_machine), &options);
        let mut polls = tokio::time::interval(log_replay::INTERVAL);
        let starting = Node::start_with(dir, Arc::clone(&state_machine), options);
        let mut starting = std::pin::pin!(starting);
        let result = loop {
            tokio::select! {
                // A stop that is already waiting leaves the same files as one that comes a moment later.
                biased;
                started = &mut starting => break started.map(Some),
                _ = polls.tick() => replay.report_progress(),
                signal = signals.next() => match signal {
                    Signal::Stop(cause) => {
                        self.begin_stop(cause);
                        break Ok(None);
                    }
                    Signal::Reload => self.reload(),
                },
            }
        };
        if let Ok(Some(node)) = result {
            return Ok(Some(node));
        }
        let closed = blocking(move || state_machine.close()).await;
        // An error of the start is more informative than an error from closing the files.
        result?;
        closed.map_err(|_| NodeError::Bug)??;
        Ok(None)
    }

    /// Opens the API to clients, and sends `READY=1` to the service manager.
    pub(super) async fn notify_ready(
        &self,
        node: &Node,
        storage: &OpenStorage,
        server: &HttpServer,
        signals: &Signals,
    ) -> ReadyStatus {
        record_cluster::before_serving(&self.configuration, node).await;
        signals.mark_serving();
        self.watchdog.end();
        let open_api = open_api_notice(&self.configuration.loaded, &self.configuration.access);
        self.app_state.set_open_api(open_api.clone());
        self.app_state.set(NodePhase::Serving(node.clone()));
        let milliseconds = telemetry::milliseconds(self.began.elapsed());
        let backend = storage.backend.name();
        let address = server.address;
        let scheme = self.configuration.access.scheme();
        tracing::info!(
            target: "aspen::service::start_order",
            MESSAGE_ID = events::NODE_READY,
            ASPEN_STORAGE = backend,
            ASPEN_HTTP_LISTEN = %address,
            ASPEN_DURATION_MS = milliseconds,
            "Ready after {milliseconds} ms: {backend} on {scheme}://{address}"
        );
        if let Some(notice) = open_api {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::API_OPEN,
                ASPEN_HTTP_LISTEN = %address,
                "Configuration: {notice}"
            );
        }
        let url = format!("{scheme}://{address}");
        let line = serve::first_status_line(&url, node);
        // Flush the text log before `READY=1`. An error here is a panic, which is logged already.
        let _ = blocking(telemetry::flush_unless_stuck).await;
        self.notify.ready(&line);
        // Log rotation sends SIGHUP only to nodes that are ready. This start may have taken hours
        // and missed a rotation, so reopen the log file now.
        let configuration = Arc::clone(&self.configuration);
        let _ = blocking(move || configuration.reopen_log()).await;
        ReadyStatus { url, line }
    }
}

fn open_state_machine(
    files: ReadyToOpen,
    dir: &DataDir,
    pool_size: u32,
) -> Result<OpenStorage, StorageError> {
    private_files::close_data(dir);
    let state_machine = match files.to_open {
        StorageToOpen::Prepared(prepared) => store::open(&prepared, pool_size)?,
        StorageToOpen::Live(source) => Arc::new(StateMachine::open_live(*source, dir, pool_size)?),
    };
    Ok(OpenStorage {
        backend: state_machine.backend(),
        state_machine,
        waits_for_leader: files.waits_for_leader,
    })
}

/// Runs a step that uses SQLite's mapped file. A write to that file cannot fail, and waits for space
/// instead; but no client is served yet, so the node has no reason to wait.
async fn fail_if_disk_full<T>(
    dir: &DataDir,
    step: impl Future<Output = T>,
) -> Result<T, NodeError> {
    let mut step = std::pin::pin!(step);
    loop {
        if let Ok(done) = tokio::time::timeout(disk_reserve::POLL_INTERVAL, &mut step).await {
            return Ok(done);
        }
        if sigbus::waiting_for_space().is_some() {
            let reason = format!(
                "the disk or the quota of {} is full; free some space (df -h)",
                dir.path().display()
            );
            return Err(StartError::Full(reason).into());
        }
    }
}

fn system_error(operation: &'static str) -> impl Fn(std::io::Error) -> NodeError {
    move |source| NodeError::System { operation, source }
}

/// The number of threads of the event loop: half the processors. The Raft log, the state machine
/// and the kernel's network stack need the other half, and idle threads that poll for work take
/// time from busy ones.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(1, |processors| processors.get().div_ceil(2))
}
