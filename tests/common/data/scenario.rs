//! Data directories that a start must migrate, and starts that are interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use crate::fixture::{self, Scratch, State, scratch};
use crate::harness::current_test;
use crate::node::{Launch, Node, bare_node, own_network};
use crate::outcome::{Outcome, outcome};
use crate::read;
use crate::recorded::Installation;
use nix::sys::signal::Signal;

/// The operator's configuration file.
const CONFIG: &str = "\
# Kept by hand.
[cluster]
# Change from 'redb' to 'sqlite'
storage_backend = \"redb\"  # the old one

[migration]
backup = \"copy\"  # or \"link\"
";

/// A directory `data` and a configuration `etc/config.toml`, for a start with
/// `ASPEN_STORAGE_BACKEND` set.
pub struct Scenario {
    template: Scratch,
    backend: &'static str,
    /// What is in the source.
    pub state: State,
    /// The source's SHA-256.
    pub source: String,
    /// The SHA-256 of the legacy Raft log, where there is one, and of its entries.
    pub log: Option<[String; 2]>,
    /// Backups that were there before.
    pub known: BTreeSet<String>,
}

/// One copy of a scenario.
pub struct ScenarioCopy<'a> {
    pub scenario: &'a Scenario,
    pub root: PathBuf,
    /// The temporary directory, if this copy owns it.
    scratch: Option<Scratch>,
}

impl Scenario {
    /// The state machine of `fixture` of `set`, for a node with `backend`.
    pub fn new(set: &str, name: &str, backend: &'static str) -> Self {
        let fixture = fixture::one(set, name);
        Self::of(&fixture.unpack(), fixture.manifest.state.unwrap(), backend)
    }

    /// The data of a legacy node that is alone in its cluster and therefore
    /// serves everything: 1234 rows, of which entry 1234 was the last.
    pub fn alone(backend: &'static str) -> Self {
        Self::new("golden", "alone-redb-2.6-clean", backend)
    }

    /// The only node of a recorded installation, whose state machine is in `state-machine.redb`.
    pub fn recorded(installation: &Installation) -> Self {
        Self::of(
            &installation.data(1),
            state_of(installation.expected()),
            "sqlite",
        )
    }

    fn of(data: &Path, state: State, backend: &'static str) -> Self {
        let template = scratch();
        std::fs::create_dir(template.join("etc")).unwrap();
        std::fs::write(template.join("etc/config.toml"), CONFIG).unwrap();
        copy_all(data, &template.join("data"));
        let source = read::sha256(&template.join("data/state-machine.redb"));
        let log = template.join("data/raft-log.redb");
        let log = log
            .exists()
            .then(|| [read::sha256(&log), entries_sha256(&log)]);
        Self {
            template,
            backend,
            state,
            source,
            log,
            known: BTreeSet::new(),
        }
    }

    /// A state machine in redb format 3 with these rows.
    pub fn of_rows(rows: &[(String, String)]) -> Self {
        let scratch = scratch();
        write_redb(&scratch.join("state-machine.redb"), rows);
        Self::of(&scratch, state_of(rows.iter().cloned()), "sqlite")
    }

    /// Configures hard links for backups.
    pub fn with_links(self) -> Self {
        let text = CONFIG.replace("\"copy\"", "\"link\"");
        std::fs::write(self.template.join("etc/config.toml"), text).unwrap();
        self
    }

    /// Leaves it to the node how backups are made.
    pub fn with_any_backup(self) -> Self {
        let text = CONFIG.replace("backup = \"copy\"  # or \"link\"", "");
        std::fs::write(self.template.join("etc/config.toml"), text).unwrap();
        self
    }

    /// Runs `what` on the data directory before any start, as an operator might.
    pub fn after(mut self, what: impl FnOnce(&Path)) -> Self {
        let dir = self.template.join("data");
        what(&dir);
        self.known = crate::listing(&dir).into_iter().collect();
        self
    }

    /// A fresh copy, gone when dropped.
    pub fn copy(&self) -> ScenarioCopy<'_> {
        let scratch = scratch();
        let mut copy = self.copy_to(&scratch);
        copy.scratch = Some(scratch);
        copy
    }

    /// A fresh copy in `root`, in place of what a scenario has there.
    pub fn copy_to(&self, root: &Path) -> ScenarioCopy<'_> {
        for part in ["data", "etc"] {
            if root.join(part).exists() {
                std::fs::remove_dir_all(root.join(part)).unwrap();
            }
            copy_all(&self.template.join(part), &root.join(part));
        }
        ScenarioCopy {
            scenario: self,
            root: root.to_owned(),
            scratch: None,
        }
    }
}

fn state_of(rows: impl IntoIterator<Item = (String, String)>) -> State {
    let rows = rows
        .into_iter()
        .map(|(key, value)| (key.into(), value.into()));
    let table: read::Table = rows.collect();
    State {
        rows: table.len() as u64,
        rows_sha256: read::rows_sha256(&table),
        checksum: None,
        last_applied: None,
        membership: None,
        listed_rows: None,
    }
}

/// Reads a copy: opening the log marks it in use.
fn entries_sha256(log: &Path) -> String {
    let scratch = scratch();
    let copy = scratch.join("raft-log.redb");
    std::fs::copy(log, &copy).unwrap();
    read::rows_sha256(&read::legacy_log_tables(&copy).0)
}

/// A small state machine, as an old backup is one.
pub fn write_older_state(path: &Path) {
    write_redb(path, &[("an older".to_owned(), "state".to_owned())]);
}

fn write_redb(path: &Path, rows: &[(String, String)]) {
    let database = redb::Database::create(path).unwrap();
    let write = database.begin_write().unwrap();
    let meta = redb::TableDefinition::<&str, &[u8]>::new("sm_meta");
    write.open_table(meta).unwrap();
    let kv = redb::TableDefinition::<&str, &str>::new("sm_kv");
    let mut table = write.open_table(kv).unwrap();
    for (key, value) in rows {
        table.insert(key.as_str(), value.as_str()).unwrap();
    }
    drop(table);
    write.commit().unwrap();
}

/// Hard links, times and modes included.
fn copy_all(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-aT").arg(from).arg(to).status();
    assert!(status.unwrap().success(), "cp {from:?} {to:?}");
}

impl ScenarioCopy<'_> {
    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    pub fn config(&self) -> PathBuf {
        self.root.join("etc/config.toml")
    }

    /// A start on it.
    pub fn launch(&self) -> Launch {
        self.launch_with(self.scenario.backend)
    }

    /// A start on it with another backend.
    pub fn launch_with(&self, backend: &str) -> Launch {
        match current_test().starts_with("migration::") {
            // A node must answer during any migration, however that ends.
            true => self.launch_probed(backend),
            // Others count requests, or have TLS.
            false => self.launch_at(([127, 0, 0, 1], 0).into(), backend),
        }
    }

    /// Like [`Self::launch_with`], and checks that the node always answers.
    fn launch_probed(&self, backend: &str) -> Launch {
        // One network for all starts of a test, which may be thousands.
        static NETWORK: LazyLock<(u8, u8)> = LazyLock::new(own_network);
        static PORT: AtomicU16 = AtomicU16::new(10_000);
        let port = PORT.fetch_add(1, Ordering::Relaxed);
        let address = ([127, NETWORK.0, NETWORK.1, 1], port).into();
        self.launch_at(address, backend).probed(address)
    }

    fn launch_at(&self, address: SocketAddr, backend: &str) -> Launch {
        bare_node()
            .arguments(["--data-dir".as_ref(), self.data().as_os_str()])
            .arguments(["--http-addr", &address.to_string()])
            .config(&self.config())
            .env("ASPEN_STORAGE_BACKEND", backend)
    }

    /// A start that takes so many milliseconds for each step of its migration and
    /// listens at `address` meanwhile.
    pub fn launch_slowly(&self, address: SocketAddr, step: u32) -> Launch {
        bare_node()
            .config(&self.config())
            .env("ASPEN_DATA_DIR", self.data())
            .env("ASPEN_HTTP_ADDR", address.to_string())
            .env("ASPEN_STORAGE_BACKEND", self.scenario.backend)
            .env("ASPEN_TEST_SLOW_MS_PER_STEP", step.to_string())
    }

    /// Starts a node that crashes at its `n`-th durable operation. Returns false if it became ready
    /// after fewer, and was stopped: the work left after a crash depends on thread scheduling.
    pub fn dies_at(&self, n: usize) -> bool {
        let launch = self.launch().env("ASPEN_TEST_CRASH_AT", n.to_string());
        let mut node = launch.start();
        if node.wait_for_notification("READY=1") {
            node.stop().with(0);
            return false;
        }
        node.end().killed();
        true
    }

    /// An undisturbed start and a clean stop. Checks that the node always answers.
    pub fn complete(&self) -> Outcome {
        let launch = self.launch_probed(self.scenario.backend);
        launch.start().ready_then_stop();
        self.outcome()
    }

    /// The same, and the durable operations that it took.
    pub fn complete_traced(&self) -> (Outcome, Vec<String>) {
        let trace = self.root.join("trace");
        let launch = self.launch().env("ASPEN_TEST_CRASH_TRACE", &trace);
        launch.start().ready_then_stop();
        let outcome = self.outcome();
        let text = std::fs::read_to_string(&trace).unwrap_or_default();
        std::fs::remove_file(&trace).unwrap_or_default();
        let mut operations: Vec<_> = text.lines().map(|line| self.operation(line)).collect();
        // The node adds page checksums and records its cluster once it runs. A kill there leaves a new
        // term, so the outcome differs. `corruption::page_checksums` has such kills.
        if let Some(copy) = operations
            .iter()
            .position(|it| it.ends_with(".aspen-exchange"))
        {
            operations.truncate(copy);
            let is_sync = |it: &String| it.starts_with("fsync ROOT/data/state-machine.db");
            while matches!(&operations[..], [.., before, last] if is_sync(before) && is_sync(last))
            {
                operations.pop();
            }
        }
        let is_of_record = |operation: &String| operation.contains("/cluster-id-");
        let last_other = operations
            .iter()
            .rposition(|it| !is_of_record(it) && !it.starts_with("fsync "));
        let tail = last_other.map_or(0, |position| position + 1);
        if let Some(record) = operations[tail..].iter().position(is_of_record) {
            operations.truncate(tail + record);
        }
        // A node that serves repeats the last sync of its start by a timer. Whether it gets to that
        // before its stop differs from run to run, so the repetitions do not count.
        while matches!(&operations[..], [.., before, last] if before == last) {
            operations.pop();
        }
        (outcome, operations)
    }

    /// Operation and path of a line of a trace, without what differs between runs.
    fn operation(&self, line: &str) -> String {
        let (_, operation) = line.split_once(' ').unwrap();
        crate::outcome::without_timestamps(operation, &self.root, &self.scenario.known)
    }

    /// Waits until a start has made the file that it copies to.
    pub fn wait_until_rows_are_copied(&self) {
        let made = || {
            let names = crate::listing(&self.data());
            let copies = ["state-machine.db.aspen-tmp", "state-machine.redb.aspen-tmp"];
            names.iter().any(|name| copies.contains(&name.as_str()))
        };
        let since = Instant::now();
        while !made() {
            assert!(
                since.elapsed() < Duration::from_secs(60),
                "nothing is copied"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Runs `act` while a start copies rows. The node is paused meanwhile, so that it cannot finish
    /// first.
    pub fn while_rows_are_copied(&self, node: &Node, act: impl FnOnce()) {
        self.wait_until_rows_are_copied();
        node.signal(Signal::SIGSTOP);
        act();
        node.signal(Signal::SIGCONT);
    }

    pub fn outcome(&self) -> Outcome {
        outcome(&self.root, &self.scenario.known)
    }

    /// Name and SHA-256 of every file in the data and configuration directories, except the lock
    /// file: a start may create it, and never removes it.
    pub fn file_hashes(&self) -> [BTreeMap<String, String>; 2] {
        let mut data = crate::contents(&self.data());
        data.remove("aspen.lock");
        [data, crate::contents(&self.root.join("etc"))]
    }
}
