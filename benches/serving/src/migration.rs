//! The start-up migration beside another build of the node, from exec to `READY=1`, and the requests in
//! the first minute after it. The source is a legacy state machine with a snapshot, which was not closed.
//! Its Raft log is short, so that the state machine decides the time.

use std::path::{Path, PathBuf};

use crate::common::cgroup::Group;
use crate::common::{Result, drop_caches, read_through, sync_disks};
use crate::data::Shape;
use crate::legacy::{self, FILES};
use crate::load::Request;
use crate::pairs::{self, Row};
use crate::server::{Peer, Server};
use crate::start::start_until_ready;
use crate::{Bench, table};

const PEERS: [Peer; 2] = [Peer::Sqlite, Peer::Baseline];
const LITTLE_MEMORY_BYTES: u64 = 512 << 20;
const CONNECTIONS: u64 = 64;
/// A pair of loads takes four seconds, so those of gets and puts together take about a minute.
const LOAD_PAIRS: usize = 7;

/// The state of the page cache when a node starts.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum Cache {
    Warm,
    Cold,
    /// Cold, and with a limit on the memory of the node and its files.
    Small,
}

/// Measures and prints a table for each source.
pub(crate) async fn run(bench: &Bench, caches: &[Cache]) -> Result<()> {
    let shapes = match bench.keys {
        Some(keys) => vec![(keys, bench.value_bytes.unwrap_or(1_010))],
        None if bench.quick => vec![(20_000, 1_010)],
        None => vec![(1_000_000, 1_010), (4_000_000, 110)],
    };
    for (keys, value_bytes) in shapes {
        let flags = format!("--value-bytes {value_bytes} --alone-with-log 1000");
        let kind = format!("short-log-{value_bytes}");
        let source = legacy::generate(bench, &kind, keys, &flags)?;
        let shape = Shape { keys, value_bytes };
        let row_bytes = shape.bytes() / keys;
        println!(
            "\n## {} rows of {row_bytes} bytes\n",
            table::thousands(keys)
        );
        pairs::print_head(PEERS.map(Peer::name));
        for cache in caches {
            compare_starts(bench, &source, *cache).await?;
        }
        compare_results(bench, &source, shape).await?;
    }
    Ok(())
}

async fn compare_starts(bench: &Bench, source: &Path, cache: Cache) -> Result<()> {
    let what = match cache {
        Cache::Warm => "source in the page cache",
        Cache::Cold => "cold page cache",
        Cache::Small => "cold, in 512 MiB",
    };
    let bench = &Bench {
        rounds: Some(bench.rounds()),
        ..bench.clone()
    };
    let rows = [
        Row {
            what,
            show: table::time,
        },
        Row {
            what: "peak memory",
            show: table::mib,
        },
    ];
    pairs::compare(bench, rows, async |side| {
        let dir = legacy::install(bench, source, "migration")?;
        sync_disks();
        let group = match cache {
            Cache::Small => Group::with_memory(LITTLE_MEMORY_BYTES)?,
            Cache::Warm | Cache::Cold => Group::default(),
        };
        match cache {
            Cache::Warm => read_through(&source.join(FILES[0]))?,
            Cache::Cold | Cache::Small => drop_caches()?,
        }
        let (server, seconds) =
            start_until_ready(&bench.programs, PEERS[side], &dir, group.prefix())?;
        let peak = server.memory()?.peak;
        server.stop()?;
        std::fs::remove_dir_all(dir)?;
        Ok([seconds, peak])
    })
    .await
}

/// Migrates once more on each side, and compares the files and what they serve.
async fn compare_results(bench: &Bench, source: &Path, shape: Shape) -> Result<()> {
    let mut nodes: Vec<(Server, PathBuf)> = Vec::new();
    let mut copies = Vec::new();
    for (side, peer) in PEERS.into_iter().enumerate() {
        let dir = legacy::install(bench, source, &format!("migration-{side}"))?;
        let (server, _) = start_until_ready(&bench.programs, peer, &dir, Vec::new())?;
        let history = std::fs::read(dir.join("data/migrations.jsonl"))?;
        let record: serde_json::Value = serde_json::from_slice(&history)?;
        let bytes = dir.join("data/state-machine.db").metadata()?.len();
        copies.push((
            record["checksum"].clone(),
            bytes as f64 / f64::from(1 << 20),
        ));
        nodes.push((server, dir));
    }
    if copies[0].0 != copies[1].0 {
        return Err(format!("the digests differ: {copies:?}").into());
    }
    let size = Row {
        what: "size of the file",
        show: table::mib,
    };
    size.print([copies[0].1, copies[1].1]);

    let bench = &Bench {
        rounds: Some(if bench.quick { 1 } else { LOAD_PAIRS }),
        ..bench.clone()
    };
    for (request, what) in [
        (Request::GetMigrated, "gets a second afterwards"),
        (Request::Put, "puts a second afterwards"),
    ] {
        let sides = [vec![&nodes[0].0], vec![&nodes[1].0]];
        pairs::compare_load(bench, what, sides, shape, request, CONNECTIONS).await?;
    }
    for (server, dir) in nodes {
        server.stop()?;
        std::fs::remove_dir_all(dir)?;
    }
    Ok(())
}
