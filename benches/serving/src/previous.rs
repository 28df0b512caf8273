//! Durable puts, gets and the offline migration, beside the previous release.

use std::process::Stdio;
use std::time::Duration;

use crate::common::{Result, drop_caches, read_through, sync_disks};
use crate::data::Shape;
use crate::load::{Request, fill, measure};
use crate::server::{Peer, Programs, Server};
use crate::{Bench, builder, legacy, live, pairs, root, start, table};

const LOAD_TIME: Duration = Duration::from_secs(1);

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let sides = [&bench.programs, &build()?];
    let shape = Shape {
        keys: bench
            .keys
            .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 }),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    println!("\n## Beside the previous release\n");
    println!("| | this | previous | ratio |\n|---|---|---|---|");
    let dirs = [bench.empty_dir("this")?, bench.empty_dir("previous")?];
    let mut servers = Vec::new();
    for (programs, dir) in sides.iter().zip(&dirs) {
        let server = Server::start(programs, Peer::Sqlite, dir)?;
        fill(&server, shape).await?;
        servers.push(server);
    }
    let rows = [
        "puts a second, 64 connections",
        "puts a second, 1 connection",
        "gets a second, 64 connections",
    ];
    let rates = async |side: usize| {
        sync_disks();
        let all = [&servers[side]];
        let ask =
            |request, connections| measure(&all, &all, shape, request, connections, LOAD_TIME);
        Ok([
            ask(Request::Put, 64).await?.rate(),
            ask(Request::Put, 1).await?.rate(),
            ask(Request::Get, 64).await?.rate(),
        ])
    };
    pairs::compare(bench, pairs::SHORT, rows, table::rate, rates).await?;
    servers.into_iter().try_for_each(Server::stop)?;

    // Without a snapshot and a long log, so that the work on the rows is what counts.
    let flags = format!(
        "--value-bytes {} --alone-with-log 1000 --plain true",
        shape.value_bytes
    );
    let source = legacy::generate(
        bench,
        &format!("plain-{}", shape.value_bytes),
        shape.keys,
        &flags,
    )?;
    read_through(&source.join(legacy::FILES[0]))?;
    let migrate = async |side: usize| {
        let dir = legacy::install(bench, &source, "this")?;
        Ok([start::start_once(sides[side], &dir)?])
    };
    pairs::compare(
        bench,
        pairs::LONG,
        ["a start that migrates"],
        table::time,
        migrate,
    )
    .await?;
    cold_starts(bench, sides, shape.keys).await?;
    Ok(dirs.iter().try_for_each(std::fs::remove_dir_all)?)
}

/// On a whole legacy directory, from an empty page cache.
async fn cold_starts(bench: &Bench, sides: [&Programs; 2], keys: u64) -> Result<()> {
    let source = live::make_source(bench, keys)?;
    let start = |programs: &Programs, has_log: bool| {
        let dir = legacy::install(bench, &source, "this")?;
        if !has_log {
            std::fs::remove_file(dir.join("data").join(legacy::FILES[1]))?;
        }
        sync_disks();
        drop_caches()?;
        read_through(&programs.node)?;
        Ok([start::start_once(programs, &dir)?])
    };
    let row = ["a cold start on a legacy directory"];
    pairs::compare(bench, pairs::LONG, row, table::time, async |side| {
        start(sides[side], true)
    })
    .await?;
    println!("\n| | with its log | its state machine alone | ratio |\n|---|---|---|---|");
    pairs::compare(bench, pairs::LONG, row, table::time, async |side| {
        start(sides[0], side == 0)
    })
    .await
}

fn build() -> Result<Programs> {
    let mut script = builder(root().join("tests/previous-release"));
    let built = script.arg("bench").stderr(Stdio::inherit()).output()?;
    if !built.status.success() {
        return Err(format!("building the previous release failed: {}", built.status).into());
    }
    let node = String::from_utf8(built.stdout)?.trim_end().into();
    Ok(Programs { node, etcd: None })
}
