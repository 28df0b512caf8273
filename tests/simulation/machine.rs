//! A simulated machine that runs one node. After a kill, it restarts from its disk.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aspen::internal::config::{Protection, Secret};
use aspen::internal::live::{self, StorageToOpen};
use aspen::internal::model::Request;
use aspen::internal::raft::{self, CommandError, Consistency, Node};
use aspen::internal::store::{self, CatchUp, StateDigests, StateMachine};
use aspen::{Backend, Control, DataDir, LockedDir, MigrationOptions, NoObserver};
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use tokio::time::{Instant, interval, sleep};

use crate::clients::Clients;
use crate::disk::SimulatedDisk;
use crate::network::Simulated;
use crate::probes::{self, Probe};
use crate::space::{self, Space};

const PORT: u16 = 7000;
/// How long a leader may be silent.
pub(crate) const ELECTION: Duration = Duration::from_secs(1);
/// Clients that a node serves at a time.
const SERVED: usize = 4;
/// How often a machine checks for new commands.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Reads of each client that are timed.
const TIMED_READS: u32 = 20;
/// Between two scrubs, and between two comparisons of the members' data.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(100);
/// Bytes of applied entries that stay in a log. So few that a node needs a snapshot after some
/// seconds of downtime.
pub(crate) const LOG_KEEP: u64 = 32 << 10;

/// What a machine is told to do.
pub(crate) enum Command {
    /// Transfer leadership to any other node.
    Transfer,
    /// Transfer leadership to this node. The first attempt must succeed.
    TransferTo(u64),
    /// Add a node as a voter.
    Add(u64),
    /// Remove a member.
    Remove(u64),
    /// Shut down cleanly.
    Stop,
    /// Make the copy of a live migration.
    Copy,
    /// Switch to that copy.
    Switch,
    /// Read every key.
    ReadAll,
    /// Compute the digests of the node's data.
    Digest,
    /// Measure the latency of reads, with this many concurrent clients.
    TimeReads(u64),
    /// From now on, begin a small write every millisecond, however long the responses take.
    WriteEvenly,
    /// Write a value of so many bytes. The first attempt must succeed.
    Write(usize),
    /// Begin such a write, which may fail.
    BeginWrite(usize),
    /// From now on, begin a small write whenever the previous one has ended.
    KeepWriting,
    /// Delete a key. The first attempt must succeed.
    Delete,
    /// Check what `/readyz` checks.
    CheckReadiness,
    /// Check what `/readyz?restart` adds to that.
    CheckRestart,
    /// Begin this probe.
    Probe(Arc<Mutex<Probe>>),
}

pub(crate) struct Machine {
    pub(crate) id: u64,
    pub(crate) disk: SimulatedDisk,
    /// Of its next start. From redb to SQLite, it migrates live.
    pub(crate) backend: Mutex<Backend>,
    dir: Mutex<TempDir>,
    /// The members of the cluster that it forms, or none if it joins one.
    members: BTreeMap<u64, String>,
    clients: Arc<Clients>,
    /// See [`Run::is_quiet`](crate::run::Run::is_quiet).
    is_quiet: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    node: Option<Node>,
    commands: VecDeque<Command>,
    /// How many orders were carried out.
    done: u64,
    contents: Option<StateDigests>,
    times: Vec<Duration>,
    acknowledged: u64,
    not_ready_reason: Option<String>,
}

pub(crate) fn address(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 0, u8::try_from(id).unwrap())
}

pub(crate) fn peer(id: u64) -> String {
    format!("{}:{PORT}", address(id))
}

/// Random names alone would be the same in all runs, because they follow from the simulated clock.
/// A name that is taken makes `tempfile` draw from the seed, and so changes the run.
fn new_dir() -> TempDir {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let (process, nth) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    TempDir::with_prefix(format!("aspen-{process:07}-{nth:05}-")).unwrap()
}

impl Machine {
    pub(crate) fn new(
        id: u64,
        backend: Backend,
        disk: SimulatedDisk,
        members: BTreeMap<u64, String>,
        clients: &Arc<Clients>,
        is_quiet: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            disk,
            backend: Mutex::new(backend),
            dir: Mutex::new(new_dir()),
            members,
            clients: Arc::clone(clients),
            is_quiet,
            state: Mutex::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The node, while it runs.
    pub(crate) fn node(&self) -> Option<Node> {
        self.state().node.clone()
    }

    /// Queues a command, and returns its number for [`Self::has_done`].
    pub(crate) fn enqueue(&self, command: Command) -> u64 {
        let mut state = self.state();
        state.commands.push_back(command);
        state.done + state.commands.len() as u64
    }

    pub(crate) fn has_done(&self, number: u64) -> bool {
        self.state().done >= number
    }

    /// Its disk is replaced by an empty one.
    pub(crate) fn lose_disk(&self) {
        *self.dir.lock() = new_dir();
        self.disk.replace();
    }

    /// Changes the free space of the node's volume.
    pub(crate) fn set_space(&self, space: Space) {
        space::set(self.dir.lock().path(), *self.backend.lock(), space);
        // A thread measures the space in real time. A run is repeatable only if it waits for that.
        if let Some(node) = self.node() {
            while node.status().full.is_none() != matches!(space, Space::Enough) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    pub(crate) fn contents(&self) -> Option<StateDigests> {
        self.state().contents
    }

    /// How long the reads took that were timed last.
    pub(crate) fn times(&self) -> Vec<Duration> {
        self.state().times.clone()
    }

    /// The highest log index that a write of [`Command::WriteEvenly`] was answered with.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.state().acknowledged
    }

    /// The result of the last [`Command::CheckReadiness`] or [`Command::CheckRestart`].
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        self.state().not_ready_reason.clone()
    }

    /// Marks the machine as off: it serves no clients, and its queued commands are dropped.
    pub(crate) fn off(&self) {
        let mut state = self.state();
        state.node = None;
        state.done += std::mem::take(&mut state.commands).len() as u64;
    }

    /// What a machine does from its start on.
    pub(crate) async fn run(self: Arc<Self>) -> turmoil::Result {
        let dir = DataDir::new(self.dir.lock().path());
        let locked = LockedDir::take(dir.clone(), "simulation")?;
        let options = MigrationOptions {
            backend: *self.backend.lock(),
            ..MigrationOptions::new("simulation")
        };
        let control = Control::new(&NoObserver);
        let mut copy = None;
        let state_machine = match live::begin(&locked, &options, LOG_KEEP, &control)? {
            StorageToOpen::Prepared(prepared) => store::open(&prepared, 2)?,
            StorageToOpen::Live(source) => Arc::new(StateMachine::open_live(*source, &dir, 2)?),
        };
        let node = Node::start_with(&dir, Arc::clone(&state_machine), self.options()).await?;
        self.state().node = Some(node.clone());
        for _ in 0..SERVED {
            let (machine, clients) = (Arc::clone(&self), Arc::clone(&self.clients));
            tokio::spawn(async move { clients.send_requests(|| machine.node()).await });
        }
        tokio::spawn(crate::coordination::run(
            Arc::clone(&self.clients),
            node.clone(),
        ));
        let failing = node.clone();
        tokio::spawn(async move { panic!("a node failed: {}", failing.failed().await) });
        loop {
            let command = self.state().commands.pop_front();
            match command {
                None => sleep(POLL_INTERVAL).await,
                Some(Command::Stop) => break,
                Some(Command::Copy) => {
                    let commit = state_machine.source_commit().unwrap();
                    copy = Some(live::convert_at(&locked, &options, commit, &control)?);
                    self.state().done += 1;
                }
                Some(Command::Switch) => {
                    let how = CatchUp {
                        log: &|range, bytes| node.read_log(range, bytes),
                        stop: &control.stop,
                        progress: &|_| {},
                    };
                    state_machine.switch_to(&copy.take().unwrap(), how)?;
                    self.state().done += 1;
                }
                Some(command) => {
                    self.carry_out(&node, command).await;
                    self.state().done += 1;
                }
            }
        }
        node.prepare_to_stop().await;
        self.state().node = None;
        node.stop().await?;
        self.state().done += 1;
        Ok(())
    }

    fn options(&self) -> raft::Options {
        let peer_listen = SocketAddr::from((address(self.id), PORT));
        let mut options = raft::Options::new(self.id, peer_listen);
        options.members = self.members.clone();
        options.join = self.members.is_empty();
        options.protection = Some(Protection::Secret {
            own: Secret::new("b6c5a1f0e7d24938a1b2c3d4e5f60718"),
            second: None,
        });
        options.election_timeout = ELECTION;
        options.heartbeat = Duration::from_millis(250);
        if !self.is_quiet {
            options.compare = CHECK_INTERVAL;
        }
        if !self.is_quiet || self.id == 1 {
            options.scrub = CHECK_INTERVAL;
        }
        options.log_keep = LOG_KEEP;
        options.transport = Arc::new(Simulated);
        options.disk = Some(Arc::new(self.disk.clone()));
        options
    }

    async fn carry_out(self: &Arc<Self>, node: &Node, command: Command) {
        match command {
            Command::Transfer => drop(node.transfer_leadership(None).await),
            Command::TransferTo(id) => _ = node.transfer_leadership(Some(id)).await.unwrap(),
            // Both changes of membership continue where they stopped when they are retried.
            Command::Add(id) => {
                while let Err(error) = node.set_member(id, peer(id), true).await {
                    tracing::info!("Node {id} is no voter yet: {error}");
                    sleep(PAUSE).await;
                }
            }
            Command::Remove(id) => {
                while let Err(error) = node.remove_member(id).await {
                    tracing::info!("Node {id} may still be a member: {error}");
                    // An earlier attempt succeeded, and its response was lost.
                    if matches!(error, CommandError::NoMember(_)) {
                        break;
                    }
                    sleep(PAUSE).await;
                }
            }
            Command::ReadAll => self.clients.read_all(node).await,
            Command::Digest => self.state().contents = node.digest().await.ok(),
            Command::TimeReads(clients) => {
                let clients = (0..clients).map(|client| time_reads(node, client));
                let times = join_all(clients).await.concat();
                self.state().times = times;
            }
            Command::WriteEvenly => drop(tokio::spawn(Arc::clone(self).write_evenly())),
            Command::Write(bytes) => {
                node.write(large_write(bytes)).await.unwrap();
            }
            Command::BeginWrite(bytes) => {
                let node = node.clone();
                tokio::spawn(async move { node.write(large_write(bytes)).await });
            }
            Command::KeepWriting => {
                let node = node.clone();
                tokio::spawn(async move {
                    loop {
                        node.write(large_write(1)).await.unwrap();
                    }
                });
            }
            Command::Delete => {
                let key = "large".to_owned();
                node.write(Request::Delete { key }).await.unwrap();
            }
            Command::CheckReadiness => {
                let error = node.ready().await.err();
                self.state().not_ready_reason = error.map(|error| error.to_string());
            }
            Command::CheckRestart => {
                let blocker = node.may_restart().await.unwrap();
                self.state().not_ready_reason = blocker;
            }
            Command::Probe(probe) => drop(tokio::spawn(probes::run(probe, node.clone()))),
            Command::Stop | Command::Copy | Command::Switch => {}
        }
    }

    async fn write_evenly(self: Arc<Self>) {
        let mut ticks = interval(Duration::from_millis(1));
        while let Some(node) = self.node() {
            let machine = Arc::clone(&self);
            tokio::spawn(async move {
                let (key, value) = ("even".to_owned(), "load".to_owned());
                if let Ok(written) = node.write(Request::Set { key, value }).await {
                    let mut state = machine.state();
                    state.acknowledged = state.acknowledged.max(written.index);
                }
            });
            ticks.tick().await;
        }
    }
}

fn large_write(bytes: usize) -> Request {
    Request::Set {
        key: "large".to_owned(),
        value: "v".repeat(bytes),
    }
}

/// Reads some times, and again as soon as it is answered.
async fn time_reads(node: &Node, client: u64) -> Vec<Duration> {
    // Not all in step.
    sleep(Duration::from_millis(client % 16)).await;
    let mut times = Vec::new();
    for _ in 0..TIMED_READS {
        let began = Instant::now();
        let read = node.get("key".to_owned(), Consistency::Linearizable).await;
        read.unwrap();
        times.push(began.elapsed());
    }
    times
}
