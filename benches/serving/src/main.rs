//! How fast a node serves, beside etcd.
//!
//! ```text
//! cargo run --release --manifest-path benches/serving/Cargo.toml
//!     --scenario everyday | compare | cluster | distance | join | disturb | encryption | start | trace | watch | raw     may be repeated, default all
//!     --scenario little-memory     as root: more data than memory
//!     --scenario large             as root: every long operation on a file of more than 4 GiB, checked
//!     --scenario live              as root: a live migration, beside an offline one
//!     --scenario stalls            as root: the leader's disk or database stalls
//!     --scenario scrub             the time and memory of a scrub, and puts beside it
//!     --scenario baseline --baseline FILE     serving, beside another build of the node
//!     --scenario migration --baseline FILE    as root: the start-up migration, beside that build
//!     --quick           seconds instead of minutes, to try it out
//!     --rounds R        default 21 of two sides in turn, and 3 of longer measurements
//!     --rows 'WORD WORD'    of the scenario everyday: only those with all these words; may be repeated
//!     --caches C,C      of the scenario migration; default warm,cold,small
//!     --peers P,P       two of sqlite, redb and etcd; default sqlite,etcd
//!     --keys N --value-bytes M
//!     --node FILE       a node that is built, with the other programs beside it; else a release build is made
//!     --generator FILE  the same for tests/fixtures/generator, which makes the legacy sources
//!     --dir DIR         where the servers' data lies, default target/bench-data
//!     --driver-threads N
//! ```
//!
//! Every server is a process of its own on the loopback and a real disk, and
//! one side at a time has load. One runtime drives all of them in the same closed loops
//! (`load.rs`) with the leanest client of each protocol (`client/`). Every
//! response is checked, and no time of a failed request is kept.

mod baseline;
mod client;
#[allow(clippy::type_complexity)]
mod cluster;
#[path = "../../common/mod.rs"]
mod common;
mod compare;
mod data;
mod distance;
mod disturb;
#[allow(clippy::type_complexity)]
mod encryption;
mod everyday;
mod join;
mod large;
mod legacy;
mod little_memory;
mod live;
mod load;
mod migration;
mod pairs;
mod raw;
mod scrub;
mod server;
mod setting;
mod stalls;
mod start;
mod table;
mod trace;
mod watch;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::Parser;

use common::Result;
use data::LEAST_VALUE_BYTES;
use server::{Peer, Programs};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Scenario {
    Everyday,
    Compare,
    Cluster,
    Distance,
    Join,
    Disturb,
    Encryption,
    Start,
    Trace,
    LittleMemory,
    Large,
    Live,
    Stalls,
    Watch,
    Raw,
    Scrub,
    Baseline,
    Migration,
}

/// How fast a node serves, beside etcd.
#[derive(Parser)]
struct Arguments {
    /// What is measured; may be repeated, default all.
    #[arg(long)]
    scenario: Vec<Scenario>,
    /// Seconds instead of minutes, to try it out.
    #[arg(long)]
    quick: bool,
    /// Rounds of the comparison.
    #[arg(long)]
    rounds: Option<usize>,
    /// Only the rows of the scenario `everyday` that have all these words, such as 'aspenctl verify large';
    /// may be repeated.
    #[arg(long, value_name = "WORDS")]
    rows: Vec<String>,
    /// The starts that the scenario `migration` measures.
    #[arg(long, value_delimiter = ',', default_value = "warm,cold,small")]
    caches: Vec<migration::Cache>,
    /// What is compared.
    #[arg(long, value_delimiter = ',', default_value = "sqlite,etcd")]
    peers: Vec<Peer>,
    #[arg(long)]
    keys: Option<u64>,
    #[arg(long)]
    value_bytes: Option<usize>,
    /// A node that is built, with the other programs beside it; else a release build is made.
    #[arg(long)]
    node: Option<PathBuf>,
    /// Another build of the node, for the peer of that name and the scenarios that compare with it.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// A build of `tests/fixtures/generator`; else one is made.
    #[arg(long)]
    generator: Option<PathBuf>,
    /// Where the servers' data lies.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Threads that generate the load. They compete with the servers for processors.
    #[arg(long, default_value_t = 1)]
    driver_threads: usize,
}

/// What every scenario needs.
#[derive(Clone)]
struct Bench {
    programs: Programs,
    peers: Vec<Peer>,
    dir: PathBuf,
    quick: bool,
    rounds: Option<usize>,
    keys: Option<u64>,
    value_bytes: Option<usize>,
}

impl Bench {
    fn rounds(&self) -> usize {
        self.rounds.unwrap_or(if self.quick { 1 } else { 3 })
    }

    fn two_peers(&self) -> Result<[Peer; 2]> {
        let peers = self.peers.as_slice().try_into();
        Ok(peers.map_err(|_| "this scenario compares two peers; install etcd, or see --peers")?)
    }

    /// The same, with the new subdirectory `name` for its data.
    fn within(&self, name: &str) -> Result<Self> {
        Ok(Self {
            dir: self.empty_dir(name)?,
            ..self.clone()
        })
    }

    fn empty_dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.dir.join(name);
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        Ok(dir)
    }
}

fn main() -> ExitCode {
    // Print with `Display`: the error contains lines of a server's output.
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let arguments = Arguments::parse();
    let scenarios = match arguments.scenario.is_empty() {
        true => vec![
            Scenario::Everyday,
            Scenario::Compare,
            Scenario::Cluster,
            Scenario::Distance,
            Scenario::Join,
            Scenario::Disturb,
            Scenario::Encryption,
            Scenario::Start,
            Scenario::Trace,
            Scenario::Watch,
            Scenario::Raw,
        ],
        false => arguments.scenario,
    };
    if arguments
        .value_bytes
        .is_some_and(|bytes| bytes < LEAST_VALUE_BYTES)
    {
        return Err(format!("a value has at least {LEAST_VALUE_BYTES} bytes").into());
    }
    if arguments.keys == Some(0) || arguments.rounds == Some(0) {
        return Err("at least one key and one round are needed".into());
    }
    let dir = arguments
        .dir
        .unwrap_or_else(|| root().join("target/bench-data/serving"));
    std::fs::create_dir_all(&dir)?;
    let dir = dir.canonicalize()?;
    setting::file_system(&dir)?;
    if scenarios.contains(&Scenario::Large) {
        let shape = large::shape(arguments.keys, arguments.value_bytes, arguments.quick);
        large::require_resources(&dir, shape)?;
    }

    let (mut peers, etcd) = (arguments.peers, find("etcd"));
    if etcd.is_none() && peers.contains(&Peer::Etcd) {
        eprintln!("Without the peer: there is no etcd in PATH (see docs/reference/benchmarks.md).");
        peers.retain(|peer| *peer != Peer::Etcd);
    }
    let node = match arguments.node {
        Some(node) => node.canonicalize()?,
        None => build()?,
    };
    let baseline = arguments.baseline.map(std::fs::canonicalize).transpose()?;
    let generator = arguments.generator.map(std::fs::canonicalize).transpose()?;
    let bench = Bench {
        programs: Programs {
            node,
            baseline,
            etcd,
            generator,
        },
        peers,
        dir,
        quick: arguments.quick,
        rounds: arguments.rounds,
        keys: arguments.keys,
        value_bytes: arguments.value_bytes,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(arguments.driver_threads)
        .enable_all()
        .build()?;
    for scenario in scenarios {
        match scenario {
            Scenario::Everyday => runtime.block_on(everyday::run(&bench, &arguments.rows))?,
            Scenario::Compare => runtime.block_on(compare::run(&bench))?,
            Scenario::Cluster => runtime.block_on(cluster::run(&bench))?,
            Scenario::Distance => runtime.block_on(distance::run(&bench))?,
            Scenario::Join => runtime.block_on(join::run(&bench))?,
            Scenario::Disturb => runtime.block_on(disturb::run(&bench))?,
            Scenario::Encryption => runtime.block_on(encryption::run(&bench))?,
            Scenario::Start => runtime.block_on(start::run(&bench))?,
            Scenario::LittleMemory => runtime.block_on(little_memory::run(&bench))?,
            Scenario::Large => runtime.block_on(large::run(&bench))?,
            Scenario::Live => runtime.block_on(live::run(&bench))?,
            Scenario::Stalls => runtime.block_on(stalls::run(&bench))?,
            Scenario::Watch => runtime.block_on(watch::run(&bench))?,
            Scenario::Raw => runtime.block_on(raw::run(&bench))?,
            Scenario::Scrub => runtime.block_on(scrub::run(&bench))?,
            Scenario::Baseline => runtime.block_on(baseline::run(&bench))?,
            Scenario::Migration => runtime.block_on(migration::run(&bench, &arguments.caches))?,
            Scenario::Trace => runtime.block_on(trace::run(&bench))?,
        }
    }
    Ok(())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A command that runs cargo.
fn builder(program: impl AsRef<std::ffi::OsStr>) -> Command {
    // `cargo run` describes this package in variables that ring's build script watches. If they
    // were passed on, this build and one from a shell would each compile the node again.
    let inherited = std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        !name.starts_with("CARGO_PKG_") && !name.starts_with("CARGO_MANIFEST_")
    });
    let mut command = Command::new(program);
    command.env_clear().envs(inherited);
    command
}

/// Builds the programs as they are released, so that no older ones are measured.
fn build() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    let target = target.unwrap_or_else(|| root().join("target"));
    let status = builder(cargo)
        .args(["build", "--release", "--locked", "--bins"])
        .arg("--target-dir")
        .arg(&target)
        .current_dir(root())
        .status()?;
    match status.success() {
        true => Ok(target.join("release/aspen-node").canonicalize()?),
        false => Err(format!("building the node failed: {status}").into()),
    }
}

/// The program of that name in `PATH`.
fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|dir| dir.join(program));
    candidates.find(|candidate| candidate.is_file())
}

/// Bytes of the files below `dir`.
fn size_of(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        bytes += match path.is_dir() {
            true => size_of(&path)?,
            false => path.metadata()?.len(),
        };
    }
    Ok(bytes)
}
