//! Nodes as processes that form a cluster, each on a loopback address of its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

use crate::client::{eventually, send_request, until};
use crate::disk::Disk;
use crate::fixture::{self, Scratch};
use crate::memory::quick_dir;
use crate::node::{Ended, Launch, Node, bare_node_of, own_network};

/// After this long without a leader there never is one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long a leader may be silent, in milliseconds.
pub const ELECTION: &str = "ASPEN_RAFT__ELECTION_TIMEOUT_MS";

/// What the nodes of a legacy cluster left.
const LEGACY: [&str; 3] = [
    "three-1-redb-2.6-clean",
    "three-2-redb-2.6-clean",
    "three-3-redb-2.6-unclean",
];

/// Nodes by id, from 1.
pub struct Cluster {
    /// Has the configuration, the records and the log of each node, and usually its data.
    pub dir: Scratch,
    count: u64,
    /// The second and third byte of all its addresses.
    net: (u8, u8),
    backends: Vec<&'static str>,
    /// The program of nodes that start from now on.
    pub program: PathBuf,
    /// Environment variables for every node.
    pub environment: Vec<(&'static str, String)>,
    /// Lines of each node's `[cluster]` and of its `[http]`.
    pub settings: [String; 2],
    /// The port at which nodes reach each other. A test that puts a proxy between them changes it.
    pub advertised_port: u16,
    /// How many of the nodes are initial members, if not all are.
    pub founders: Option<usize>,
    running: BTreeMap<u64, (Node, SocketAddr)>,
    /// Declared after the nodes, so dropped after them: a disk in use cannot be unmounted.
    disks: BTreeMap<u64, Disk>,
}

impl Cluster {
    /// Nodes with these backends, none of them running.
    pub fn new(backends: &[&'static str]) -> Self {
        Self {
            dir: Scratch::new(quick_dir()),
            count: backends.len() as u64,
            net: own_network(),
            backends: backends.to_vec(),
            program: crate::paths::node_program().into(),
            environment: Vec::new(),
            settings: Default::default(),
            advertised_port: 7000,
            founders: None,
            running: BTreeMap::new(),
            disks: BTreeMap::new(),
        }
    }

    /// The same, with an election timeout so long that a busy machine causes no election.
    pub fn slow_to_elect(backends: &[&'static str]) -> Self {
        let mut cluster = Self::new(backends);
        cluster.environment = vec![(ELECTION, "2500".to_owned())];
        cluster
    }

    /// Nodes with these backends, each with an ext4 disk of so many bytes of its own.
    pub fn on_disks(backends: &[&'static str], bytes: u64) -> Self {
        let mut cluster = Self::new(backends);
        for id in 1..=cluster.count {
            cluster.disks.insert(id, Disk::ext4(bytes));
            cluster.start(id);
        }
        cluster
    }

    pub fn disk(&self, id: u64) -> &Disk {
        &self.disks[&id]
    }

    pub fn all(backends: &[&'static str]) -> Self {
        let cluster = Self::new(backends).started();
        // A node that stops earlier would keep the cluster from forming.
        for id in cluster.ids() {
            cluster.cluster_id(id);
        }
        cluster
    }

    /// Starts all of them.
    pub fn started(mut self) -> Self {
        for id in 1..=self.count {
            self.start(id);
        }
        self
    }

    /// Checks from now on that the running nodes always answer: see [`Probe`](crate::probe::Probe).
    pub fn probed(mut self) -> Self {
        for (node, address) in self.running.values_mut() {
            node.probe(*address);
        }
        self
    }

    /// Three nodes of one legacy cluster with their logs, the last of them behind and killed; none
    /// is running.
    pub fn legacy(backend: &'static str) -> Self {
        Self::from_fixtures(&[backend; 3], "golden", &LEGACY)
    }

    /// A cluster that nodes 1 and 2 can run without having met node 3, which is empty. Only legacy data
    /// allows that. A busy machine causes no election; none is running.
    pub fn without_the_third() -> Self {
        let mut cluster = Self::from_fixtures(&["sqlite"; 3], "golden", &LEGACY[..2]);
        cluster.environment = vec![(ELECTION, "2500".to_owned())];
        cluster
    }

    /// Nodes on the fixtures `names` of `set`; none is running.
    pub fn from_fixtures(backends: &[&'static str], set: &str, names: &[&str]) -> Self {
        let cluster = Self::new(backends);
        for (id, name) in (1..).zip(names) {
            let unpacked = fixture::one(set, name).unpack();
            let data = cluster.data(id);
            std::fs::create_dir(&data).unwrap();
            for entry in std::fs::read_dir(&*unpacked).unwrap() {
                let entry = entry.unwrap();
                std::fs::copy(entry.path(), data.join(entry.file_name())).unwrap();
            }
        }
        cluster
    }

    /// Has node `id` use this backend from its next start on.
    pub fn set_backend(&mut self, id: u64, backend: &'static str) {
        self.backends[usize::try_from(id).unwrap() - 1] = backend;
    }

    pub fn peer_address(&self, id: u64) -> String {
        let (second, third) = self.net;
        format!("127.{second}.{third}.{id}:7000")
    }

    pub fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id}.log"))
    }

    /// Where a node's data is, or will be.
    pub fn data(&self, id: u64) -> PathBuf {
        match self.disks.get(&id) {
            Some(disk) => disk.path().join("data"),
            None => self.dir.join(format!("data-{id}")),
        }
    }

    /// Removes the data of node `id`, and its record of its cluster.
    pub fn replace_machine(&self, id: u64) {
        std::fs::remove_dir_all(self.data(id)).unwrap();
        if let Some((file, _)) = self.cluster_record(id) {
            std::fs::remove_file(file).unwrap();
        }
    }

    /// The file in which node `id` records its cluster outside its data directory, and its text.
    fn cluster_record(&self, id: u64) -> Option<(PathBuf, String)> {
        let data = format!("{:?}", self.data(id));
        let mut names = crate::listing(&self.dir).into_iter();
        names.find_map(|name| {
            let is_record = name.starts_with("cluster-id-") && !name.contains('.');
            let file = is_record.then(|| self.dir.join(name))?;
            let text = std::fs::read_to_string(&file).ok()?;
            text.contains(&data).then_some((file, text))
        })
    }

    /// How often a node's log has `what` in it.
    pub fn logged(&self, id: u64, what: &str) -> usize {
        let log = std::fs::read_to_string(self.log(id)).unwrap_or_default();
        log.matches(what).count()
    }

    /// Writes the configuration of node `id`, with `members` as its initial members.
    pub fn configure(&self, id: u64, members: &[String]) -> PathBuf {
        let config = self.dir.join(format!("{id}.toml"));
        let lines = members.iter().zip(1..).map(|(peer, id)| {
            let (host, _) = peer.split_once(':').unwrap();
            format!("{id} = {{ peer = \"{peer}\", http = \"{host}:8080\" }}\n")
        });
        let text = format!(
            "[node]\nid = {id}\n[http]\n{}[cluster]\n{}storage_backend = \"{}\"\npeer_listen = \"{}\"\n\
             [cluster.initial_members]\n{}[log]\nfile = \"{}\"\n",
            self.settings[1],
            self.settings[0],
            self.backends[usize::try_from(id).unwrap() - 1],
            self.peer_address(id),
            lines.collect::<String>(),
            self.log(id).display(),
        );
        std::fs::write(&config, text).unwrap();
        config
    }

    /// Prepares the start of node `id`, with `members` as its initial members.
    pub fn launch(&self, id: u64, members: &[String]) -> Launch {
        let config = self.configure(id, members);
        let data = self.data(id);
        // A fixed address, which stays the same after a restart.
        let http = self.peer_address(id).replace(":7000", ":8080");
        let launch = bare_node_of(&self.program)
            .arguments(["--data-dir".as_ref(), data.as_os_str()])
            .arguments(["--http-addr", &http])
            .config(&config);
        let environment = self.environment.iter();
        environment.fold(launch, |launch, (name, value)| launch.env(name, value))
    }

    pub fn members(&self) -> Vec<String> {
        let advertised_port = format!(":{}", self.advertised_port);
        let members = (1..=self.count).map(|id| self.peer_address(id));
        members
            .take(self.founders.unwrap_or(usize::MAX))
            .map(|address| address.replace(":7000", &advertised_port))
            .collect()
    }

    pub fn start(&mut self, id: u64) -> SocketAddr {
        let mut node = self.launch(id, &self.members()).start();
        let address = node.ready();
        self.running.insert(id, (node, address));
        address
    }

    pub fn kill(&mut self, id: u64) -> Ended {
        let (node, _) = self.running.remove(&id).unwrap();
        node.signal(Signal::SIGKILL);
        node.end().killed()
    }

    /// Sends SIGHUP, which makes node `id` reload.
    pub fn reload(&self, id: u64) {
        self.running[&id].0.signal(Signal::SIGHUP);
    }

    /// Pauses node `id` with SIGSTOP.
    pub fn pause(&self, id: u64) {
        self.running[&id].0.signal(Signal::SIGSTOP);
    }

    pub fn resume(&self, id: u64) {
        self.running[&id].0.signal(Signal::SIGCONT);
    }

    pub fn stop(&mut self, id: u64) -> Ended {
        let (node, _) = self.running.remove(&id).unwrap();
        node.stop().with(0)
    }

    /// Waits for a notification of node `id` that contains `word`; false if the node exits first.
    pub fn wait_for_notification(&mut self, id: u64, word: &str) -> bool {
        self.running
            .get_mut(&id)
            .unwrap()
            .0
            .wait_for_notification(word)
    }

    pub fn pid(&self, id: u64) -> Pid {
        self.running[&id].0.pid()
    }

    pub fn address(&self, id: u64) -> SocketAddr {
        self.running[&id].1
    }

    pub fn ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    pub fn status(&self, id: u64) -> Value {
        send_request(self.address(id), "GET", "/status", None).json()
    }

    /// Waits until node `id` knows the cluster's id, and returns it. The members agree on the id
    /// shortly after they begin to serve, and record it outside their data a moment later.
    pub fn cluster_id(&self, id: u64) -> String {
        let status = until(
            || send_request(self.address(id), "GET", "/status", None),
            |response| response.json()["cluster_id"].is_string(),
        );
        let status = status.json();
        let cluster = status["cluster_id"].as_str().unwrap();
        let is_member = status["membership"] == "voter" || status["membership"] == "learner";
        // The configuration may be in memory, which is no place for the record of data on a disk.
        if is_member && !self.disks.contains_key(&id) {
            eventually("the node has recorded its cluster", || {
                let record = self.cluster_record(id);
                record.is_some_and(|(_, text)| text.contains(cluster))
            });
        }
        cluster.to_owned()
    }

    /// Waits until a running node reports that it is the leader, and returns its id.
    pub fn leader(&self) -> u64 {
        let since = Instant::now();
        loop {
            let leads = |id: &u64| self.status(*id)["role"] == "leader";
            if let Some(leader) = self.ids().into_iter().find(leads) {
                return leader;
            }
            assert!(since.elapsed() < TIMEOUT, "nobody ever leads");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The running nodes except the leader.
    pub fn followers(&self) -> Vec<u64> {
        self.others(self.leader())
    }

    /// The running nodes except node `id`.
    pub fn others(&self, id: u64) -> Vec<u64> {
        let mut ids = self.ids();
        ids.retain(|other| *other != id);
        ids
    }
}
