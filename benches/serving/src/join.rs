//! A third node joins two loaded nodes during writes. It needs a snapshot, because the log has been
//! purged.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::cluster::{Cluster, start_node};
use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::{Load, Request, Windows, fill};
use crate::server::{Peer, Place};
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

const CONNECTIONS: u64 = 64;
/// How long puts are measured before the third node starts.
const QUIET_TIME: Duration = Duration::from_secs(10);
const QUIET: u8 = 1;
const JOINING: u8 = 2;

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench
            .keys
            .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 }),
        value_bytes: bench.value_bytes.unwrap_or(1_000),
    };
    sync_disks();
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    drop(bench.empty_dir("cluster")?);
    let places = Place::of(3)?;
    let mut cluster = Cluster::start(bench, Peer::Sqlite, &places[..2])?;
    let leader = cluster.leader().await?;
    eprintln!("loading {} bytes", table::thousands(shape.bytes()));
    fill(&cluster.0[&leader], shape).await?;

    let windows = Arc::new(Windows::new(3));
    let shared = Arc::clone(&windows);
    let asked = [&cluster.0[&leader]];
    let mut load = Load::start(&asked, shape, Request::Put, CONNECTIONS, shared).await?;
    sleep(Duration::from_secs(2)).await;
    windows.switch_to(QUIET);
    sleep(QUIET_TIME).await;
    windows.switch_to(JOINING);
    let began = Instant::now();
    let third = start_node(bench, Peer::Sqlite, &places[2])?;
    // The node is ready when it can serve a linearizable read, so it has all earlier writes.
    let ready = Client::connect_when_ready(third.peer, third.api).await;
    let took = began.elapsed();
    windows.end();
    let latencies = load.join(asked[0]).await?;
    drop(ready.map_err(|error| third.with_output(error))?);
    let of_leader = asked[0].memory()?.peak;
    let of_third = third.memory()?.peak;
    cluster.0.insert(3, third);
    cluster.stop()?;

    let [quiet, joining] = [QUIET, JOINING].map(|window| &latencies[usize::from(window)]);
    println!("\n## A new node under load\n");
    println!(
        "{} keys, values of {} bytes, {CONNECTIONS} connections to the leader. {}\n",
        table::thousands(shape.keys),
        shape.value_bytes,
        describe(&bench.programs, &bench.dir, &disk)?,
    );
    println!("| | puts | p50 | p99 | longest | failed | p99 of quiet |");
    println!("|---|---|---|---|---|---|---|");
    for (what, latencies) in [("quiet", quiet), ("while the third comes", joining)] {
        let ratio = latencies.percentile(99.0) / quiet.percentile(99.0);
        println!(
            "| {what} | {} | {} | {} | {} | {} | {ratio:.2} × |",
            table::thousands(latencies.count()),
            table::time(latencies.percentile(50.0)),
            table::time(latencies.percentile(99.0)),
            table::time(latencies.percentile(100.0)),
            latencies.failures,
        );
        latencies.report_failures(what);
    }
    println!(
        "\nThe third node was ready after {}. Peak memory: leader {}, third node {}.",
        table::time(took.as_secs_f64()),
        table::mib(of_leader),
        table::mib(of_third),
    );
    Ok(())
}
