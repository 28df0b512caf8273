//! The order in which a node starts, serves and stops.
//!
//! 1. Load the configuration; set up the text log.
//! 2. Take the data-directory lock.
//! 3. Bind or inherit the HTTP listener; until the node is ready, `/health` answers 503 with
//!    progress.
//! 4. Run the preflight, and migrate what has to be migrated. A live migration only begins here, and
//!    goes on beside step 7.
//! 5. Open storage.
//! 6. Start consensus, which replays the Raft log; send `READY=1`.
//! 7. Until a signal to stop: reload on SIGHUP, ping the watchdog.
//! 8. `STOPPING=1`, hand leadership over, finish requests, close storage, exit 0.
//!
//! A signal to stop during step 4 stops the migration, and the exit is clean. The data is then
//! unchanged, unless the migration had passed its commit point. Until the node is ready, a signal
//! to stop ends the process within 2 s, whatever it is waiting for.
//!
//! The event loop never blocks: migration and storage work happen on other threads, so that the
//! service manager's watchdog can distinguish a hang from work. From step 1 to 6 the start's own
//! watchdog checks for progress (`start_watchdog`).

use std::io::Write as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::error::NodeError;
use super::http_socket::{self, HttpSocket};
use super::log_replay::{self, ReplayWatcher};
use super::migration::advice;
use super::preflight::{self, check_manual_start, dry_run};
use super::progress::StartStage;
use super::reload::{self, Configuration};
use super::signals::{Signal, Signals};
use super::start_watchdog::StartWatchdog;
use super::{Lifecycle, NodeArguments, api_protection, node_options, serve, stop};
use crate::config::ConfigError;
use crate::config::settings::Backend;
use crate::fs::durable;
use crate::fs::lock::LockedDir;
use crate::fs::names::DataDir;
use crate::http::{self, ListenerAccess, NodePhase, TlsError};
use crate::migration::live::Begun;
use crate::migration::planner::lone_file;
use crate::os::blocking_pool::{MAX_THREADS, blocking};
use crate::os::exit::Exit;
use crate::os::system_resources::sigbus;
use crate::os::systemd_notify::Notify;
use crate::os::throttle::Throttle;
use crate::os::{system_resources, threads};
use crate::raft::{self, Node, StartError};
use crate::storage::{self, LiveEngine, StateMachine, disk_reserve};
use crate::telemetry::{self, Chain, TelemetryError, events};

/// The number of threads that a node needs in addition to those of the event loop. They receive
/// signals, write the text log and the Raft log, apply entries, run checkpoints, and wait for the
/// disk. A migration needs the same number.
const OTHER_THREADS: usize = 9;

/// Runs a node until a stop is requested, and returns the exit code.
#[must_use]
pub fn run(arguments: &NodeArguments) -> Exit {
    let notify = Notify::from_env();
    // Flushes the text log even if this thread panics.
    let _flush = telemetry::FlushOnDrop;
    let exit = start(arguments, &notify).unwrap_or_else(|(error, exit)| {
        // Logging is not set up yet, so print to standard error.
        telemetry::print_failure("aspen-node", error.as_ref());
        notify.failed(&format!("Failed: {}", Chain(error.as_ref())));
        exit
    });
    notify.finish();
    exit
}

/// An error from before logging is set up, and its exit code.
type EarlyFailure = (Box<dyn std::error::Error>, Exit);

/// Steps 1 to 8. Returns an error only before logging is set up; later errors are logged.
fn start(arguments: &NodeArguments, notify: &Notify) -> Result<Exit, EarlyFailure> {
    // First, so that the socket closes with this process if the start fails.
    let inherited = HttpSocket::inherit(notify);
    system_resources::prepare().map_err(|error| (error.into(), error.exit()))?;
    let watchdog = StartWatchdog::start(notify).map_err(|error| (error.into(), Exit::Io))?;
    let loaded = arguments.load_for_start(&|dir| lone_file::legacy_id(&DataDir::new(dir)));
    let (loaded, conflicts) = loaded.map_err(early_failure(ConfigError::exit))?;
    if !conflicts.is_empty() {
        watchdog.end();
        let conflicts = ConfigError::Invalid(conflicts).into();
        return Err(early_failure(NodeError::exit)(
            match arguments.check_config {
                true => conflicts,
                false => dry_run::with_other_obstacles(conflicts, &loaded),
            },
        ));
    }
    let (access, warnings) = ListenerAccess::from_section(&loaded.settings.http)
        .map_err(early_failure(TlsError::exit))?;
    if arguments.check_config {
        let peer_warnings = match loaded.settings.cluster.protection() {
            Some(protection) => raft::check_protection(loaded.settings.node.id, &protection)
                .map_err(early_failure(TlsError::exit))?,
            None => Vec::new(),
        };
        let warnings = warnings.iter().chain(&peer_warnings);
        let warnings = warnings.map(|warning| format!("# Warning: {warning}\n"));
        let report = loaded.report() + &warnings.collect::<String>();
        // It is not an error if the reader has closed the pipe.
        let _ = std::io::stdout().write_all(report.as_bytes());
        return Ok(Exit::Ok);
    }
    check_manual_start::require_data_of_service(&loaded).map_err(early_failure(NodeError::exit))?;
    if arguments.dry_run {
        watchdog.end();
        dry_run::run(&loaded).map_err(early_failure(NodeError::exit))?;
        return Ok(Exit::Ok);
    }
    watchdog.step("log");
    let log = telemetry::init_section(&loaded.settings.log)
        .map_err(early_failure(TelemetryError::exit))?;
    let dir = DataDir::new(loaded.settings.node.data_dir.clone());
    reload::warn_of_certificate(&loaded.settings.http, &warnings);
    let configuration = Configuration {
        arguments: arguments.clone(),
        file_had_values: Mutex::new(loaded.has_file_values()),
        throttle: Throttle::new(loaded.settings.migration.share_percent),
        api_protection: watch::Sender::new(api_protection::summarize(
            &loaded.settings.http,
            &access,
        )),
        loaded,
        access,
        log,
    };
    let mut lifecycle = Lifecycle::new(configuration, notify.clone(), watchdog);
    Ok(match lifecycle.run(&dir, inherited) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            lifecycle.report_failure(&error, &dir);
            error.exit()
        }
    })
}

fn early_failure<E: std::error::Error + 'static>(
    exit: fn(&E) -> Exit,
) -> impl Fn(E) -> EarlyFailure {
    move |error| {
        let exit = exit(&error);
        (error.into(), exit)
    }
}

impl Lifecycle {
    fn run(&mut self, dir: &DataDir, inherited: Option<TcpListener>) -> Result<(), NodeError> {
        self.log_startup();
        self.notify.status("Starting");
        threads::require(workers() + OTHER_THREADS)?;
        let signals = Signals::listen().map_err(system_error("listen for signals"))?;
        sigbus::end_waits_on_sigterm();
        self.watchdog.step("lock");
        let locked = durable::create_dir(dir.path())
            .map_err(NodeError::DataDir)
            .and_then(|_| Ok(Arc::new(LockedDir::take(dir.clone(), "aspen-node")?)))
            .map_err(|error| preflight::with_missing_data(error, &self.configuration.loaded))?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers())
            .max_blocking_threads(MAX_THREADS)
            .thread_name("event-loop")
            .enable_io()
            .enable_time()
            .build()
            .map_err(system_error("start the event loop"))?;
        let result = runtime.block_on(self.listen_and_serve(&locked, signals, inherited));
        // A client that keeps its connection open must not keep the process alive.
        runtime.shutdown_timeout(Duration::from_secs(1));
        result
    }

    fn report_failure(&self, error: &NodeError, dir: &DataDir) {
        let (text, log) = (
            advice::for_ended_node(error, dir, self.settings()),
            &self.settings().log,
        );
        let is_printed = error.has_lines_to_copy() && telemetry::folds_lines(log);
        let message = match is_printed && log.file.is_none() {
            true => "The start is refused",
            false => &text,
        };
        tracing::error!(
            target: "aspen::service::start_order",
            MESSAGE_ID = error.message_id(),
            ASPEN_EXIT = error.exit().code(),
            ASPEN_DATA_DIR = %dir.path().display(),
            ASPEN_SOURCE = %error.source_path().unwrap_or(&dir.redb()).display(),
            ASPEN_PHASE = self.failed_in.map(StartStage::name),
            "{message}"
        );
        if is_printed {
            telemetry::flush();
            telemetry::print_failure("aspen-node", error);
        }
        self.notify.failed(&format!("Failed: {text}"));
    }

    fn log_startup(&self) {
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
        for (key, doubt) in loaded.doubts() {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = key,
                "Configuration: {doubt}"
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
    }

    /// Steps 3 to 8.
    async fn listen_and_serve(
        &mut self,
        locked: &Arc<LockedDir>,
        mut signals: Signals,
        inherited: Option<TcpListener>,
    ) -> Result<(), NodeError> {
        let address = self.settings().http.listen;
        let listen_error = |source| NodeError::Listen { address, source };
        let socket = HttpSocket::open(address, inherited)
            .await
            .map_err(listen_error)?;
        let address = socket.listener.local_addr().map_err(listen_error)?;
        let for_next_process = socket.duplicate().map_err(listen_error)?;
        let (drain, draining) = oneshot::channel::<()>();
        let (app, access) = (self.app_state.clone(), self.configuration.access.clone());
        let pool_descriptors = self.settings().cluster.pool_descriptors();
        let mut server = tokio::spawn(async move {
            let listener = socket.when_due(&app).await;
            // A drain request and a dropped sender both mean stop.
            let stop = async { draining.await.unwrap_or_default() };
            http::serve(listener, app, access, pool_descriptors, stop).await
        });

        let served = self
            .start_and_serve(locked, address, &mut signals, &mut server)
            .await;
        let draining_since = Instant::now();
        self.app_state.set(match &served {
            Ok(Some(node)) => NodePhase::Draining(node.clone()),
            Ok(None) | Err(_) => NodePhase::Stopping,
        });
        self.end_live_migration().await;
        let Some(node) = served? else {
            return Ok(());
        };
        let for_next_process = http_socket::is_alone(&node).then_some(for_next_process);
        stop::stop(node, drain, server).await?;
        if let Some(socket) = for_next_process {
            http_socket::pass_on(&socket, &self.notify);
        }
        let milliseconds = telemetry::milliseconds(draining_since.elapsed());
        tracing::info!(
            target: "aspen::service::start_order",
            MESSAGE_ID = events::NODE_STOPPED,
            ASPEN_DURATION_MS = milliseconds,
            "Stopped in {milliseconds} ms"
        );
        Ok(())
    }

    /// Steps 4 to 7. Returns the node to stop; `None` after a signal to stop during the start.
    async fn start_and_serve(
        &mut self,
        locked: &Arc<LockedDir>,
        address: std::net::SocketAddr,
        signals: &mut Signals,
        server: &mut tokio::task::JoinHandle<std::io::Result<()>>,
    ) -> Result<Option<Node>, NodeError> {
        let Some(begun) = self.migrate(locked, signals).await? else {
            return Ok(None);
        };
        if let Begun::Prepared(prepared) = &begun
            && let Some(record) = &prepared.record
        {
            self.app_state.set_migration(record.clone());
        }
        self.app_state
            .set_backup_kind(self.settings().migration.backup);
        let members = self.settings().cluster.initial_members.iter();
        let addresses = members.map(|(id, member)| (*id, member.http.clone()));
        self.app_state.set_addresses(addresses.collect());
        let opening = self.open_storage(begun, locked.dir().clone());
        let (state_machine, live) = unless_disk_full(locked.dir(), opening).await?;
        let backend = state_machine.backend();
        if self.settings().cluster.storage_backend == Backend::Redb {
            tracing::warn!(
                target: "aspen::service::start_order",
                MESSAGE_ID = events::BACKEND_DEPRECATED,
                ASPEN_SOURCE = %locked.dir().redb().display(),
                "The redb backend is deprecated; set {} and restart to migrate",
                self.configuration.loaded.setting_for_sqlite()
            );
        }
        let starting =
            self.start_consensus(locked.dir(), Arc::clone(&state_machine), address, signals);
        let Some(node) = unless_disk_full(locked.dir(), starting).await? else {
            return Ok(None);
        };
        self.start_live_migration(locked, (&node, &state_machine), live)
            .await?;
        signals.mark_serving();
        self.watchdog.end();
        self.app_state.set(NodePhase::Serving(node.clone()));
        let milliseconds = telemetry::milliseconds(self.began.elapsed());
        let scheme = self.configuration.access.scheme();
        tracing::info!(
            target: "aspen::service::start_order",
            MESSAGE_ID = events::NODE_READY,
            ASPEN_STORAGE = backend,
            ASPEN_HTTP_LISTEN = %address,
            ASPEN_DURATION_MS = milliseconds,
            "Ready after {milliseconds} ms: {backend} on {scheme}://{address}"
        );
        let url = format!("{scheme}://{address}");
        let ready = serve::first_status_line(&url, &node);
        // Flush the text log before `READY=1`. An error here is a panic, which is logged already.
        let _ = blocking(telemetry::flush_unless_stuck).await;
        self.notify.ready(&ready);
        // Log rotation sends SIGHUP only to nodes that are ready. This start may have taken hours
        // and missed a rotation, so reopen the log file now.
        let configuration = Arc::clone(&self.configuration);
        let _ = blocking(move || configuration.reopen_log()).await;
        self.serve_until_stopped(
            locked,
            (&url, ready),
            (&node, &state_machine),
            signals,
            server,
        )
        .await?;
        Ok(Some(node))
    }

    /// Step 5. Returns the state machine a second time if it is to be migrated while it serves.
    async fn open_storage(
        &self,
        begun: Begun,
        dir: DataDir,
    ) -> Result<(Arc<dyn StateMachine>, Option<Arc<LiveEngine>>), NodeError> {
        let pool_size = self.settings().cluster.sqlite.pool_size;
        self.watchdog.step("open");
        let opened = blocking(move || match begun {
            Begun::Prepared(prepared) => storage::open(&prepared, pool_size).map(|it| (it, None)),
            Begun::Live(source) => {
                let live = Arc::new(LiveEngine::open(*source, &dir, pool_size)?);
                Ok((Arc::clone(&live) as _, Some(live)))
            }
        });
        let (state_machine, live) = opened.await.map_err(|_| NodeError::Bug)??;
        events::storage_initialized(state_machine.backend());
        events::state_machine_loaded(state_machine.applied().last_applied.map(|id| id.index));
        Ok((state_machine, live))
    }

    /// Starts consensus, which replays the entries that the state machine lost in a crash. Returns
    /// `None` after a signal to stop.
    async fn start_consensus(
        &self,
        dir: &DataDir,
        state_machine: Arc<dyn StateMachine>,
        listening: std::net::SocketAddr,
        signals: &mut Signals,
    ) -> Result<Option<Node>, NodeError> {
        let mut options = node_options(&self.configuration.loaded);
        let configured = self.settings().cluster.initial_members.get(&options.id);
        options.http = Some(configured.map_or(listening.to_string(), |own| own.http.clone()));
        options.api_protection = Some(self.configuration.api_protection.subscribe());
        options.waits_for_leader = self.waits_for_leader;
        let mut replay = ReplayWatcher::new(self, Arc::clone(&state_machine), &options);
        let mut polls = tokio::time::interval(log_replay::INTERVAL);
        let starting = Node::start_with(dir, Arc::clone(&state_machine), options);
        let mut starting = std::pin::pin!(starting);
        let result = loop {
            tokio::select! {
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
}

/// Runs a step that uses SQLite's mapped file. A write to that file cannot fail, and waits for space
/// instead; but no client is served yet, so the node has no reason to wait.
async fn unless_disk_full<T>(
    dir: &DataDir,
    step: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let mut step = std::pin::pin!(step);
    loop {
        if let Ok(done) = tokio::time::timeout(disk_reserve::POLL_INTERVAL, &mut step).await {
            return done;
        }
        if sigbus::waiting_for_space().is_some() {
            let why = format!(
                "the disk or the quota of {} is full; free some space (df -h)",
                dir.path().display()
            );
            return Err(StartError::Full(why).into());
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
