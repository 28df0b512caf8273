//! Every long operation, once, on a state machine that is many times larger than memory. Each process
//! has a control group of its own, and each operation begins with an empty page cache.
//!
//! This is also the stage `large-file` of `.ci/run --release`, so a wrong result ends the run. Each
//! operation takes what the one before has left, and the rows must always have the digest that the
//! generator computed. Files are deleted as soon as no later step needs them, the source included.

mod commands;
mod corrupt_page;
mod timer;

use std::path::{Path, PathBuf};

use hyper::Method;
use serde_json::{Value, json};

use self::commands::{Commands, ask};
use self::timer::Timer;
use crate::client::Client;
use crate::common::cgroup::Group;
use crate::common::{Result, Runs, drop_caches};
use crate::data::{Pair, Shape};
use crate::server::{Peer, Place, Server, Wrapping};
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, legacy, table};

const MEMORY_BYTES: u64 = 384 << 20;
/// They make a source of more than 10 GB, and a SQLite file of more than 6 GB.
const KEYS: u64 = 5_000_000;
/// A key has seven digits.
const MAX_KEYS: u64 = 10_000_000;
/// The generator's writers. With keys in random order, it would take hours.
const STREAMS: u64 = 100;
/// The SQLite file of a default run must be larger, so that its offsets need more than 32 bits.
const LEAST_FILE_BYTES: u64 = 4 << 30;
/// The most that is on the disk at a time, as a multiple of the bytes of all rows: during the migration
/// the source, the sorted rows and the copy, and later three SQLite files.
const SPACE_FACTOR: u64 = 5;
const STATE_MACHINE: &str = "data/state-machine.db";

/// The rows that the options ask for.
pub(crate) fn shape(keys: Option<u64>, value_bytes: Option<usize>, quick: bool) -> Shape {
    Shape {
        keys: keys.unwrap_or(if quick { 20_000 } else { KEYS }),
        value_bytes: value_bytes.unwrap_or(1_010),
    }
}

/// Fails at once for what would otherwise end a run in `dir` after many minutes.
pub(crate) fn require_resources(dir: &Path, shape: Shape) -> Result<()> {
    if shape.keys > MAX_KEYS || !shape.keys.is_multiple_of(STREAMS) {
        let most = table::thousands(MAX_KEYS);
        return Err(format!("--keys must be a multiple of {STREAMS}, and at most {most}").into());
    }
    let space = nix::sys::statvfs::statvfs(dir)?;
    let free = space.blocks_available() * space.fragment_size();
    let needed = SPACE_FACTOR * shape.bytes();
    if free < needed {
        return Err(format!(
            "the scenario large needs {}, but {} has only {} free; make room, or give --dir",
            table::gb(needed),
            dir.display(),
            table::gb(free),
        )
        .into());
    }
    Group::with_memory(MEMORY_BYTES)
        .map_err(|error| format!("the scenario large needs root and a memory cgroup: {error}"))?;
    drop_caches()
        .map_err(|error| format!("the scenario large must empty the page cache: {error}").into())
}

/// Runs and checks the operations, and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = shape(bench.keys, bench.value_bytes, bench.quick);
    let work = bench.within("large")?;
    let result = run_operations(bench, &work, shape).await;
    // After a failure too: the files may fill most of the disk.
    let removed = std::fs::remove_dir_all(&work.dir);
    result?;
    Ok(removed?)
}

async fn run_operations(bench: &Bench, work: &Bench, shape: Shape) -> Result<()> {
    let commands = Commands::beside(&bench.programs.node, Group::with_memory(MEMORY_BYTES)?)?;
    let value_bytes = shape.value_bytes;
    let flags = format!("--value-bytes {value_bytes} --alone-with-log 1000 --streams {STREAMS}");
    eprintln!("making a source with {} of rows", table::gb(shape.bytes()));
    let source = legacy::generate(bench, &format!("large-{value_bytes}"), shape.keys, &flags)?;
    let facts: Value = serde_json::from_slice(&std::fs::read(source.join("facts.json"))?)?;
    let dir = legacy::install(work, &source, "node")?;
    std::fs::remove_dir_all(source)?;

    let checksum = facts["checksum"].as_str();
    let source_bytes = facts["allocated_bytes"].as_u64();
    let (checksum, source_bytes) = checksum
        .zip(source_bytes)
        .ok_or("facts.json has no digest or size; build the generator again")?;
    let disk = Runs(vec![fdatasync_rate(&work.dir)?]);
    println!("\n## Large data\n");
    println!(
        "{} rows of {} bytes, a source of {}, {} MiB of memory for each process. {}\n",
        table::thousands(shape.keys),
        shape.bytes() / shape.keys,
        table::gb(source_bytes),
        MEMORY_BYTES >> 20,
        describe(&bench.programs, &work.dir, &disk)?,
    );
    let run = Run {
        bench: work,
        shape,
        rows: json!({"keys": shape.keys, "checksum": checksum}),
        commands,
        dir,
        place: Place::of(1)?.swap_remove(0),
        group: Group::with_memory(MEMORY_BYTES)?,
    };

    let (node, timer) = run.migrate().await?;
    run.scrub_and_compact(&node, &timer).await?;
    run.join(&node, &timer).await?;
    let backup = run.back_up(&node, &timer).await?;
    node.stop()?;
    run.roll_back(&timer).await?;
    let node = run.restore(&backup, &timer).await?;
    run.salvage(node, &timer).await
}

/// What the operations share.
struct Run<'a> {
    bench: &'a Bench,
    shape: Shape,
    /// The fields `keys` and `checksum` of every report on the rows.
    rows: Value,
    commands: Commands,
    /// The directory, place and control group of node 1.
    dir: PathBuf,
    place: Place,
    group: Group,
}

impl Run<'_> {
    async fn migrate(&self) -> Result<(Server, Timer)> {
        let (node, seconds) = timer::from_cold_cache(self.start()).await?;
        let history = std::fs::read(self.dir.join("data/migrations.jsonl"))?;
        let record = serde_json::from_slice(&history)?;
        require("the migration", &record, &self.rows)?;
        let source = record["backup"].as_str().ok_or("no backup is recorded")?;
        std::fs::remove_file(source)?;

        let file = self.dir.join(STATE_MACHINE);
        let is_default = self.bench.keys.is_none() && self.bench.value_bytes.is_none();
        if is_default && !self.bench.quick && file.metadata()?.len() <= LEAST_FILE_BYTES {
            return Err("the SQLite file is no longer above 4 GiB: raise `KEYS`".into());
        }
        let first_row = read_pairs(&node, &[self.shape.key(0)]).await?.remove(0);
        let timer = Timer::begin_table(&file, first_row).await?;
        timer.print("migration", seconds, None);
        Ok((node, timer))
    }

    /// The member that joins next gets the compacted rows, so its digest checks them.
    async fn scrub_and_compact(&self, node: &Server, timer: &Timer) -> Result<()> {
        let scrub = ask(node, Method::POST, "/admin/scrub");
        let report = timer.beside_puts("scrub", node, scrub).await?;
        let intact = json!({"keys": self.shape.keys, "damage": null});
        require("the scrub", &report, &intact)?;

        let compact = ask(node, Method::POST, "/admin/compact");
        let report = timer.beside_puts("compaction", node, compact).await?;
        require("the compaction", &report, &json!({"compacted": true}))
    }

    /// A learner joins, and is removed again.
    async fn join(&self, node: &Server, timer: &Timer) -> Result<()> {
        // The source stores an address of another machine, which the learner must not dial.
        let own_address = self.place.peer_address()?;
        self.commands
            .ctl_at(node, &["members", "add", "1", &own_address])
            .await?;

        let (place, dir) = (Place::joining(2)?, self.bench.empty_dir("learner")?);
        let group = Group::with_memory(MEMORY_BYTES)?;
        let address = place.peer_address()?;
        let join = async {
            let learner = self.spawn(&dir, &place, &group)?;
            let add = ["members", "add", "2", &address, "--learner"];
            let added = self.commands.ctl_at(node, &add);
            learner.while_running(added).await?;
            connect(&learner).await?;
            Ok(learner)
        };
        let learner = timer.beside_puts("a member joins", node, join).await?;

        let digest = ask(&learner, Method::GET, "/admin/digest");
        let digest = timer.alone("digest", digest).await?;
        require("the new member", &digest, &self.rows)?;
        self.commands
            .ctl_at(node, &["members", "remove", "2"])
            .await?;
        learner.stop()?;
        Ok(std::fs::remove_dir_all(dir)?)
    }

    async fn back_up(&self, node: &Server, timer: &Timer) -> Result<PathBuf> {
        let path = self.bench.dir.join("backup.db");
        let arguments = ["backup", text(&path)?];
        let backup = self.commands.ctl_at(node, &arguments);
        let report = timer.beside_puts("backup", node, backup).await?;
        require("the backup", &report, &self.rows)?;
        Ok(path)
    }

    /// Converts the stopped node's data for the legacy SQLite backend, and deletes both.
    async fn roll_back(&self, timer: &Timer) -> Result<()> {
        let dir = self.bench.empty_dir("for-legacy")?;
        let (source, target) = (self.dir.join(STATE_MACHINE), dir.join("state-machine.db"));
        let (source, target) = (text(&source)?, text(&target)?);
        let arguments = ["--source", source, "--target", target, "--for-legacy"];
        let convert = self.commands.migrate(&arguments);
        let report = timer.alone("rollback", convert).await?;
        require("the rollback", &report, &self.rows)?;
        std::fs::remove_dir_all(self.dir.join("data"))?;

        let arguments = ["verify", target];
        let report = timer.alone("verify", self.commands.ctl(&arguments)).await?;
        require("the file of the rollback", &report, &self.rows)?;
        Ok(std::fs::remove_dir_all(dir)?)
    }

    async fn restore(&self, backup: &Path, timer: &Timer) -> Result<Server> {
        let from = format!("--from={}", backup.display());
        let to = format!("--data-dir={}", self.dir.join("data").display());
        let peer = format!("--peer={}", self.place.peer_address()?);
        let restore = async {
            let arguments = ["restore", &from, &to, "--node-id=1", &peer];
            self.commands.ctl(&arguments).await?;
            self.start().await
        };
        let node = timer.alone("restore and start", restore).await?;
        std::fs::remove_file(backup)?;
        let digest = ask(&node, Method::GET, "/admin/digest").await?;
        require("the restored node", &digest, &self.rows)?;
        Ok(node)
    }

    /// With one corrupt page, a salvage must drop exactly the keys of that page, and verify all others.
    async fn salvage(&self, node: Server, timer: &Timer) -> Result<()> {
        // Nothing was written since the restore, so the file has all pages.
        let file = self.dir.join(STATE_MACHINE);
        let page = corrupt_page::choose(&file)?;
        let pairs = read_pairs(&node, &page.keys).await?;
        node.stop()?;
        page.flip_bit(&file)?;

        let dir = format!("--data-dir={}", self.dir.join("data").display());
        let salvage = async {
            let arguments = ["repair", "--salvage", "--yes", &dir];
            let report = self.commands.ctl(&arguments).await?;
            Ok((report, self.start().await?))
        };
        let (report, node) = timer.alone("salvage and start", salvage).await?;
        let kept = self.shape.keys - pairs.len() as u64;
        let lost = page.keys.iter().map(|key| json!({"from": key, "to": key}));
        let loss = json!({"kept_keys": kept, "verified_keys": kept, "lost": Vec::from_iter(lost)});
        require("the salvage", &report["found"], &loss)?;

        // With the lost pairs put back, the digest shows that all others are unchanged.
        let mut client = connect(&node).await?;
        for pair in &pairs {
            let found = client.get(&pair.key).await;
            if found.map_err(|error| node.with_output(error))?.is_some() {
                return Err(format!("{} is served from the corrupt page", pair.key).into());
            }
            let put = client.put(pair).await;
            put.map_err(|error| node.with_output(error))?;
        }
        let digest = ask(&node, Method::GET, "/admin/digest").await?;
        require("the salvaged node", &digest, &self.rows)?;
        node.stop()
    }

    /// Starts node 1, and waits until it serves.
    async fn start(&self) -> Result<Server> {
        let node = self.spawn(&self.dir, &self.place, &self.group)?;
        connect(&node).await?;
        Ok(node)
    }

    fn spawn(&self, dir: &Path, place: &Place, group: &Group) -> Result<Server> {
        let wrapping = Wrapping {
            prefix: group.prefix(),
            notify: None,
        };
        Server::start_at(&self.bench.programs, Peer::Sqlite, dir, &wrapping, place)
    }
}

/// Fails unless `report` has all fields of `expected`, with the same values.
fn require(what: &str, report: &Value, expected: &Value) -> Result<()> {
    for (name, value) in expected.as_object().into_iter().flatten() {
        let found = &report[name];
        if found != value {
            return Err(format!("{what} reports {name} {found} instead of {value}").into());
        }
    }
    Ok(())
}

/// Waits until `node` serves.
async fn connect(node: &Server) -> Result<Client> {
    let ready = Client::connect_when_ready(node.peer, node.api);
    node.while_running(ready).await
}

async fn read_pairs(node: &Server, keys: &[String]) -> Result<Vec<Pair>> {
    let mut client = connect(node).await?;
    let mut pairs = Vec::new();
    for key in keys.iter().cloned() {
        let value = client.get(&key).await;
        let value = value.map_err(|error| node.with_output(error))?;
        let value = value.ok_or_else(|| format!("{key} is gone"))?;
        pairs.push(Pair { key, value });
    }
    Ok(pairs)
}

fn text(path: &Path) -> Result<&str> {
    Ok(path.to_str().ok_or("--dir must be UTF-8")?)
}
