//! One node of each peer. Both run at the same time, and get their load in turn.

use crate::client::aspen::KeyForm;
use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::{Request, fill, fill_records};
use crate::pairs::{self, Row};
use crate::server::Server;
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench
            .keys
            .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 }),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    let peers = bench.two_peers()?;
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    println!("\n## One node\n");
    println!(
        "{} keys, values of {} bytes. {}\n",
        table::thousands(shape.keys),
        shape.value_bytes,
        describe(&bench.programs, &bench.dir, &disk)?,
    );
    pairs::print_head(peers.map(|peer| peer.name()));
    let dirs = [bench.empty_dir("first")?, bench.empty_dir("second")?];
    let start = |side: usize| Server::start(&bench.programs, peers[side], &dirs[side]);
    let compare = async |what, servers: &[Server; 2], request, connections| {
        sync_disks();
        let sides = servers.each_ref().map(|server| vec![server]);
        pairs::compare_load(bench, what, sides, shape, request, connections).await
    };

    let servers = [start(0)?, start(1)?];
    let bulk_load = Row {
        what: "bulk load, 128 keys a request, keys a second",
        show: table::rate,
    };
    bulk_load.print([
        fill(&servers[0], shape).await?,
        fill(&servers[1], shape).await?,
    ]);
    for server in &servers {
        fill_records(server, shape, KeyForm::Timed).await?;
    }
    let what = "durable puts a second, 1 connection";
    compare(what, &servers, Request::LIBRARY_PUT, 1).await?;
    let what = "durable puts a second, 64 connections";
    compare(what, &servers, Request::LIBRARY_PUT, 64).await?;
    let memory = Row {
        what: "peak memory",
        show: table::mib,
    };
    memory.print([servers[0].memory()?.peak, servers[1].memory()?.peak]);

    // The puts must not slow the gets: some releases of etcd copy a buffer for each read, whose size the
    // last burst of writes sets.
    servers.into_iter().try_for_each(Server::stop)?;
    let servers = [start(0)?, start(1)?];
    let what = "linearizable gets a second, 64 connections";
    compare(what, &servers, Request::Get, 64).await?;
    servers.into_iter().try_for_each(Server::stop)?;
    Ok(dirs.iter().try_for_each(std::fs::remove_dir_all)?)
}
