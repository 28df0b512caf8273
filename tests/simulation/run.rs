//! One simulated run: a cluster, clients, a series of faults, and the final checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use aspen::Backend;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;
use xxhash_rust::xxh3::xxh3_64;

use crate::clients::Clients;
use crate::clock;
use crate::disk::SimulatedDisk;
use crate::faults::{FAULTS, Fault, each_pair, off};
use crate::log;
use crate::machine::{Command, Machine, address, peer};
use crate::random;

/// One step of simulated time. A message takes at least this long.
pub(crate) const TICK: Duration = Duration::from_millis(1);
/// How long a message takes at most, mostly.
pub(crate) const LATENCY: Duration = Duration::from_millis(12);
/// The limit for anything that must happen eventually.
const TIMEOUT: Duration = Duration::from_secs(180);

/// What is simulated.
#[derive(Clone, Default)]
pub(crate) struct Run {
    /// The faults that are injected first, in this order.
    pub(crate) faults: Vec<Fault>,
    /// Random faults follow until so much time has passed.
    pub(crate) seconds: u64,
    pub(crate) lying_disks: bool,
    pub(crate) stale_reads: bool,
    /// Whether clients also use watches, conditions on batches and ttls.
    pub(crate) coordinated: bool,
    /// The size of the cluster. `None` picks three or five at random.
    pub(crate) nodes: Option<u64>,
    /// How long every message takes, from the start. `None` varies it up to [`LATENCY`].
    pub(crate) latency: Option<Duration>,
    /// Whether the disks rest while nobody writes: no data is compared, and only node 1 scrubs.
    pub(crate) is_quiet: bool,
}

/// The cluster and what is between its nodes.
pub(crate) struct World {
    pub(crate) sim: Sim<'static>,
    /// The machines of current and future members.
    pub(crate) machines: BTreeMap<u64, Arc<Machine>>,
    pub(crate) rng: StdRng,
    clients: Arc<Clients>,
    next_id: u64,
    is_quiet: bool,
    lying_disks: bool,
}

/// Runs `body` on a simulated cluster in this process. Everything follows from `seed`.
pub(crate) fn simulate(seed: u64, run: Run, body: impl FnOnce(&mut World) + Send + 'static) {
    // A new thread has not seeded any random generator yet.
    let running = std::thread::spawn(move || {
        random::set_seed(seed);
        clock::set(Duration::ZERO);
        log::init();
        let mut world = World::new(seed, &run);
        world.form(run.nodes);
        body(&mut world);
    });
    if running.join().is_err() {
        panic!("ASPEN_TEST_SEED={seed} fails");
    }
}

/// Injects one fault after another, then runs the final checks.
pub(crate) fn run(seed: u64, run: Run) {
    let time = Duration::from_secs(run.seconds);
    let first = run.faults.clone();
    simulate(seed, run, move |world| {
        let injected = world.inject_faults(first, time);
        world.final_checks();
        let seconds = world.sim.elapsed().as_secs();
        let history = &world.clients.history;
        println!(
            "\nseed {seed}: {seconds} s, {injected:?}; {}; digest {:016x}",
            history.summary(),
            xxh3_64(history.text().as_bytes())
        );
    });
}

/// How a leader fails.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaderFailure {
    /// Its power is cut: connections end, and new ones are not refused either.
    Off,
    /// The network drops its packets, and its connections stay open.
    Unplugged,
    /// It is there, and its disk does not answer.
    Hung,
}

/// Fails the leader `times` times, and returns for how long no write was acknowledged each time.
pub(crate) fn write_outages(seed: u64, times: usize, failure: LeaderFailure) -> Vec<Duration> {
    let (sender, receiver) = mpsc::channel();
    simulate(seed, Run::default(), move |world| {
        for nth in 0..times {
            if nth > 0 {
                // The node that failed before must take part again.
                world.pass(Duration::from_secs(8));
            }
            world.until("there is no leader", |world| world.leader().is_some());
            let leader = world.leader().unwrap();
            let began = world.sim.elapsed();
            let others: Vec<_> = world.ids().into_iter().filter(|id| *id != leader).collect();
            match failure {
                LeaderFailure::Off => off(world, leader, true),
                LeaderFailure::Unplugged => each_pair(&[leader], &others, |a, b| {
                    world.sim.partition(address(a), address(b));
                }),
                LeaderFailure::Hung => world.machines[&leader].disk.set_hung(true),
            }
            // Its last responses are still in flight.
            world.pass(4 * LATENCY);
            let before = world.clients.history.acknowledged();
            world.until("no write is acknowledged", |world| {
                world.clients.history.acknowledged() > before
            });
            sender.send(world.sim.elapsed() - began).unwrap();
            match failure {
                LeaderFailure::Off => world.sim.bounce(address(leader)),
                LeaderFailure::Unplugged => each_pair(&[leader], &others, |a, b| {
                    world.sim.repair(address(a), address(b));
                }),
                LeaderFailure::Hung => world.machines[&leader].disk.set_hung(false),
            }
        }
    });
    receiver.iter().collect()
}

/// The median latency of linearizable reads on three nodes that are `one_way` apart: with one
/// client on the leader, with 64 on the leader, and with one on a follower.
pub(crate) fn read_times(seed: u64, one_way: Duration) -> [Duration; 3] {
    let (sender, receiver) = mpsc::channel();
    let three = Run {
        nodes: Some(3),
        ..Run::default()
    };
    simulate(seed, three, move |world| {
        // Only what is timed goes on.
        world.stop_clients();
        let ids = world.ids();
        for (at, a) in ids.iter().enumerate() {
            for b in &ids[at + 1..] {
                let (a, b) = (address(*a), address(*b));
                world.sim.set_link_latency(a, b, one_way);
            }
        }
        // Let messages in flight arrive.
        world.pass(Duration::from_secs(3));
        world.until("there is no leader", |world| world.leader().is_some());
        let leader = world.leader().unwrap();
        let follower = ids.into_iter().find(|id| *id != leader).unwrap();
        for (id, clients) in [(leader, 1), (leader, 64), (follower, 1)] {
            world.execute(id, Command::TimeReads(clients), "a read is never answered");
            let mut times = world.machines[&id].times();
            times.sort_unstable();
            sender.send(times[times.len() / 2]).unwrap();
        }
    });
    let times: Vec<_> = receiver.iter().collect();
    times.try_into().unwrap()
}

/// Fails if a task has started a blocking thread: its timing would not be simulated.
fn assert_no_blocking_threads() {
    for thread in std::fs::read_dir("/proc/self/task").unwrap() {
        // A thread that exits meanwhile is a checkpointer, and no task waits for those.
        let name = std::fs::read_to_string(thread.unwrap().path().join("comm"));
        let name = name.unwrap_or_default();
        assert!(!name.starts_with("tokio"), "{name:?} works for a task");
    }
}

impl World {
    fn new(seed: u64, run: &Run) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(seed)
            .tick_duration(TICK)
            .min_message_latency(run.latency.unwrap_or(TICK))
            .max_message_latency(run.latency.unwrap_or(LATENCY))
            .simulation_duration(Duration::MAX)
            .tcp_capacity(4096)
            .enable_random_order();
        let clients = Clients::new(&mut rng, run.stale_reads, run.coordinated);
        Self {
            sim: builder.build(),
            machines: BTreeMap::new(),
            rng,
            clients,
            next_id: 1,
            is_quiet: run.is_quiet,
            lying_disks: run.lying_disks,
        }
    }

    /// So many nodes, of any backends.
    fn form(&mut self, nodes: Option<u64>) {
        let any = if self.rng.random_ratio(1, 4) { 5 } else { 3 };
        let count = nodes.unwrap_or(any);
        let members: BTreeMap<_, _> = (1..=count).map(|id| (id, peer(id))).collect();
        for _ in 0..count {
            self.add(members.clone());
        }
        self.until("there is no leader", |world| world.leader().is_some());
    }

    /// Adds a new machine. Its node joins the cluster if `members` is empty.
    pub(crate) fn add(&mut self, members: BTreeMap<u64, String>) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let backend = match self.rng.random_range(0..4) {
            0 => Backend::Redb,
            1 => Backend::Memory,
            _ => Backend::Sqlite,
        };
        let disk = SimulatedDisk::new(self.rng.random(), self.lying_disks);
        let machine = Machine::new(id, backend, disk, members, &self.clients, self.is_quiet);
        let host = Arc::clone(&machine);
        self.sim.host(address(id), move || Arc::clone(&host).run());
        self.machines.insert(id, machine);
        id
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    /// The leader, if all running nodes agree on one.
    pub(crate) fn leader(&self) -> Option<u64> {
        let nodes = self.machines.values().filter_map(|machine| machine.node());
        let mut leaders: Vec<_> = nodes.map(|node| node.status().leader).collect();
        leaders.dedup();
        match leaders[..] {
            [Some(id)] => Some(id),
            _ => None,
        }
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            self.step();
        }
    }

    fn step(&mut self) {
        if let Err(error) = self.sim.step() {
            panic!("after {:?}: {error}", self.sim.elapsed());
        }
        let now = self.sim.elapsed();
        clock::set(now);
        let now = u64::try_from(now.as_nanos()).unwrap();
        self.clients.clock.store(now, Ordering::Relaxed);
    }

    /// Goes on until `reached`.
    pub(crate) fn until(&mut self, timeout_message: &str, mut reached: impl FnMut(&Self) -> bool) {
        let end = self.sim.elapsed() + TIMEOUT;
        while !reached(self) {
            assert!(
                self.sim.elapsed() < end,
                "{timeout_message} after {TIMEOUT:?}"
            );
            self.pass(10 * TICK);
        }
    }

    /// Sends a command to a machine, and waits until it is done.
    pub(crate) fn execute(&mut self, id: u64, command: Command, timeout_message: &str) {
        let machine = Arc::clone(&self.machines[&id]);
        let number = machine.enqueue(command);
        self.until(timeout_message, |_| machine.has_done(number));
    }

    pub(crate) fn ask_clients_to_stop(&self) {
        self.clients.stop.store(true, Ordering::Relaxed);
    }

    /// Returns once the clients have their last responses.
    pub(crate) fn stop_clients(&mut self) {
        self.ask_clients_to_stop();
        self.until("a request is never answered", |world| {
            world.clients.are_idle()
        });
    }

    fn inject_faults(&mut self, first: Vec<Fault>, time: Duration) -> BTreeMap<&'static str, u32> {
        let mut injected = BTreeMap::new();
        let end = self.sim.elapsed() + time;
        let mut first = first.into_iter().peekable();
        while first.peek().is_some() || self.sim.elapsed() < end {
            let any = FAULTS[self.rng.random_range(0..FAULTS.len())];
            let Fault { name, inject } = first.next().unwrap_or(any);
            tracing::info!("Fault at {:?}: {name}", self.sim.elapsed());
            inject(self);
            assert_no_blocking_threads();
            *injected.entry(name).or_default() += 1;
            let calm = self.rng.random_range(0..3000);
            self.pass(Duration::from_millis(calm));
        }
        injected
    }

    /// Every key's history must be linearizable, what was acknowledged must be there and what
    /// was refused must not, and all nodes must hold the same.
    pub(crate) fn final_checks(&mut self) {
        self.until("there is no leader", |world| world.leader().is_some());
        let before = self.clients.history.acknowledged();
        self.until("no write is acknowledged", |world| {
            world.clients.history.acknowledged() > before + 20
        });
        self.stop_clients();
        let clients = Arc::clone(&self.clients);
        clients.record_unanswered();
        if let Some(watched) = &clients.watched {
            // The last holder of the lock finishes, and the last keys expire.
            self.pass(Duration::from_secs(4));
            assert!(watched.check(), "no lock was used, or none has expired");
        }
        for id in self.ids() {
            self.execute(id, Command::ReadAll, "a read is never answered");
        }
        let mut contents = Vec::new();
        for id in self.ids() {
            self.execute(id, Command::Digest, "a digest is never made");
            contents.push(self.machines[&id].contents().unwrap());
        }
        assert!(
            contents.iter().all(|it| it.expiry.is_none()),
            "a key has not expired"
        );
        contents.dedup_by_key(|contents| (contents.pairs, contents.idempotency));
        assert_eq!(contents.len(), 1, "nodes hold different data: {contents:?}");
        // The members' own periodic comparisons have found no difference either.
        for node in self.machines.values().filter_map(|machine| machine.node()) {
            assert_eq!(node.status().difference, None);
        }
        let node = self.machines.values().find_map(|machine| machine.node());
        let node = node.unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let batches = runtime.unwrap().block_on(Clients::batches(&node));
        clients.history.check_batches(&batches);
        if let Err(reason) = clients.history.is_linearizable() {
            panic!("{reason}");
        }
        clients.history.check_log_order();
    }
}
