//! A cluster of real processes, and what can be done to it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value as Json;

use crate::linearizability::clients::Addresses;
use crate::linearizability::links::Links;
use crate::linearizability::namespaces::{self, Namespaces};
use common::client::Client;
use common::client::wait_for;
use common::convert;
use common::disk::Disk;
use common::fixture::{Fixture, Scratch, scratch};
use common::node::{Launch, Node, bare_node_of, own_network};
use common::paths::node_program;

/// A cluster that is able to serve must do so within this time.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for `/status`. It is short, because some nodes are paused.
const SHORT: Duration = Duration::from_millis(500);
/// Lines of a node's log that a failure shows.
const LAST_LINES: usize = 40;
/// Bytes of the log that stay, the smallest value that a node accepts.
const LOG_KEEP: usize = 1 << 20;
/// What the real listener's address has added to its last number.
const BEHIND_RELAY: u64 = 100;

/// What is between the nodes.
enum Net {
    /// Relays on addresses of 127/8, the second and third part of which are these.
    Relays(Links, (u8, u8)),
    /// Routed packets.
    Namespaces(Namespaces),
}

/// Where a node is, and what it runs on.
pub(crate) struct Slot {
    pub(crate) backend: &'static str,
    /// A file system of its own, where it has one.
    pub(crate) disk: Option<Disk>,
    pub(crate) environment: Vec<(String, String)>,
    /// `aspen-node`, of this release or another.
    pub(crate) program: PathBuf,
    /// Whether it was there when the cluster was formed.
    founder: bool,
    running: Option<Node>,
}

/// Nodes by id, from 1.
pub(crate) struct Testbed {
    pub(crate) dir: Scratch,
    net: Net,
    pub(crate) addresses: Addresses,
    pub(crate) slots: BTreeMap<u64, Slot>,
    /// The last id that was given out: none is used again.
    last: u64,
}

impl Testbed {
    /// Nodes with these backends, none of them running, that reach each other
    /// through relays.
    pub(crate) fn new(backends: &[&'static str]) -> Self {
        Self::on(Net::Relays(Links::new(), own_network()), backends)
    }

    /// The same, encrypted: the relays cannot tell who sends.
    pub(crate) fn encrypted(backends: &[&'static str]) -> Self {
        Self::on(Net::Relays(Links::blind(), own_network()), backends)
    }

    /// The same, each with an address and a cable of its own.
    pub(crate) fn in_namespaces(backends: &[&'static str]) -> Self {
        Self::on(Net::Namespaces(Namespaces::default()), backends)
    }

    fn on(net: Net, backends: &[&'static str]) -> Self {
        let mut testbed = Self {
            dir: scratch(),
            net,
            addresses: Addresses::default(),
            slots: BTreeMap::new(),
            last: 0,
        };
        for (id, backend) in (1..).zip(backends) {
            testbed.add_slot(id, backend, true);
        }
        testbed
    }

    fn add_slot(&mut self, id: u64, backend: &'static str, founder: bool) {
        let slot = Slot {
            backend,
            disk: None,
            environment: Vec::new(),
            program: node_program().into(),
            founder,
            running: None,
        };
        self.slots.insert(id, slot);
        let (public, real) = (self.peer(id), self.peer_listen(id));
        match &mut self.net {
            Net::Relays(links, _) => links.relay(id, public, real),
            Net::Namespaces(spaces) => spaces.add(),
        }
        self.last = id;
        self.addresses.write().unwrap().insert(id, self.http(id));
    }

    fn ip(&self, id: u64) -> Ipv4Addr {
        match &self.net {
            Net::Relays(_, (a, b)) => Ipv4Addr::new(127, *a, *b, id.try_into().unwrap()),
            Net::Namespaces(_) => namespaces::ip(id),
        }
    }

    /// Where other nodes reach it.
    pub(crate) fn peer(&self, id: u64) -> SocketAddr {
        (self.ip(id), 7000).into()
    }

    /// Where it listens for them.
    fn peer_listen(&self, id: u64) -> SocketAddr {
        match &self.net {
            Net::Relays(..) => (self.ip(id + BEHIND_RELAY), 7000).into(),
            Net::Namespaces(_) => self.peer(id),
        }
    }

    pub(crate) fn http(&self, id: u64) -> SocketAddr {
        (self.ip(id), 8080).into()
    }

    pub(crate) fn data(&self, id: u64) -> PathBuf {
        match &self.slots[&id].disk {
            Some(disk) => disk.path().join("data"),
            None => self.dir.join(format!("data-{id}")),
        }
    }

    pub(crate) fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id}.log"))
    }

    fn launch(&self, id: u64) -> Launch {
        let slot = &self.slots[&id];
        // A node that joins later learns the members from the cluster.
        let founders = self
            .slots
            .iter()
            .filter(|(_, other)| slot.founder && other.founder);
        let members = founders.map(|(id, _)| {
            let (peer, http) = (self.peer(*id), self.http(*id));
            format!("{id} = {{ peer = \"{peer}\", http = \"{http}\" }}\n")
        });
        let text = format!(
            "[node]\nid = {id}\ndata_dir = \"{}\"\n[http]\nlisten = \"{}\"\n\
             insecure = true\n[cluster]\nstorage_backend = \"{}\"\npeer_listen = \"{}\"\n\
             {}{}[cluster.initial_members]\n{}\
             [raft]\nlog_keep = {LOG_KEEP}\n\
             [log]\nfile = \"{}\"\n",
            self.data(id).display(),
            self.http(id),
            slot.backend,
            self.peer_listen(id),
            match &self.net {
                Net::Relays(links, _) if !links.is_blind() => "",
                Net::Relays(..) | Net::Namespaces(_) =>
                    "secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n",
            },
            if slot.founder { "" } else { "join = true\n" },
            members.collect::<String>(),
            self.log(id).display(),
        );
        let config = self.dir.join(format!("{id}.toml"));
        std::fs::write(&config, text).unwrap();
        let mut launch = bare_node_of(&slot.program).config(&config);
        for (name, value) in &slot.environment {
            launch = launch.env(name, value);
        }
        match &self.net {
            Net::Relays(..) => launch,
            Net::Namespaces(spaces) => {
                let through = spaces.nsenter_command(id);
                let launch = launch
                    .reaching_other_hosts()
                    .env("ASPEN_HTTP__ADMIN_TOKEN", common::client::REMOTE_TOKEN)
                    .env("ASPEN_HTTP__OPEN_KEYS", "true");
                launch.wrapped_in(&through.iter().map(String::as_str).collect::<Vec<_>>())
            }
        }
    }

    /// Lets nothing through from one node to another.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        match &self.net {
            Net::Relays(links, _) => links.cut(from, to),
            Net::Namespaces(spaces) => spaces.cut(from, to),
        }
    }

    /// Slows the link from one node to another. In namespaces, slows all traffic to `to`.
    pub(crate) fn slow(&self, from: u64, to: u64, delay: Duration) {
        match &self.net {
            Net::Relays(links, _) => links.slow(from, to, delay),
            Net::Namespaces(spaces) => spaces.throttle(to),
        }
    }

    /// Gives the link from one node to another a latency.
    pub(crate) fn set_latency(&self, from: u64, to: u64, time: Duration) {
        if let Net::Relays(links, _) = &self.net {
            links.set_latency(from, to, time);
        }
    }

    /// Changes some of the bytes to and from a node.
    pub(crate) fn tamper(&self, id: u64) {
        match &self.net {
            Net::Relays(links, _) => links.tamper(id),
            Net::Namespaces(_) => panic!("there is nobody"),
        }
    }

    /// Repairs all links. If `connections_break`, data in flight is lost.
    pub(crate) fn heal(&self, connections_break: bool) {
        match &self.net {
            Net::Relays(links, _) => links.heal(connections_break),
            Net::Namespaces(spaces) => spaces.heal(),
        }
    }

    /// Pulls a node's cable for a while.
    pub(crate) fn unplug(&self, id: u64, time: Duration) {
        match &self.net {
            Net::Relays(..) => panic!("there is no cable"),
            Net::Namespaces(spaces) => spaces.unplug(id, time),
        }
    }

    /// Starts all of them, and waits until they serve.
    pub(crate) fn up(mut self) -> Self {
        self.start_all();
        self.until_ready();
        self
    }

    /// Gives every node the same data; before the first start.
    pub(crate) fn with_data(self, fixture: &Fixture) -> Self {
        let unpacked = fixture.unpack();
        for id in self.ids() {
            let data = self.data(id);
            std::fs::create_dir(&data).unwrap();
            for entry in std::fs::read_dir(&*unpacked).unwrap() {
                let entry = entry.unwrap();
                std::fs::copy(entry.path(), data.join(entry.file_name())).unwrap();
            }
        }
        self
    }

    /// Gives every node a disk of its own; before the first start.
    pub(crate) fn with_disks(mut self, bytes: u64) -> Self {
        for slot in self.slots.values_mut() {
            // With a journal or without: they fill up differently.
            slot.disk = Some(match slot.backend {
                "redb" => Disk::tmpfs(bytes),
                _ => Disk::ext4(bytes),
            });
        }
        self
    }

    pub(crate) fn disk(&self, id: u64) -> &Disk {
        self.slots[&id].disk.as_ref().unwrap()
    }

    pub(crate) fn environment(&mut self, id: u64) -> &mut Vec<(String, String)> {
        &mut self.slots.get_mut(&id).unwrap().environment
    }

    /// Asks node `asked` to make `next` the leader. During faults, it may refuse.
    pub(crate) fn transfer_leadership(&self, asked: u64, next: u64) {
        let body = serde_json::json!({ "id": next });
        let mut client = Client::with_timeout(self.http(asked), TIMEOUT);
        if let Ok(response) = client.request("POST", "/admin/leader", Some(&body)) {
            assert!(![404, 405].contains(&response.status), "{response:?}");
        }
    }

    /// Starts a new node and adds it as a voter.
    pub(crate) fn add_voter(&mut self) -> u64 {
        self.add_voter_with(node_program().into())
    }

    /// The same with this program.
    pub(crate) fn add_voter_with(&mut self, program: PathBuf) -> u64 {
        let id = self.last + 1;
        self.add_slot(id, "sqlite", false);
        self.slots.get_mut(&id).unwrap().program = program;
        self.start(id);
        let (peer, role) = (self.peer(id).to_string(), "voter");
        let body = serde_json::json!({ "id": id, "peer": peer, "role": role });
        self.until_changed("POST", "/admin/members", Some(&body), &[200]);
        id
    }

    /// Removes a member, which may run or not.
    pub(crate) fn remove_member(&mut self, id: u64) {
        // Also when the response to an earlier try was lost.
        let target = format!("/admin/members/{id}");
        self.until_changed("DELETE", &target, None, &[200, 404]);
    }

    /// Asks one node after the other until the members are as they shall be.
    fn until_changed(&self, method: &str, target: &str, body: Option<&Json>, done: &[u16]) {
        let mut nodes = self.ids().into_iter().cycle();
        wait_for(&format!("{method} {target} is never done"), || {
            let mut client = Client::with_timeout(self.http(nodes.next().unwrap()), TIMEOUT);
            let response = client.request(method, target, body).ok()?;
            let is_done = done.contains(&response.status);
            assert!(
                is_done || [409, 503, 504].contains(&response.status),
                "{response:?}"
            );
            is_done.then_some(())
        });
    }

    /// Kills a node that is no longer a member, and drops its slot.
    pub(crate) fn forget(&mut self, id: u64) {
        self.addresses.write().unwrap().remove(&id);
        if self.is_running(id) {
            self.kill(id);
        }
        self.slots.remove(&id);
    }

    /// Has a node that is stopped begin with the other backend: what it holds is
    /// brought to redb by hand, and to SQLite by its next start.
    pub(crate) fn change_backend(&mut self, id: u64) {
        let data = self.data(id);
        let slot = self.slots.get_mut(&id).unwrap();
        assert!(slot.running.is_none());
        slot.backend = match slot.backend {
            "redb" => "sqlite",
            _ => "redb",
        };
        if slot.backend == "redb" {
            let (sqlite, redb) = (
                data.join("state-machine.db"),
                data.join("state-machine.redb"),
            );
            let run = convert(&sqlite, &redb, &["--full-verify"]);
            assert_eq!(run.code, 0, "{run:?}");
            for suffix in ["", "-wal", "-shm"] {
                // What was closed in order has the first one only.
                let _ = std::fs::remove_file(data.join(format!("state-machine.db{suffix}")));
            }
        }
    }

    /// Starts a node, and waits until it is ready. That does not depend on the other nodes.
    pub(crate) fn start(&mut self, id: u64) {
        let mut node = self.launch(id).start();
        node.probe(self.http(id));
        node.ready();
        self.slots.get_mut(&id).unwrap().running = Some(node);
    }

    pub(crate) fn start_all(&mut self) {
        for id in self.ids() {
            if !self.is_running(id) {
                self.start(id);
            }
        }
    }

    pub(crate) fn kill(&mut self, id: u64) {
        let node = self.slots.get_mut(&id).unwrap().running.take().unwrap();
        node.signal(Signal::SIGKILL);
        node.end().killed();
    }

    /// Stops a node in order.
    pub(crate) fn stop(&mut self, id: u64) {
        let node = self.slots.get_mut(&id).unwrap().running.take().unwrap();
        node.stop().with(0);
    }

    pub(crate) fn signal(&self, id: u64, signal: Signal) {
        self.slots[&id].running.as_ref().unwrap().signal(signal);
    }

    pub(crate) fn pid(&self, id: u64) -> Pid {
        self.slots[&id].running.as_ref().unwrap().pid()
    }

    /// Has a node do nothing for a while, from now on.
    pub(crate) fn pause_for(&self, id: u64, time: Duration) -> JoinHandle<()> {
        let pid = self.pid(id);
        kill(pid, Signal::SIGSTOP).unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(time);
            kill(pid, Signal::SIGCONT).unwrap();
        })
    }

    pub(crate) fn is_running(&self, id: u64) -> bool {
        self.slots[&id].running.is_some()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.slots.keys().copied().collect()
    }

    /// What a node says of itself, if it does.
    pub(crate) fn status(&self, id: u64) -> Option<Json> {
        let response = Client::with_timeout(self.http(id), SHORT).request("GET", "/status", None);
        response.ok().map(|response| response.json())
    }

    /// A node that says that it leads.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leads = |id: &u64| {
            self.status(*id)
                .is_some_and(|status| status["role"] == "leader")
        };
        self.ids().into_iter().find(leads)
    }

    /// Waits until every node serves.
    pub(crate) fn until_ready(&self) {
        for id in self.ids() {
            let ready =
                || Client::with_timeout(self.http(id), TIMEOUT).request("GET", "/readyz", None);
            wait_for(&format!("node {id} is never ready"), || {
                ready()
                    .is_ok_and(|response| response.status == 200)
                    .then_some(())
            });
        }
    }

    pub(crate) fn last_log_index(&self, id: u64) -> u64 {
        let index = || self.status(id)?["last_log_index"].as_u64();
        wait_for(&format!("node {id} never says what it has"), index)
    }

    /// Writes until no node that runs has the entry at `index` any longer.
    pub(crate) fn purge_beyond(&self, index: u64) {
        let running: Vec<_> = self.ids();
        let running = running.into_iter().filter(|id| self.is_running(*id));
        let running: Vec<_> = running.collect();
        let value = "x".repeat(LOG_KEEP / 16);
        let pairs =
            (0..8).map(|n| serde_json::json!({ "key": format!("filler/{n}"), "value": value }));
        let body = serde_json::json!({ "set": pairs.collect::<Vec<_>>(), "delete": [] });
        let mut client = Client::with_timeout(self.http(running[0]), TIMEOUT);
        wait_for("what a node lacks is never purged", || {
            // Whether it is done does not matter: there will be another.
            let _ = client.request("POST", "/api/kv", Some(&body));
            let purged = |id: &u64| self.status(*id)?["last_purged"].as_u64();
            let purged = running
                .iter()
                .all(|id| purged(id).is_some_and(|to| to > index));
            purged.then_some(())
        });
    }
}

impl Drop for Testbed {
    /// The logs go with the directory: a failure shows how they end.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for id in self.ids() {
                let log = std::fs::read_to_string(self.log(id)).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
                println!("node {id} logged last:\n{}", last.join("\n"));
            }
        }
    }
}
