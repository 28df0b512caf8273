//! [`Node`], the handle through which the rest of Aspen uses a running Raft node.
//!
//! This file starts the node: it opens the log, builds the other parts of `raft`, connects them, and spawns
//! their background tasks. It also has the requests for snapshots, backups, digests and readiness. Each
//! submodule adds methods to `Node` for one topic:
//!
//! - `keys`: writes and reads of keys.
//! - `check_keys`: refuses a write whose keys cannot be read, before it enters the log.
//! - `watch`: watches of keys.
//! - `status`: what the node reports about itself.
//! - `admin_commands`: an operator's commands for members and leadership, and the dry run of a migration.
//! - `set_voters`: replaces the set of voters, one member at a time.
//! - `integrity`: scrubs, and how requests are served while the data is corrupt.
//! - `compact`: compacts the state machine's file.
//! - `page_checksums`: adds page checksums to a SQLite file that lacks them.
//! - `live_migration`: what a live migration needs from the node.
//! - `stop`: transfers leadership, stops consensus and closes the files.

mod admin_commands;
mod check_keys;
mod compact;
mod integrity;
mod keys;
mod live_migration;
mod page_checksums;
mod set_voters;
mod status;
mod stop;
pub(super) mod watch;

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

pub(crate) use self::status::RaftStatus;
use super::context::Context;
use super::corruption::actions::{repair, scrub};
use super::corruption::backup_reach::BackupReach;
use super::corruption::periodic_comparison::{self, ComparisonState};
use super::disk::health::HealthChannel;
use super::disk::usage::DiskUsageReader;
use super::disk::vote_durability::Votes;
use super::disk::write_gate::WriteGate;
use super::identity::{accidental_cluster, records};
use super::liveness::disk_stall::{self, StallMonitor};
use super::liveness::observe::is_leader;
use super::liveness::own_lag::OwnLag;
use super::liveness::vote_lease::VoteLease;
use super::membership::compare_settings::SettingsComparison;
use super::membership::{report_changes, watcher};
use super::network::factory::Network;
use super::options::Options;
use super::router::Router;
use super::router::read_batcher::Reads;
use super::server::{self, Service};
use super::snapshot::outgoing::SnapshotFiles;
use super::snapshot::receive::Receiver;
use super::start::consensus::{self, OpenedLog, Startup, open_log};
use super::start_error::StartError;
use super::storage::digest_at_index::WholeRead;
use super::storage::log_storage::LogStore;
use super::storage::state_machine::{LastGiven, RaftAdapter};
use super::storage::{flusher, log_compaction};
use super::timing::{LOCK_TIME, LONG_HANG, TOO_SLOW};
use super::ttl::expire_keys;
use super::ttl::timers::ExpiryTimers;
use super::types::to_log_id;
use super::watch::history::WatchHistory;
use super::{BackupFile, Consistency, RequestError, SnapshotDone, network};
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::shared_state::SharedState;
use crate::store::disk_reserve::SpaceAccount;
use crate::store::{Checkpoint, StateDigests, StateMachine, StorageError};
use aspen_base::config::values::Protection;
use aspen_base::fs::names::DataDir;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::net::certificate::TlsError;
use aspen_base::os::blocking_pool::{Lane, OPERATORS, Worker, blocking};
use aspen_base::telemetry::counters;
use aspen_base::telemetry::storage_failure::Operation;

/// How often a node checks whether consensus has failed.
const FAILURE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running node; a cheap handle.
#[derive(Clone)]
pub struct Node(Arc<RunningNode>);

struct RunningNode {
    options: Options,
    context: Context,
    router: Router,
    reads: Reads,
    snapshot_files: Arc<SnapshotFiles>,
    /// Set if `restore` or `new-cluster` bootstrapped this cluster from the data of another cluster.
    recovery: Option<RecoveryRecord>,
    /// The tasks that a stop ends first, while peers are still served.
    maintenance_tasks: [AbortHandle; 9],
    lag: OwnLag,
    backup_reach: Arc<BackupReach>,
    /// Answers the requests of other members, and holds the parts that those requests need.
    service: Arc<Service>,
    peer_server: AbortHandle,
    change_reporter: AbortHandle,
    stall_monitor: StallMonitor,
    last_given: LastGiven,
}

impl Node {
    pub(super) fn router(&self) -> &Router {
        &self.0.router
    }

    /// Opens the log, checks it against the state machine, and starts consensus.
    /// A node that is its cluster's only voter leads when this returns.
    ///
    /// # Errors
    /// When log, state machine and configuration do not match, or a file or the peer port fails.
    pub async fn start_with(
        dir: &DataDir,
        state_machine: Arc<StateMachine>,
        options: Options,
    ) -> Result<Self, StartError> {
        let opened = open(dir, &state_machine, &options).await?;
        let is_empty_initial_member = opened.alone && !opened.has_keys && opened.recovery.is_none();
        let may_be_member =
            options.expects_peers && is_empty_initial_member && !options.names_peers();
        let may_replace_cluster =
            options.expects_peers && opened.founding.is_some_and(|it| it.is_first_start);
        let node = Self::start_on(opened, dir, state_machine, options).await?;
        if may_replace_cluster {
            // This cluster may replace an old one whose leader still runs. That leader calls this node
            // within this time, and so is fenced before this node serves a client.
            tokio::time::sleep(super::timing::CONNECT_TIME).await;
        }
        if may_be_member {
            accidental_cluster::wait_for_former_peers(&node.0.context).await;
        }
        Ok(node)
    }

    async fn start_on(
        mut opened: OpenedLog,
        dir: &DataDir,
        state_machine: Arc<StateMachine>,
        options: Options,
    ) -> Result<Self, StartError> {
        let recovery = opened.recovery.take();
        let (log, election_timeout) = (opened.log.clone(), options.election_timeout);
        let vote_lease = VoteLease::of(&log, opened.alone, election_timeout);
        let (shared, space) = watch_disk(dir, &state_machine, &options).await?;
        let gate = WriteGate::new(options.id, &log, &state_machine, &shared, &space);
        let mut store = LogStore::new(log.clone(), options.id);
        let (votes, floor) = (store.votes(), store.floor.clone());
        let (comparison, backup_reach) =
            integrity::load(dir, &state_machine, &shared, &opened).await?;
        let adapter = raft_adapter(dir, &store, &state_machine, &shared, &comparison).await?;
        let (history, timers) = (Arc::clone(&adapter.history), Arc::clone(&adapter.timers));
        let last_given = Arc::clone(&adapter.last_given);
        let flush_worker = Worker::start("flush")?;
        let files = SnapshotFiles::new(&state_machine, &shared, dir.copy_path()).into();
        let peers = tokio::select! {
            peers = consensus::peers(&options, &opened, dir.raft_log()) => peers?,
            reason = gate.until_exhausted() => return Err(StartError::Full(reason)),
        };
        peers.local().http.set(options.id, options.http.clone());
        if let Some(file) = options.position.clone() {
            store.note_position_in(file, peers.local().process().incarnation);
        }
        let listener = server::listen(peers.local(), &options).await?;
        let startup = Startup {
            network: Network {
                votes: votes.clone(),
                peers: peers.clone(),
                snapshot_files: Arc::clone(&files),
            },
            store,
            adapter,
            opened,
            path: dir.raft_log(),
            options: options.clone(),
        };
        let context = Context {
            id: options.id,
            log,
            state_machine,
            shared,
            space,
            raft: startup.run_unless_disk_full(&gate).await?,
            peers,
            peer_listen: options.peer_listen,
            gate,
            floor,
            history,
            timers,
            reports: Arc::default(),
            election_timeout,
        };
        let router = Router::new(context.clone());
        let service = peer_service(
            dir,
            &options,
            &router,
            &comparison,
            &files,
            vote_lease,
            &votes,
        );
        let serving = server::serve(listener, options.peer_listen, Arc::clone(&service));
        let lag = OwnLag::default();
        Ok(Self(Arc::new(RunningNode {
            stall_monitor: disk_stall::watch(&router, vote_lease),
            change_reporter: report_changes::start(&context),
            maintenance_tasks: start_maintenance(
                &service,
                &options,
                &lag,
                flush_worker,
                Arc::clone(&last_given),
            ),
            last_given,
            reads: Reads::start(&router, options.readers),
            options,
            context,
            router,
            snapshot_files: files,
            recovery,
            lag,
            backup_reach,
            service,
            peer_server: tokio::spawn(serving).abort_handle(),
        })))
    }

    /// Checkpoints and truncates SQLite's write-ahead log; `None` on the other backends.
    ///
    /// # Errors
    /// When a reader blocks the checkpoint, the disk is full, or the state machine fails.
    pub(crate) async fn checkpoint(&self) -> Result<Option<Checkpoint>, RequestError> {
        self.run_on(&OPERATORS, Operation::Checkpoint, |machine| {
            machine.checkpoint()
        })
        .await
    }

    /// Makes a Raft snapshot now: the applied entries become durable in the state machine, so that
    /// they may be purged from the log.
    ///
    /// # Errors
    /// When the node is stopping. Also when the state machine is blocked for too long, by another
    /// process's lock or by a stalled disk.
    pub async fn snapshot(&self) -> Result<SnapshotDone, RequestError> {
        self.require_switched()?;
        let raft = &self.0.context.raft;
        let applied = self.last_applied();
        tokio::select! {
            biased;
            done = log_compaction::snapshot_up_to(raft, applied.map(|id| id.index)) => done?,
            reason = self.0.context.gate.long_blocked() => return Err(reason),
        }
        let metrics = raft.metrics().borrow_watched().clone();
        Ok(SnapshotDone {
            last_log_id: metrics.snapshot.as_ref().map(to_log_id),
            last_purged: metrics.purged.as_ref().map(to_log_id),
        })
    }

    /// Makes a consistent copy of the state machine while serving. Until the copy is dropped, it
    /// takes about as much space in the data directory as the state machine.
    ///
    /// # Errors
    /// When this node is not an active member, the state machine fails or stays locked, or the disk is full.
    pub(crate) async fn make_backup(&self) -> Result<BackupFile, RequestError> {
        // The data of a node that is not an active member may be empty or outdated. Refuse the
        // backup, because an operator would mistake it for the newest good one.
        if let Some(reason) = self.0.router.inactive_reason() {
            return Err(RequestError::NoMember(reason));
        }
        self.require_servable(Consistency::Stale)?;
        let deadline = Instant::now() + LOCK_TIME;
        let copy = loop {
            match self.0.snapshot_files.make_backup().await {
                // The backup needs a flush, and waits for a lock as long as a write does. Each attempt
                // waits a moment itself.
                Err(StorageError::Locked { .. }) if Instant::now() < deadline => {}
                copy => break copy,
            }
        };
        let copy = copy.map_err(|error| self.request_error(Operation::Backup, error))?;
        let index = copy.applied.last_applied.map(|id| id.index);
        self.0.backup_reach.note_made(index);
        Ok(BackupFile {
            file: copy.file,
            length: copy.length,
            last_applied: copy.applied.last_applied,
        })
    }

    /// Computes the digests of this node's data, while serving. Stops when the future is dropped.
    ///
    /// # Errors
    /// When the state machine fails.
    pub async fn digest(&self) -> Result<StateDigests, RequestError> {
        let computed = self.0.service.comparison.digests().compute_now().await;
        computed.map_err(|error| self.request_error(Operation::Digest, error))
    }

    /// Computes the digests at the entry `index`, so that nodes can be compared under write load; `None` if
    /// this node has applied more already, or does not reach that entry soon.
    pub(crate) async fn digest_at(&self, index: u64) -> Result<Option<StateDigests>, RequestError> {
        let digests = self.0.service.comparison.digests();
        let computed = digests.compute_at(index, |_| WholeRead::Digest).await;
        let computed = computed.map_err(|error| self.request_error(Operation::Digest, error))?;
        Ok(computed.map(|(digests, _)| digests))
    }

    /// Checks that this node can serve linearizable reads and writes now, however slowly.
    ///
    /// # Errors
    /// When the disk hangs, the node cannot replicate, a read cannot be confirmed, or the leader has been
    /// unable to write for long.
    pub async fn ready(&self) -> Result<(), RequestError> {
        self.require_servable(Consistency::Linearizable)?;
        let context = &self.0.context;
        let waits = *context.shared.waits.lock();
        // A leader with slow syncs stays ready. It would have given way if a better member existed, so a
        // load balancer may have no other node to use.
        let is_too_slow = !is_leader(&context.raft) && waits.sync.current >= TOO_SLOW;
        let mut health = context.gate.refresh_health();
        if !is_too_slow && waits.for_disk() < LONG_HANG {
            health.stall = None;
        }
        if let Some(reason) = health.unresponsive() {
            return Err(RequestError::Stalled(context.gate.with_node_id(reason)));
        }
        if let Some(reason) = context.peers.replication_stall() {
            return Err(RequestError::Stalled(reason));
        }
        self.0.router.confirm_ready().await
    }

    /// The last applied entry.
    #[must_use]
    pub fn last_applied(&self) -> Option<LogId> {
        self.0.context.state_machine.applied().last_applied
    }

    /// This node's incarnation and session.
    #[cfg(test)]
    pub(super) fn process(&self) -> aspen_base::protocol::peer::Process {
        self.0.context.peers.local().process()
    }

    /// Whether this node has recorded member `id`, and knows the session of `other` under that id.
    #[cfg(test)]
    pub(super) fn has_met(&self, id: u64, other: &Self) -> bool {
        let local = self.0.context.peers.local();
        local.known.is_recorded(id) && local.known.session(id) == Some(other.process().session)
    }

    /// What a comparison of the members' data needs.
    #[cfg(test)]
    pub(super) fn comparison(&self) -> (&Context, &ComparisonState) {
        (&self.0.context, &self.0.service.comparison)
    }

    /// openraft's handle.
    #[cfg(test)]
    pub(super) fn raft(&self) -> &super::storage::state_machine::Raft {
        &self.0.context.raft
    }

    /// Resolves when the node cannot go on, with the reason.
    pub async fn failed(&self) -> String {
        let mut metrics = self.0.context.raft.metrics();
        loop {
            let fatal = metrics.borrow_watched().running_state.clone().err();
            if let Some(fatal) = fatal {
                return fatal.to_string();
            }
            if let Some(failure) = self.0.context.shared.run.failure.get() {
                return failure.clone();
            }
            // If openraft panics, the metrics show no error. Only their closed channel reveals it.
            if let Ok(Err(_)) = timeout(Duration::ZERO, metrics.changed()).await {
                return "consensus has panicked; the log messages have the reason".to_owned();
            }
            // The metrics change several times per write, so this polls instead of waiting for
            // changes.
            tokio::time::sleep(FAILURE_POLL_INTERVAL).await;
        }
    }

    /// Loads a new cluster secret, or reloads the certificates for peers. Closes each connection
    /// that the new secret or certificates would refuse, after its requests in flight are answered.
    ///
    /// # Errors
    /// When a file cannot be used; the current secret or certificates stay in use.
    pub(crate) fn renew(&self, protection: &Protection) -> Result<(), TlsError> {
        let warnings = self
            .0
            .context
            .peers
            .local()
            .connector
            .reload_tls(protection)?;
        network::log_certificate_warnings(protection, &warnings);
        Ok(())
    }

    async fn run_on<T: Send + 'static>(
        &self,
        lane: &'static Lane,
        operation: Operation,
        work: impl FnOnce(&StateMachine) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let machine = Arc::clone(&self.0.context.state_machine);
        lane.run(move || work(machine.as_ref()))
            .await
            .map_err(|_| RequestError::Stopping)?
            .map_err(|error| self.storage_failed(operation, error))
    }
}

/// Runs a step of a start or a stop on a thread that may block.
async fn blocking_step<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    let done = blocking(step).await;
    done.map_err(|_| StartError::raft("a thread ended unexpectedly"))?
}

/// Begins to watch the health and the free space of the disk.
async fn watch_disk(
    dir: &DataDir,
    state_machine: &StateMachine,
    options: &Options,
) -> Result<(Arc<SharedState>, Arc<SpaceAccount>), StartError> {
    let health = HealthChannel::new(options.lock_report.clone(), dir.path());
    let (dir, pages) = (dir.path().to_owned(), state_machine.page_gauge());
    let space = blocking_step(move || Ok(SpaceAccount::watch_with(&dir, pages)?)).await?;
    Ok((Arc::new(SharedState::new(health)), space))
}

/// Wraps the state machine for openraft, and starts the thread that applies entries.
async fn raft_adapter(
    dir: &DataDir,
    store: &LogStore,
    state_machine: &Arc<StateMachine>,
    shared: &Arc<SharedState>,
    comparison: &ComparisonState,
) -> Result<RaftAdapter, StartError> {
    let log = store.log.clone();
    let saved = blocking_step(move || Ok((WatchHistory::load(&log)?, ExpiryTimers::load(&log)?)));
    let (history, timers) = saved.await?;
    Ok(RaftAdapter {
        state_machine: Arc::clone(state_machine),
        shared: Arc::clone(shared),
        log: store.log.clone(),
        durable: store.durable(),
        floor: store.floor.clone(),
        history: Arc::new(history),
        timers: Arc::new(timers),
        last_given: Arc::default(),
        unanswered: Vec::new(),
        worker: Worker::start("apply")?,
        barrier: comparison.digests().barrier(),
        copy: dir.copy_path(),
    })
}

fn start_maintenance(
    service: &Service,
    options: &Options,
    lag: &OwnLag,
    flush_worker: Worker,
    last_given: LastGiven,
) -> [AbortHandle; 9] {
    let context = &service.router.context;
    let backups = &service.comparison.digests().scrubber.backups;
    [
        flusher::start(context, flush_worker, Arc::clone(&last_given)),
        watcher::start(&service.router),
        log_compaction::start(context, options.log_keep, &service.snapshot_files, backups),
        periodic_comparison::start(context, &service.comparison, options.compare),
        expire_keys::start(&service.router),
        lag.watch(&context.raft),
        scrub::start(service.comparison.digests(), options.scrub),
        repair::start(context, &service.snapshot_files, last_given),
        service.settings.start(),
    ]
}

/// Builds the service that answers the requests of other members.
fn peer_service(
    dir: &DataDir,
    options: &Options,
    router: &Router,
    comparison: &ComparisonState,
    snapshot_files: &Arc<SnapshotFiles>,
    vote_lease: VoteLease,
    votes: &Votes,
) -> Arc<Service> {
    let Context {
        raft,
        peers,
        log,
        state_machine,
        space,
        shared,
        ..
    } = router.context.clone();
    let local = Arc::clone(peers.local());
    let machine = Arc::clone(&state_machine);
    let receiver = Receiver::new(raft.clone(), local, machine, shared, dir.received_path());
    Arc::new(Service {
        disk_usage: DiskUsageReader {
            state_machine,
            log,
            space,
            last: Arc::default(),
        },
        comparison: comparison.clone(),
        settings: SettingsComparison::new(peers.clone(), options.api_protection.clone()),
        raft,
        peers,
        router: router.clone(),
        receiver: Arc::new(receiver),
        snapshot_files: Arc::clone(snapshot_files),
        vote_lease,
        votes: votes.clone(),
        stopping: tokio::sync::watch::Sender::new(false),
    })
}

/// Opens and checks the log on a thread that may block.
async fn open(
    dir: &DataDir,
    state_machine: &Arc<StateMachine>,
    options: &Options,
) -> Result<OpenedLog, StartError> {
    let options = options.clone();
    let (path, machine) = (dir.raft_log(), Arc::clone(state_machine));
    blocking_step(move || {
        let opened = open_log(&path, machine.as_ref(), &options)?;
        if let Some(at) = records::last_backup(&opened.log)? {
            counters::LAST_BACKUP.set(at);
        }
        Ok(opened)
    })
    .await
}
